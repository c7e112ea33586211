"""vLLM's executor and workers without a model. All ranks run on the engine's thread, and a step only takes time."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
from kvkeep.connectors import gpu
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.forward_context import set_forward_context
from vllm.v1.attention.backend import AttentionBackend, MultipleOf
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, SlidingWindowManager
from vllm.v1.executor.abstract import Executor
from vllm.v1.kv_cache_interface import AttentionSpec, MLAAttentionSpec, get_kv_quant_mode
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker.gpu.kv_connector import ActiveKVConnector, KVConnector

from .allocation import allocate
from .contents import Contents
from .specs import ANSWER, PART_BYTES

if TYPE_CHECKING:
    from .rig import Rig

_SCALED_LAYERS = 2
_WINDOW_TOKENS = 1024


class Backend(AttentionBackend):
    @staticmethod
    def get_name() -> str:
        return "FLASH_ATTN"

    @staticmethod
    def get_supported_kernel_block_sizes(spec: object = None) -> list[Any]:
        return [MultipleOf(16)]


class LatentBackend(Backend):
    @staticmethod
    def get_name() -> str:
        return "FLASH_ATTN_MLA"


class Worker:
    """One rank, and its model runner."""

    def __init__(self, rig: Rig, config: Any, rank: int) -> None:
        self._rig = rig
        self.rank = rank
        self._gpu = rig.machine.engine * rig.model.ranks + rank
        self.model_runner = self
        self.vllm_config = own = copy.copy(config)
        own.parallel_config, own.compilation_config = map(copy.copy, (own.parallel_config, own.compilation_config))
        own.parallel_config.rank = rank
        own.compilation_config.static_forward_context = {}
        self.hooks = KVConnector()
        self.connector = None
        backend = LatentBackend if "latent" in rig.model.kinds else Backend
        for layer in self.get_kv_cache_layer_configs():
            module = SimpleNamespace(get_attn_backend=lambda: backend, kv_cache_dtype=own.cache_config.cache_dtype)
            own.compilation_config.static_forward_context[layer] = module

    def enter(self) -> None:
        """Sets what is global in a worker's own process."""
        kv_transfer_state._KV_CONNECTOR_AGENT = self.connector
        gpu.number_of = lambda device: self._gpu

    def get_model(self) -> Any:
        return torch.nn.Identity()

    def get_kv_cache_layer_configs(self) -> dict[str, Any]:
        model = self._rig.model
        if self._rig.machine.scale == 1:
            layers = model.layers
            heads = model.kv_heads
            size = model.HEAD_SIZE
        else:
            layers = _SCALED_LAYERS
            heads = 1
            size = PART_BYTES // (2 * model.value_bytes * layers * model.block_tokens)
        shape = {"block_size": model.block_tokens, "num_kv_heads": heads, "dtype": torch.bfloat16}
        if model.is_fp8:
            shape |= {"dtype": torch.uint8, "kv_quant_mode": get_kv_quant_mode("fp8")}
        plain = AttentionSpec(head_size=size, **shape)
        kinds = {
            "full": FullAttentionManager.layer_config(plain),
            "window": SlidingWindowManager.layer_config(plain, sliding_window=_WINDOW_TOKENS),
            "latent": FullAttentionManager.layer_config(MLAAttentionSpec(head_size=2 * size, max_tp_shards=1, **shape)),
        }
        return {f"model.layers.{n}.attn": kinds[model.kinds[n % len(model.kinds)]] for n in range(layers)}

    def get_supported_kv_cache_layouts(self) -> list[str]:
        return ["LBNHC", "LBHNC", "BLNHC", "BLHNC"]

    def set_kv_cache_layout(self, name: str, *_: object) -> None:
        self._layout = KVCacheLayout[name]
        self.vllm_config.cache_config.kv_cache_layout = name

    def determine_available_memory(self) -> int:
        return 1 << 40

    def compile_or_warm_up_model(self) -> SimpleNamespace:
        return SimpleNamespace(language_model=0.0, encoder=0.0)

    def notify_kv_cache_ready(self) -> None:
        if self.connector is not None:
            self.connector.on_kv_cache_ready()

    def get_kv_connector_handshake_metadata(self) -> None:
        pass

    def initialize_from_config(self, plans: list[Any]) -> None:
        config = self.vllm_config
        layers = config.compilation_config.static_forward_context
        layers_per_page = self._rig.model.layers / len(layers)
        plan, self.caches = allocate(self._rig.machine, plans[self.rank], self._layout, layers_per_page)
        for layer, tensor in self.caches.items():
            layers[layer].kv_cache = tensor
        if config.kv_transfer_config is not None:
            self.connector = KVConnectorFactory.create_connector(config, KVConnectorRole.WORKER, plan)
            self.enter()
            self.hooks = ActiveKVConnector(config, plan, self.caches, None)

    def execute_model(self, step: Any) -> None:
        """The runner's calls before it launches the step."""
        self.hooks.handle_preemptions(step)
        if step.total_num_scheduled_tokens:
            with set_forward_context({}, self.vllm_config):
                self.hooks.pre_forward(step)

    def after_launch(self, step: Any, sampled: list[list[int]]) -> None:
        if not step.total_num_scheduled_tokens:
            self.pending = (copy.copy(self.hooks.no_forward(step)), None)
            return
        self.hooks.finish_forward()
        output = ModelRunnerOutput(list(step.num_scheduled_tokens), sampled)
        self.pending = (output, self.hooks.transfer_results_taker())
        output.kv_connector_output = self.hooks.post_forward(step.finished_req_ids)


