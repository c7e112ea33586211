"""vLLM's connector stores whole conversations in durable sessions, and no request destroys one unless it asks for that."""

import array
import tarfile

from changes.in_vllm import NEW_TOKENS, counters, params
from harness import BLOCK, Server, connector, prompt, wait_until
from quick_engine import QuickEngine


def chat(llm, tokens, **fields):
    """Returns the number of cached tokens, and the conversation with its answer."""
    more = {"kv_transfer_params": {"kvkeep": {"session": "bob", **fields}}}
    (out,) = llm.generate([{"prompt_token_ids": tokens}], params(extra_args=more), use_tqdm=False)
    return out.num_cached_tokens, tokens + list(out.outputs[0].token_ids)


def stop(llm):
    llm.llm_engine.engine_core.shutdown()


def test_a_chat_survives_side_requests_and_a_restart(folder, request):
    def lengths():
        return [(each["blocks"], each["tokens"]) for each in server.ctl("session", "list")["sessions"]]

    def wait_for(*conversations):
        # The KV cache of the last token is not computed.
        expected = [((len(tokens) - 1) // BLOCK, len(tokens)) for tokens in conversations]
        wait_until(lambda: lengths() == expected, 60, f"the sessions have the lengths {expected}")

    server = Server(folder / "kvkeep", dram="256MiB", nvme="256MiB").start()
    request.addfinalizer(server.close)
    transfer = connector(server.endpoint, durability="durable")
    with QuickEngine(folder / "first.log", transfer) as engine:
        _, greeting = engine.call(chat, prompt(1, BLOCK // 2 - NEW_TOKENS))
        wait_for(greeting)
        _, long = engine.call(chat, greeting + prompt(2, 500))
        wait_for(long)
        _, title = engine.call(chat, prompt(3, 40))
        wait_for(title, long)
        wait_until(lambda: engine.call(counters)["session_branches"] == 1, 30, "the branch is counted")
        _, title = engine.call(chat, prompt(4, 70), replace=True)
        engine.call(stop)
    assert [tokens for _, tokens in lengths()] == [len(title), len(long)]

    with QuickEngine(folder / "second.log", transfer) as engine:
        wait_until(lambda: "connected to" in engine.log.read_text(), 30, "the engine is registered")
        cached, longer = engine.call(chat, long + prompt(5, 30))
        assert cached == (len(long) - 1) // BLOCK * BLOCK
        wait_until(lambda: [tokens for _, tokens in lengths()] == [len(longer), len(title)], 60, "the chat continues")
    server.ctl("session", "export", "bob", str(folder / "bob"))
    with tarfile.open(folder / "bob") as file:
        (name,) = (name for name in file.getnames() if "tokens" in name)
        assert array.array("I", file.extractfile(name).read()).tolist() == longer
    server.ctl("session", "delete", "--yes", "bob")
    assert lengths() == []
