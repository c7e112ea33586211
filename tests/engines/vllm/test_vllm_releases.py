"""What newer releases of vLLM need from the connectors, without an engine."""

from types import SimpleNamespace

import pytest
from kvkeep.connectors.hints import SessionHints
from kvkeep.connectors.vllm import worker as module
from kvkeep.connectors.vllm.messages import Blocks, Load, Save
from kvkeep.connectors.vllm.options import Options
from kvkeep.connectors.vllm.placement import Placement
from kvkeep.connectors.vllm_tier import layout_of


def layout(ranks: int, *, canonical: bool = False, replicated: bool = False) -> str:
    """Returns the layout of a tier. Engines with the same one share blocks."""
    parallel = SimpleNamespace(
        world_size=ranks, tp_size=ranks, pp_size=1, pcp_size=1, dcp_size=1, is_parallelism_agnostic=True
    )
    config = SimpleNamespace(
        parallel=parallel,
        model=SimpleNamespace(dtype="bfloat16"),
        canonical_layout=canonical,
        replicated_layout=replicated,
        kv_cache_layout="LBHNC",
    )
    return layout_of(config, "model", 1 << 20, 16).fingerprint


def test_engines_with_other_numbers_of_ranks_only_share_blocks_that_do_not_depend_on_it():
    """Each rank has its own place in a chunk, so the order of the bytes depends on the number of ranks."""
    assert layout(1) != layout(2)
    assert layout(1, canonical=True) == layout(2, canonical=True)
    assert layout(2, replicated=True) == layout(4, replicated=True)


class Namespace:
    """A namespace whose transfers only end if they are cancelled."""

    def __init__(self, can_cancel: bool):
        self.can_cancel, self.cancelled = can_cancel, []

    def cancel(self, ticket: int) -> None:
        self.cancelled.append(ticket)

    def describe(self) -> dict[str, str]:
        return {"text": "a namespace of a test"}

    def wait(self, queue: int, n: int, seconds: float) -> list:
        ended = [ticket for ticket in self.cancelled if ticket == queue and self.can_cancel]
        return [
            SimpleNamespace(
                ticket=t, get_result=None, put_result=None, error=SimpleNamespace(kind="cancelled"), cancelled=True
            )
            for t in ended
        ]


@pytest.mark.parametrize("can_cancel", [True, False])
def test_sleep_mode_does_not_remove_memory_that_is_in_use(monkeypatch, can_cancel):
    monkeypatch.setattr(module, "_TAKEN_BACK_WAIT", 0.05)
    binding = SimpleNamespace(namespace=Namespace(can_cancel))
    worker = module.WorkerSide(Options(), SimpleNamespace(workers_per_stage=1, lanes=[], groups=[]), lambda **_: binding, 0)
    worker.register(Placement([], []))
    blocks = Blocks(b"k" * 32, 32, ([3],))
    # The tickets are the numbers of the queues.
    worker._gets[module.LOADS] = module._Get(Load("a", blocks, 32, "", 0), [3], 0.0)
    worker._puts[module.SAVES] = module._Put(Save(1, "b", blocks, None, 0, 32, SessionHints()), 0, [1], 0.0, None)
    if not can_cancel:
        with pytest.raises(TimeoutError, match="still uses the KV cache"):
            worker.end_transfers()
        return
    worker.end_transfers()
    assert worker.results(None, set()) == ({"a"}, {"a"})
    assert worker.report().saved[1][0].abandoned
