"""Both sides of the connector for vLLM, without an engine. It serves one request at a time, with vLLM's own request objects, and does what
vLLM's scheduler and worker do. Nothing is computed: the KV cache has arbitrary bytes."""

from __future__ import annotations

import functools
from types import SimpleNamespace

import kvkeep
from harness import wait_until
from kvkeep.connectors.identity import Identity, Named, digest_of
from kvkeep.connectors.vllm import contact
from kvkeep.connectors.vllm.layout import Shape, StoredGroup
from kvkeep.connectors.vllm.options import Options
from kvkeep.connectors.vllm.placement import Placement
from kvkeep.connectors.vllm.scheduler import QUEUES, SchedulerSide
from kvkeep.connectors.vllm.worker import WorkerSide
from vllm import SamplingParams
from vllm.v1.request import Request

NAMESPACE, WEIGHTS = "connector pair", "weights"
_SECONDS = 60.0
"""Time limit for each step. It is long, because the machine can be busy."""


def request_of(name: str, tokens: int, keys: list[bytes], hints: dict | None = None) -> Request:
    """`keys`: the hashes of the whole blocks of the prompt. `hints`: as a client sends them in `kv_transfer_params`."""
    more = {"kv_transfer_params": {"kvkeep": hints}} if hints else None
    request = Request(name, [0] * tokens, SamplingParams(max_tokens=1, extra_args=more), None)
    request.block_hashes = keys
    return request


class ConnectorPair:
    def __init__(self, endpoint: str, *, part_bytes: int, tokens_per_block: int, max_blocks: int, role: str = "kv_both", **more):
        """`max_blocks`: the longest prompt. `more`: further options of the connector."""
        options = Options(endpoint=endpoint, max_lookup_seconds=_SECONDS, max_save_seconds=_SECONDS, **more)
        layout = kvkeep.KvLayout(
            "a model",
            [kvkeep.Group(tokens_per_block, part_bytes)],
            dtype="bf16",
            memory_layout="test",
            hash_algorithm="test",
            tokens_per_block=tokens_per_block,
        )
        group = StoredGroup(0, "all", tokens_per_block, 1, (part_bytes,), 1)
        shape = Shape(layout, tokens_per_block, 1, (group,), tokens_per_block)
        identity = Identity(digest_of("a pair"), (Named(WEIGHTS),))
        bind = functools.partial(contact.bind, options, NAMESPACE, layout, identity, lambda: WEIGHTS, "engine")
        transfer = SimpleNamespace(kv_role=role)
        config = SimpleNamespace(kv_events_config=None, lora_config=None, kv_transfer_config=transfer)
        self.scheduler = SchedulerSide(options, shape, bind("scheduler", queues=QUEUES), None, config)
        self.worker = WorkerSide(options, shape, functools.partial(bind, "worker"), 0)
        # Block 0 is vLLM's placeholder.
        region = kvkeep.Region((max_blocks + 1) * part_bytes)
        memory = kvkeep.Geometry([(region.slice(0, part_bytes), part_bytes)], max_blocks + 1)
        self.worker.register(Placement([memory], [region]))
        self._bindings = (self.scheduler._binding, self.worker._binding)
        wait_until(lambda: all(each.is_ready for each in self._bindings), _SECONDS, "both sides are registered")

    def serve(self, request: Request) -> int:
        """Returns how many tokens of the prompt are cached. All of its blocks are cached afterwards. Found blocks are not loaded: the eviction
        policy counts them as used when they are looked up."""
        self.scheduler.on_new_request(request)
        while (cached := self.scheduler.matched_tokens(request, 0)[0]) is None:
            self._step({})
        ids = ([*range(1, len(request.block_hashes) + 1)],)
        self.scheduler.after_alloc(request, SimpleNamespace(get_block_ids=lambda: ids), 0)
        self._step({request.request_id: request.num_tokens}, ids)
        while self.scheduler.has_work():
            self._step({})
        self.scheduler.finished(request)
        return cached

    def _step(self, scheduled: dict[str, int], ids: tuple[list[int], ...] = ()) -> None:
        step = self.scheduler.build_step(
            SimpleNamespace(
                scheduled_cached_reqs=SimpleNamespace(req_ids=(), new_block_ids=()),
                num_scheduled_tokens=scheduled,
                # The connector does not measure the speed of this engine.
                total_num_scheduled_tokens=0,
                kv_connector_block_state=SimpleNamespace(resolve_block_ids=lambda _: ids, boundary_state_offloads={}),
                kv_cache_block_copies=None,
            )
        )
        self.worker.start_saves(step)
        self.worker.results(step, set())
        report = self.worker.report()
        self.scheduler.update(
            SimpleNamespace(failed_recving=None, finished_recving=None, kv_connector_worker_meta=report)
        )

    def close(self) -> None:
        self.scheduler.close()
        self.worker.close()
        for binding in self._bindings:
            binding.close()
