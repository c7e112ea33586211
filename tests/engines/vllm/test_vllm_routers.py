"""What routers learn about the blocks in KVKeep, from vLLM's KV events."""

import gc
import json
import re
import time
from collections import Counter

import msgspec
import psutil
import pytest
import zmq
from changes import in_vllm
from changes.in_vllm import ask, settle
from changes.ways_of_vllm import tier
from harness import BLOCK, HERE, Server, connector, free_port, prompt, wait_until
from kvkeep._check import architectures
from quick_engine import QuickEngine
from services import Services, complete, get
from sources import wheel_of

LENGTH = 1060
"""The answer fills no further block."""
WAYS = {
    "connector": (connector, "llama", {}),
    "tier": (tier, "llama", {}),
    "connector with recurrent state": (connector, "gated delta", {"dtype": "bfloat16", "mamba_cache_mode": "align"}),
}


class Subscriber:
    """The view of a strict router: it needs the parent of a block, and counts announcements as Dynamo does."""

    def __init__(self, endpoint):
        self._socket = zmq.Context.instance().socket(zmq.SUB)
        self._socket.subscribe(b"")
        self._socket.connect(endpoint)
        self._tokens = {None: ()}
        self._counts = Counter()
        self.of_engine = set()

    def prefixes(self):
        """Returns the longest prefixes in KVKeep."""
        while self._socket.poll(0):
            for event in msgspec.msgpack.decode(self._socket.recv_multipart()[-1])[1]:
                self._apply(event)
        assert set(self._counts.values()) <= {1}, "a block was announced twice"
        known = {self._tokens[each] for each in self._counts}
        return {
            each for each in known if not any(len(other) > len(each) and other[: len(each)] == each for other in known)
        }

    def wait_for(self, *prefixes):
        wait_until(lambda: self.prefixes() == set(prefixes), 30, "the router knows exactly these prefixes", every=0.2)

    def hashes(self):
        return set(self._counts)

    def _apply(self, event):
        if event["type"] == "AllBlocksCleared":
            self._counts.clear()
        elif event["medium"] != "STORAGE":
            self.of_engine.update(event["block_hashes"])
        elif event["type"] == "BlockRemoved":
            self._counts -= Counter(event["block_hashes"])
        else:
            assert "ownership" not in event and len(event["token_ids"]) == event["block_size"] * len(
                event["block_hashes"]
            )
            before = self._tokens[event["parent_block_hash"]]
            for count, each in enumerate(event["block_hashes"], 1):
                self._tokens[each] = (*before, *event["token_ids"][: count * event["block_size"]])
                self._counts[each] += 1


def start(folder, transfer, endpoint, **settings):
    from vllm.config import KVEventsConfig

    events = KVEventsConfig(enable_kv_cache_events=True, publisher="zmq", endpoint=endpoint)
    engine = QuickEngine(folder / "engine.log", transfer, kv_events_config=events, **settings)
    engine.call(settle)
    return engine


def block_tokens(llm):
    return llm.llm_engine.vllm_config.cache_config.block_size


def store(engine, seed, length=LENGTH):
    """Returns the whole blocks of the prompt."""
    engine.call(ask, seed, length=length)
    engine.call(settle)
    return tuple(prompt(seed, length - length % engine.call(block_tokens)))


def ask_with_salt(llm):
    llm.generate([{"prompt_token_ids": prompt(9, LENGTH), "cache_salt": "ada"}], in_vllm.params(), use_tqdm=False)


@pytest.mark.parametrize("way", WAYS)
def test_an_idle_engine_announces_its_prefixes_after_a_restart_of_everything(folder, server, way):
    transfer, architecture, settings = WAYS[way]
    transfer = transfer(server.endpoint, namespace=way)
    endpoint = f"ipc://{folder}/restart"
    settings = settings | {"model": architectures.model(architecture, folder)}
    router = Subscriber(endpoint)
    with start(folder, transfer, endpoint, **settings) as engine:
        store(engine, 1, 420)
        engine.call(ask_with_salt)
        prefixes = [store(engine, 1), store(engine, 2)]
        router.wait_for(*prefixes)
        assert router.hashes() <= router.of_engine
        server.wait_quiet()
    server.lose_power()
    server.start()
    with start(folder, transfer, endpoint, **settings):
        time.sleep(1)
        Subscriber(endpoint).wait_for(*prefixes)
    assert not re.search("kvkeep: (routers|the announcements)", (folder / "engine.log").read_text())


def test_routers_follow_removals_restarts_and_resets(folder):
    server = Server(folder / "changing").start()
    endpoint = f"ipc://{folder}/changes"
    try:
        with start(folder, connector(server.endpoint, namespace="changing"), endpoint) as engine:
            router = Subscriber(endpoint)
            prefix = store(engine, 1)
            router.wait_for(prefix)
            # The second router causes a repetition, which the first one must not count.
            Subscriber(endpoint).wait_for(prefix)
            router.wait_for(prefix)
            engine.call(in_vllm.empty_own_cache)
            engine.call(settle)
            time.sleep(0.2)
            router.wait_for(prefix)
            server.wait_quiet()
            server.kill()
            router.wait_for()
            server.start()
            router.wait_for(prefix)
            engine.call(in_vllm.change_weights)
            router.wait_for()
    finally:
        server.close()


def live_requests(llm):
    from vllm.v1.request import Request

    gc.collect()
    return sum(type(each) is Request for each in gc.get_objects())


def test_the_tier_keeps_no_request_whose_answer_is_not_offloaded(folder, server):
    with start(folder, tier(server.endpoint, namespace="answers"), f"ipc://{folder}/answers") as engine:
        for seed in range(1, 6):
            store(engine, seed, 3 * BLOCK - 1)
        # vLLM itself holds the last request of `settle` until its next step.
        assert engine.call(live_requests) == 1


