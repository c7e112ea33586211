"""Kills engines during loads and saves. The server must release everything that they held, and keep the blocks that they saved."""

import os
import random
import threading
import time

from conftest import NEW_TOKENS, PROMPTS
from harness import Engine, connector, prompt, wait_until
from testbed import seed_or

LOOPS = int(os.environ.get("KVKEEP_TEST_CRASHES", "20"))
LENGTH = PROMPTS[1]


def what_is_held(server) -> dict:
    """Counters that must be the same after an engine has died."""
    metrics = server.metrics()
    names = (
        "leases",
        "leased_blocks",
        "reservations",
        "reserved_bytes",
        "regions",
        "region_bytes",
        "mapped_slots",
        "connections",
    )
    return {name: metrics.get(f"kvkeep_{name}", 0.0) for name in names} | {"descriptors": server.descriptors()}


def test_killed_engines_leave_no_leases(server, folder, plain):
    rng = random.Random(seed_or(5))
    before = what_is_held(server)
    found_again = 0
    for loop in range(LOOPS):
        engine = Engine("small", connector(server.endpoint), log=folder / f"engine-{loop}.log").start()
        try:
            seed = 1 + loop % 4
            found = engine.generate(prompt(seed, LENGTH), NEW_TOKENS)
            assert found["tokens"] == plain.tokens("small", seed), f"loop {loop}"
            found_again += found["cached"] > 0
            # Loads, saves and decoding are running when the engine is killed.
            engine.reset()
            batch = [prompt(s, n) for s, n in ((1, 1024), (2, 1024), (100 + loop, 2048), (200 + loop, 2048))]
            threading.Thread(target=_ignore, args=(engine, batch), daemon=True).start()
            time.sleep(rng.uniform(0.0, 1.5))
        finally:
            engine.kill()
    # The first prompt of each of the four cannot be restored. On a busy machine, a lookup can be late and miss.
    assert found_again >= LOOPS - 4 - LOOPS // 10, "what killed engines saved is found by the next ones"
    # The server notices the end of an instance by its closed connections, and waits for a grace period of 5 s.
    wait_until(
        lambda: (
            {k: v for k, v in what_is_held(server).items() if k != "descriptors"}
            == {k: v for k, v in before.items() if k != "descriptors"}
        ),
        60,
        f"held as before ({before}); now {what_is_held(server)}",
        every=0.5,
    )
    # NVMe segments and arena files are opened when they are needed.
    grown = what_is_held(server)["descriptors"] - before["descriptors"]
    assert grown <= 8, f"{grown} more descriptors than before {LOOPS} engines"
    metrics = server.metrics()
    assert metrics.get("kvkeep_corrupt_copies_total", 0.0) == 0


def _ignore(engine, batch) -> None:
    try:
        engine.generate(batch, 64)
    except Exception:  # noqa: BLE001: it is killed while it answers
        pass