@dataclass(frozen=True)
class Start:
    """The first step that computed tokens of a request."""

    step: int
    cached_tokens: int


class Workers(Executor):
    def __init__(self, rig: Rig, config: Any) -> None:
        self._rig = rig
        self.steps = 0
        self.starts: dict[str, Start] = {}
        self.contents: Contents | None = None
        super().__init__(config)

    def _init_executor(self) -> None:
        self.workers = [Worker(self._rig, self.vllm_config, rank) for rank in range(self._rig.model.ranks)]

    def attach(self, scheduler: Any, checks_bytes: bool) -> None:
        """The workers read the requests from the scheduler, instead of keeping copies."""
        self._scheduler = scheduler
        if checks_bytes:
            self.contents = Contents(scheduler, [worker.caches for worker in self.workers])

    def collective_rpc(
        self, method: str | Callable[..., Any], timeout: None = None, args: tuple[Any, ...] = (), kwargs: None = None
    ) -> list[Any]:
        results = []
        for worker in self.workers:
            worker.enter()
            # Real ranks work at the same time.
            with self._rig.clock.counting(worker.rank == 0):
                results.append(getattr(worker, method)(*args) if isinstance(method, str) else method(worker, *args))
        return results

    def execute_model(self, step: Any, non_block: bool = False) -> Any:
        # No copy of this step may begin before the engine's thread has got here.
        self._rig.machine.compute(self._rig.clock.now())
        self.collective_rpc("execute_model", args=(step,))
        with self._rig.clock.counting(False):
            end, sampled = self._launch(step) if step.total_num_scheduled_tokens else (0.0, [])
        self.collective_rpc("after_launch", args=(step, sampled))
        collect = partial(self._collect, end, [worker.pending for worker in self.workers])
        self._future = SimpleNamespace(result=cache(collect))
        return self._future

    def sample_tokens(self, grammar: Any, non_block: bool = False) -> Any:
        return self._future

    def check_health(self) -> None:
        pass

    def shutdown(self) -> None:
        self.collective_rpc(lambda worker: worker.connector and worker.connector.shutdown())

    def _launch(self, step: Any) -> tuple[float, list[list[int]]]:
        """Returns when the step ends, and its tokens."""
        self.steps += 1
        spans = {}
        sampled = []
        clock = self._rig.clock
        for name, tokens in step.num_scheduled_tokens.items():
            request = self._scheduler.requests[name]
            spans[name] = (request.num_computed_tokens - tokens, request.num_computed_tokens)
            sampled.append([] if request.is_prefill_chunk else [ANSWER])
            if name not in self.starts:
                self.starts[name] = Start(self.steps, spans[name][0])
        seconds = self._rig.model.seconds(spans.values())
        end = self._rig.machine.compute(clock.now(), seconds)
        if self.contents:
            reads, writes = self.contents.plan(spans)
            # Both lie just within the step, and so between the copies that are ordered before and after it.
            clock.at(end - seconds + 1e-6, partial(self.contents.begin_step, reads, writes))
            clock.at(end - 1e-6, partial(self.contents.end_step, writes))
        return end, sampled

    def _poll(self) -> None:
        """Several ranks have their own processes, which poll their transfers during a step."""
        for worker in self.workers if len(self.workers) > 1 else ():
            if (due := worker.hooks.next_poll_time()) is not None and due <= self._rig.clock.now():
                worker.enter()
                worker.hooks.poll()

    def _collect(self, end: float, pending: list[tuple[Any, Any]]) -> Any:
        def take(worker: Worker) -> Any:
            output, add_transfers = pending[worker.rank]
            if add_transfers:
                add_transfers(output)
            return output

        if end:
            self._rig.clock.wait_until(end, self._poll)
        outputs = self.collective_rpc(take)
        is_merged = len(outputs) > 1 and self.kv_output_aggregator
        return self.kv_output_aggregator.aggregate(outputs) if is_merged else outputs[0]
