"""vLLM with a cluster of three nodes. Each of two hosts has an engine and a node; the third node is on a host without an engine."""

import shutil

import pytest
from conftest import NEW_TOKENS
from harness import BLOCK, Engine, Server, connector, free_port, prompt, wait_until
from test_vllm_tier import offloading

SESSION = "conversation"
TURN = {"kvkeep": {"session": SESSION}}


@pytest.fixture(scope="module")
def nodes(folder):
    secret, config = folder / "secret", folder / "kvkeep.toml"
    secret.write_text("the secret of these three nodes")
    secret.chmod(0o600)
    # All nodes and the engine share one processor here. By default, a lookup of a short prompt waits 10 ms for another node.
    config.write_text("[cluster]\nlookup_timeout_ms = 1000\n")
    ports = [free_port() for _ in range(3)]
    servers = []
    for name, port in zip("abc", ports):
        settings = {"KVKEEP_CONFIG": config, "KVKEEP_NODE_SECRET": secret, "KVKEEP_NODE_NAME": name}
        settings["KVKEEP_NODES_LISTEN"] = f"127.0.0.1:{port}"
        if servers:
            settings["KVKEEP_JOIN"] = f"127.0.0.1:{ports[0]}"
        settings = {key: str(value) for key, value in settings.items()}
        servers.append(Server(folder / name, dram="1GiB", nvme="4GiB", **settings).start())
    yield servers
    for server in servers:
        server.close()


def copies(server) -> int:
    """Returns how many nodes have all blocks of the conversation on their disks."""
    sessions = server.ctl("session", "list")["sessions"]
    return next((len(session["replicas"]) for session in sessions if session["session_id"] == SESSION), 0)


@pytest.mark.parametrize("kind", ["connector", "tier"])
def test_an_engine_that_has_the_system_prompt_finds_the_rest_on_another_node(nodes, folder, kind):
    """The second node has only the system prompt and another question, so it must ask the first one for the rest."""
    configure = {"connector": lambda node: connector(node.endpoint, namespace=kind), "tier": offloading}[kind]
    system = prompt(70, 3 * BLOCK)
    conversation = system + prompt(71, 7 * BLOCK)
    engines = [Engine("small", configure(node), log=folder / f"{kind}-{n}.log") for n, node in enumerate(nodes[:2])]

    def generate(host, tokens):
        output = engines[host].generate(tokens, NEW_TOKENS)
        # vLLM passes stores on with the next requests.
        engines[host].generate(prompt(90, 8), 4)
        nodes[host].wait_quiet()
        return output

    try:
        for engine in engines:
            engine.start().warm_up()
        generate(1, system + prompt(72, BLOCK))
        assert generate(0, [*conversation, 20])["cached"] == len(system)
        next_turn = conversation + prompt(73, BLOCK + 5)
        elsewhere = generate(1, next_turn)
        assert elsewhere["cached"] == len(conversation)
        third_turn = next_turn + prompt(74, 9)
        back = generate(0, third_turn)
        assert back["cached"] == len(conversation) + BLOCK, "a single block is found on the second node"
        engines[1].reset(connector=True)
        assert engines[1].generate(third_turn, NEW_TOKENS)["tokens"] == back["tokens"]
    finally:
        for engine in engines:
            engine.kill()


def test_a_conversation_continues_on_another_host_after_its_first_host_was_lost(nodes, folder):
    first, second, _ = nodes
    question = prompt(61, 600)
    engine = Engine("small", connector(first.endpoint, durability="durable"), log=folder / "first.log").start()
    try:
        engine.warm_up()
        answer = engine.generate(question, 20, kv_transfer_params=TURN)["tokens"]
        wait_until(lambda: copies(second) == 2, 30, "the conversation is on two disks")
    finally:
        engine.kill()
    first.kill()
    shutil.rmtree(first.folder)

    next_question = question + answer + prompt(62, 100)
    engine = Engine("small", connector(second.endpoint, durability="durable"), log=folder / "second.log").start()
    try:
        engine.warm_up()
        continued = engine.generate(next_question, NEW_TOKENS, kv_transfer_params=TURN)
        # The last token of the answer was generated, but its KV was not computed.
        assert continued["cached"] == (600 + 20 - 1) // BLOCK * BLOCK
        wait_until(lambda: copies(second) == 2, 30, "the conversation is on two disks again")
        for node in nodes:
            node.kill()
        engine.reset()
        computed = engine.generate(next_question, NEW_TOKENS)
        assert (computed["cached"], computed["tokens"]) == (0, continued["tokens"])
    finally:
        engine.kill()