def stored_tokens(llm, seed):
    """Returns the length of the stored prefix, without using it."""
    from vllm.v1.request import Request

    core = llm.llm_engine.engine_core.engine_core
    request = Request("keys", prompt(seed, LENGTH), in_vllm.params(), None, block_hasher=core.request_block_hasher)
    return core.scheduler.connector._side._binding.namespace.lookup(request.block_hashes).prefix_tokens


def test_routers_forget_evicted_blocks(folder):
    server = Server(folder / "small", dram="96MiB", nvme="off").start()
    endpoint = f"ipc://{folder}/evictions"
    try:
        with start(folder, connector(server.endpoint), endpoint) as engine:
            router = Subscriber(endpoint)
            seeds = range(1, 12)
            for seed in seeds:
                store(engine, seed)
            server.wait_quiet()
            left = {seed: engine.call(stored_tokens, seed) for seed in seeds}
            assert 0 < sum(left.values()) < 7 * LENGTH
            router.wait_for(*(tuple(prompt(seed, tokens)) for seed, tokens in left.items() if tokens))
    finally:
        server.close()


def test_dynamos_relay_accepts_stores_and_removals(folder, server):
    # Dynamo takes no port above 32,767, where the kernel's free ones begin.
    taken = {each.laddr.port for each in psutil.net_connections()}
    endpoint = f"ipc://{folder}/dynamo"
    port = next(port for port in range(25000, 32768) if port not in taken)

    def counted(label):
        lines = (line for line in get(f"{port}/metrics").splitlines() if re.search(f"kv_publisher_zmq.*{label}", line))
        return sum(float(line.split()[-1]) for line in lines if not line.startswith("#"))

    with (
        start(folder, connector(server.endpoint, namespace="dynamo"), endpoint) as engine,
        Services(folder) as services,
    ):
        store(engine, 1)
        # From here on the engine is idle, so all events are KVKeep's.
        relay = [HERE / "dynamo_relay.py", endpoint, BLOCK, port]
        services.start(relay, f"{port}/metrics", wheel_of("ai-dynamo-runtime", "1.6.1"))
        services.wait()
        for kind in ("stored", "removed"):
            wait_until(lambda kind=kind: counted(f'"{kind}".*stage="accepted"'), 30, f"Dynamo accepts {kind} blocks")
        assert counted('stage="accepted"') == counted('stage="received"') and not counted("reason=")


def test_vllms_router_finds_the_host_of_each_prefix_after_all_engines_restarted(folder):
    model = architectures.model("llama", folder)
    port = free_port()
    hosts = [(Server(folder / f"host-{n}", dram="512MiB").start(), free_port(), free_port()) for n in range(3)]

    def start_engines(services):
        for server, http, events in hosts:
            config = json.dumps({"enable_kv_cache_events": True, "endpoint": f"tcp://*:{events}"})
            services.engine(model, "--endpoint", server.endpoint, "--kv-events-config", config, port=http)
        services.wait()

    def ask_all(seeds, length):
        return [complete(port, model, prompt(seed, length))[0] for seed in seeds]

    flags = ["--host", "127.0.0.1", "--port", port, "--policy", "kv_aware", "--kv-event-model", model]
    flags += ["--prometheus-host", "127.0.0.1", "--prometheus-port", free_port(), "--kv-event-block-size", BLOCK]
    flags += [f"--kv-event-source=http://127.0.0.1:{http}=tcp://127.0.0.1:{events}" for _, http, events in hosts]
    # After a slow restart of the engines, it would otherwise refuse requests until two further checks have passed.
    flags += ["--health-check-interval-secs", 3600]
    flags += ["--worker-urls", *(f"http://127.0.0.1:{http}" for _, http, _ in hosts)]
    try:
        with Services(folder) as front:
            with Services(folder) as engines:
                start_engines(engines)
                front.start(
                    ["-m", "vllm_router.launch_router", *flags], f"{port}/health", wheel_of("vllm-router", "0.1.17")
                )
                front.wait()
                for seed in range(60):
                    assert complete(hosts[seed % 7 % 3][1], model, prompt(seed, 520))[0] == 0
                for server, _, _ in hosts:
                    server.wait_quiet()
            with Services(folder) as engines:
                start_engines(engines)
                time.sleep(5)
                cached = ask_all(range(60), 600)
    finally:
        for server, _, _ in hosts:
            server.close()
    print(f"\n{cached.count(512)} of 60 requests reached the host with their prefix")
    assert cached.count(512) >= 57


def ask_with_hints(llm):
    from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope

    actions = [
        KvHintAction("1", "cpu.release", "1", {}),
        KvHintAction("2", "kvkeep.session", "1", {"session": "agent-7"}),
    ]
    request = {"prompt_token_ids": prompt(1, LENGTH)}
    hints = KvHintsEnvelope("0.1", "1", actions)
    llm.llm_engine.add_request("hinted", request, in_vllm.params(), kv_hints=hints)
    while llm.llm_engine.has_unfinished_requests():
        llm.llm_engine.step()


@pytest.mark.parametrize("way", ["connector", "tier"])
def test_kv_hints_reach_the_policy(folder, server, way):
    import kvkeep

    with QuickEngine(folder / "hints.log", WAYS[way][0](server.endpoint, namespace=f"hinted-{way}")) as engine:
        engine.call(settle)
        engine.call(ask_with_hints)
        engine.call(settle)
    with kvkeep.Client(server.endpoint).namespace(f"hinted-{way}") as namespace:
        assert namespace.sessions.hint("agent-7", finished=True) == LENGTH // BLOCK
