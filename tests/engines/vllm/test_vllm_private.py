"""vLLM with a private server (`local:`). The tests stop vLLM as operators do, which kills every process below it."""

import os
import signal
import zlib
from pathlib import Path

import pytest
from conftest import NEW_TOKENS, PROMPTS
from harness import BLOCK, Engine, connector, prompt, wait_until

LENGTH = PROMPTS[1]
IDLE = 3


def servers(data: Path) -> list[int]:
    """Returns the process ids of the `kvkeepd`s that use this folder."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            words = (process / "cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if str(data).encode() in words and words[0].endswith(b"kvkeepd"):
            found.append(int(process.name))
    return found


def memory(data: Path) -> Path:
    """Returns the server's folder in memory. Its name depends on the data folder."""
    return Path(f"/dev/shm/kvkeep-{os.getuid()}-{zlib.crc32(os.fsencode(data.resolve())):08x}")


@pytest.fixture
def data(folder):
    data = folder / "private"
    yield data
    for pid in servers(data):
        os.kill(pid, signal.SIGTERM)


def test_a_private_server_outlives_its_engine_and_frees_its_memory(data, folder, plain):
    endpoint = f"local:{data}?dram=256MiB&nvme=1GiB&idle={IDLE}"
    first = Engine("small", connector(endpoint), log=folder / "first.log").start()
    try:
        first.warm_up()
        assert first.generate(prompt(1, LENGTH), NEW_TOKENS)["tokens"] == plain.tokens("small", 1)
        [server] = servers(data)
        assert server not in first._do("processes")["pids"], "vLLM kills what is below it when it stops"
        assert memory(data).exists()
    finally:
        first.close()
    assert servers(data) == [server]
    wait_until(lambda: not servers(data), 30, "the idle server ends")
    assert not memory(data).exists()
    second = Engine("small", connector(endpoint), log=folder / "second.log").start()
    try:
        found = second.generate(prompt(1, LENGTH), NEW_TOKENS)
        assert found["tokens"] == plain.tokens("small", 1)
        wait_until(lambda: second.reset() or second.generate(prompt(1, LENGTH), 1)["cached"] > 0, 30, "it is restored")
    finally:
        second.close()
