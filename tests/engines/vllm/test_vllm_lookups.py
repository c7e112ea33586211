"""How long a prompt waits for its lookup, and what is counted. Uses a simulated namespace and no engine."""

from concurrent.futures import Future
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from kvkeep.connectors.vllm import lookups as module
from kvkeep.connectors.vllm.lookups import ANSWER_KEPT, MIN_ANSWER, IDLE_WAIT, Lookups, answer_within
from kvkeep.connectors.vllm.metrics import Stats


class Namespace:
    """A namespace with scripted results."""

    def __init__(self):
        self.calls, self.done, self.waited, self.released, self.renewed = [], [], [], [], []

    def submit_lookup(self, query, *, queue, call):
        self.calls.append(call)
        return len(self.calls)

    def poll(self, queue, n):
        done, self.done = self.done, []
        return done

    def wait(self, queue, n, seconds):
        self.waited.append(seconds)
        return self.poll(queue, n)

    def keep_renewed(self, lease):
        self.renewed.append(lease)

    def release(self, lease_id):
        self.released.append(lease_id)

    def answer(self, reason=None, error=None, blocks=0, lease_id=None):
        prefix = SimpleNamespace(prefix_blocks=blocks, reason=reason, error=error, lease_id=lease_id, lease=lease_id)
        prefix.nvme_wait_seconds = 0.0
        self.done.append(SimpleNamespace(ticket=len(self.calls), lookup_results=[prefix]))


def bound(namespace):
    return SimpleNamespace(namespace=namespace, usable=namespace, check_again=Mock())


@pytest.mark.parametrize(
    ("tokens", "us_per_token", "seconds"),
    [
        # Half a second to compute: the minimum.
        (1000, 500, MIN_ANSWER),
        # Ten seconds to compute: 5 % of it.
        (4000, 2500, 0.5),
        # A minute to compute: the maximum.
        (24000, 2500, 1.0),
        # The time per token is unknown.
        (100, None, 1.0),
    ],
)
def test_a_lookup_may_take_a_small_part_of_what_computing_would(tokens, us_per_token, seconds):
    assert answer_within(tokens, us_per_token, 1.0) == seconds


def test_the_longest_wait_is_an_option_and_never_less_than_the_shortest():
    assert answer_within(24000, 2500, 0.2) == 0.2
    assert answer_within(24000, 2500, 0.0) == answer_within(10, None, 0.0) == MIN_ANSWER


def test_late_answers_are_counted_apart_from_a_server_that_is_gone():
    namespace, stats = Namespace(), Stats()
    lookups = Lookups(bound(namespace), stats, 30.0)
    for reason in ("late", "unreachable", "restart", None):
        assert lookups.ask("r", b"k" * 32, 32, None, 0.25)
        assert namespace.calls[-1].deadline == ANSWER_KEPT
        namespace.answer(reason)
        assert lookups.answer("r", wait=False) is not None
    counted = {name: n for name, n in stats.data.items() if name.startswith("lookup") and name != "lookup_seconds"}
    assert counted == {"lookups": 4, "lookup_late": 1, "lookup_unreachable": 2}
    assert lookups._binding.check_again.call_count == 2


def test_a_lookup_is_late_only_if_the_engine_had_time_for_the_prompt(monkeypatch):
    now = [100.0]
    monkeypatch.setattr(module.time, "monotonic", lambda: now[0])
    stats = Stats()
    lookups = Lookups(bound(Namespace()), stats, 30.0)
    assert lookups.ask("r", b"k" * 32, 32, None, 0.25)
    for seconds in (8.0, 0.2):  # the engine computes other prompts, and then waits for the lookup
        now[0] += seconds
        assert lookups.answer("r", wait=False) is None
    assert lookups.is_pending("r") and "lookup_late" not in stats.data
    now[0] += 0.1
    assert lookups.answer("r", wait=False).prefix.prefix_blocks == 0
    assert stats.data["lookup_late"] == 1 and not lookups.is_pending("r")


def test_a_step_waits_for_an_answer_only_where_nothing_is_computed():
    namespace = Namespace()
    lookups = Lookups(bound(namespace), Stats(), 30.0)
    lookups.poll(idle=True)
    assert lookups.ask("r", b"k" * 32, 32, None, 0.25)
    lookups.poll(idle=False)
    assert namespace.waited == []
    lookups.poll(idle=True)
    assert namespace.waited == [IDLE_WAIT]


@pytest.mark.parametrize(
    ("ending", "blocks", "released"),
    [("more", 4, ["first"]), ("no more", 1, []), ("session late", 1, []), ("lookup late", 1, ["second"])],
)
def test_a_short_lookup_waits_for_its_idle_session_and_keeps_one_lease(monkeypatch, ending, blocks, released):
    now, stored_blocks, namespace, stats = [100.0], Future(), Namespace(), Stats()
    monkeypatch.setattr(module.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(module.Recalls, "begin", lambda *_: stored_blocks)
    lookups = Lookups(bound(namespace), stats, 30.0)
    assert lookups.ask("r", b"k" * 128, 32, None, 0.25, session="s", recall_seconds=4.0)
    namespace.answer(blocks=1, lease_id="first")
    # Three of the four blocks are missing, which is worth 3 s.
    for seconds in (0.0, 2.9):
        now[0] += seconds
        assert lookups.answer("r", wait=False) is None
    if ending != "session late":
        stored_blocks.set_result(1 if ending == "no more" else 4)
        lookups.answer("r", wait=False)
    if "late" in ending:
        now[0] += 0.2
        lookups.answer("r", wait=False)
    if len(namespace.calls) == 2:
        namespace.answer(blocks=4, lease_id="second")
    assert lookups.answer("r", wait=False).prefix.prefix_blocks == blocks
    assert (namespace.released, stats.data["lookups"]) == (released, 1)


@pytest.mark.parametrize(("reason", "lease", "blocks", "released"), [(None, 1, 4, []), (None, 2, 4, [1]), ("late", None, 1, [])])
def test_a_waiting_request_keeps_its_result_while_its_lookup_is_repeated(monkeypatch, reason, lease, blocks, released):
    now, namespace, stats = [100.0], Namespace(), Stats()
    monkeypatch.setattr(module.time, "monotonic", lambda: now[0])
    lookups = Lookups(bound(namespace), stats, 30.0)
    assert lookups.ask("r", b"k" * 128, 32, None, 0.25)
    namespace.answer(blocks=1, lease_id=1)
    now[0] += module.REFRESH + 1
    for _ in range(3):
        lookups.after_step(idle=False)
    assert (len(namespace.calls), namespace.renewed, lookups.answer("r", wait=False).prefix.prefix_blocks) == (2, [1], 1)
    namespace.answer(reason, blocks=0 if reason else 4, lease_id=lease)
    assert lookups.answer("r", wait=False).prefix.prefix_blocks == blocks
    assert (namespace.released, stats.data["lookups"]) == (released, 1)
