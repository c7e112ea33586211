"""The verdict "load or compute" with asynchronous scheduling."""

import busy_engine
import pytest
from changes.in_vllm import counters, empty_own_cache, settle
from harness import BLOCK, connector
from kvkeep.connectors import speed
from quick_engine import QuickEngine

US_PER_TOKEN = 40
DECODE_SECONDS = 0.008


@pytest.mark.parametrize("depth", [1, 2, 4])
@pytest.mark.parametrize("tokens", [[8, 8, 4096] * 6, [8, 2048, 2048, 2048, 300] * 4], ids=["single", "chunked"])
def test_the_time_per_token_does_not_depend_on_the_steps_in_flight(monkeypatch, depth, tokens):
    """The clock is simulated. The device computes one step after the other, and `depth` steps are submitted at once."""
    now = 1.0
    device_free = 0.0
    running = []
    measured = speed.Speed()
    monkeypatch.setattr(speed.time, "monotonic", lambda: now)
    for count in [*tokens, *[8] * depth]:
        device_free = max(device_free, now) + max(DECODE_SECONDS, count * US_PER_TOKEN / 1e6)
        running.append((measured.begin(count), device_free))
        if len(running) == depth:
            number, now = running.pop(0)
            if number is not None:
                measured.end(number)
    assert measured.us_per_token == pytest.approx(US_PER_TOKEN, rel=0.15)


def test_a_busy_engine_loads_every_hit(server, folder):
    with QuickEngine(folder / "busy.log", connector(server.endpoint), **busy_engine.SETTINGS) as engine:
        first, _ = engine.call(busy_engine.serve, [1, 2, 3, 4])
        engine.call(settle)
        server.wait_quiet()
        engine.call(empty_own_cache)
        again, _ = engine.call(busy_engine.serve, [1, 2, 3, 4])
        assert [cached for cached, _ in first + again] == [0] * 4 + [busy_engine.LENGTH // BLOCK * BLOCK] * 4
        assert engine.call(counters)["recomputed_by_advice"] == 0
