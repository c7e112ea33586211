"""vLLM 0.35's engine core, planner, asynchronous scheduler and allocation, with workers that have no model.

A worker fills each finished block with bytes that depend on its layer and on all tokens up to its end. When a request
continues a cached prefix, the worker compares every block that vLLM has given it for that prefix.
"""

from __future__ import annotations

import copy
import hashlib
import time
from collections.abc import Iterator
from concurrent.futures import Future
from types import SimpleNamespace

import torch
from fake_gpu import wait_for_stream
from harness import MODELS
from vllm import SamplingParams
from vllm import config as configs
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.model_executor.models import registry
from vllm.platforms.cpu import CpuPlatform
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.single_type_kv_cache_manager import DFlashSlidingWindowManager, MambaManager
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.abstract import Executor
from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheGroup, KVCacheLayerConfig
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.worker.gpu.kv_connector import ActiveKVConnector
from vllm.v1.worker.utils import allocate_kv_cache

GENERATED = 7
"""The only token that the workers generate."""
# A new process would import vLLM again.
registry._run_in_subprocess = lambda function: function()
# It would turn off what only GPUs have.
CpuPlatform.check_and_update_config = classmethod(lambda *_: None)


class Worker:
    """A worker and its model runner."""

    def __init__(self, engine: ModellessEngine, vllm_config: configs.VllmConfig, rank: int):
        self.engine = engine
        self.vllm_config = copy.copy(vllm_config)
        self.model_runner = self
        self.vllm_config.parallel_config = parallel = copy.copy(vllm_config.parallel_config)
        self.vllm_config.compilation_config = copy.copy(vllm_config.compilation_config)
        self.vllm_config.compilation_config.static_forward_context = {}
        parallel.rank = rank
        self.stage = rank // (parallel.world_size // parallel.pipeline_parallel_size)
        self.connector = None

    def get_model(self) -> torch.nn.Module:
        return torch.nn.Identity()

    def get_kv_cache_layer_configs(self) -> dict[str, KVCacheLayerConfig]:
        return self.engine.stages[self.stage]

    def get_supported_kv_cache_layouts(self) -> list[str]:
        return [self.engine.layout]

    def determine_available_memory(self) -> int:
        return 1 << 40

    def compile_or_warm_up_model(self) -> SimpleNamespace:
        return SimpleNamespace(language_model=0.0, encoder=0.0)

    def set_kv_cache_layout(self, *_: object) -> None:
        pass

    set_mamba_block_size = notify_kv_cache_ready = get_kv_connector_handshake_metadata = set_kv_cache_layout

    def initialize_from_config(self, kv_cache_configs: list[KVCacheConfig]) -> None:
        self.config = config = kv_cache_configs[self.vllm_config.parallel_config.rank]
        kernel_sizes = [group.block_size // self.engine.split for group in config.kv_cache_groups]
        self.caches = self._allocate(kernel_sizes)
        self.connector = KVConnectorFactory.create_connector(self.vllm_config, KVConnectorRole.WORKER, config)
        for layer, tensor in self.caches.items():
            # The probe takes the type of the values from the modules of the model.
            module = SimpleNamespace(get_attn_backend=lambda: Backend, kv_cache=tensor)
            module.kv_cache_dtype = self.vllm_config.cache_config.cache_dtype
            self.vllm_config.compilation_config.static_forward_context[layer] = module
        kv_transfer_state._KV_CONNECTOR_AGENT = self.connector
        self.hooks = ActiveKVConnector(self.vllm_config, self.caches)

    def _allocate(self, kernel_sizes: list[int]) -> dict[str, torch.Tensor]:
        caches = allocate_kv_cache(self.config, torch.device("cpu"), KVCacheLayout[self.engine.layout], kernel_sizes)
        return {layer: tensor.clone() for layer, tensor in caches.items()} if self.engine.has_segments else caches

    def execute_model(self, step: SchedulerOutput) -> ModelRunnerOutput:
        """Writes to the KV cache and calls the connector in the order of vLLM's runner."""
        wait_for_stream()
        for layer in self.caches:
            for block in step.new_block_ids_to_zero or ():
                self._block(layer, block).zero_()
        for source, target in step.kv_cache_block_copies or ():
            for layer in self.caches:
                self._block(layer, target).copy_(self._block(layer, source))
        if not step.total_num_scheduled_tokens:
            return self.hooks.no_forward(step)
        self.hooks.pre_forward(step)
        wait_for_stream()
        sampled = [self._compute(name, tokens) for name, tokens in step.num_scheduled_tokens.items()]
        output = ModelRunnerOutput(req_ids=list(step.num_scheduled_tokens), sampled_token_ids=sampled)
        output.kv_connector_output = self.hooks.post_forward(step.finished_req_ids)
        return output

    def _compute(self, name: str, count: int) -> list[int]:
        scheduler = self.engine.core.scheduler
        dcp = self.vllm_config.parallel_config.decode_context_parallel_size
        request = scheduler.requests[name]
        tables = scheduler.kv_cache_manager.get_block_ids(name)
        end = request.num_computed_tokens
        tokens = [*request.prompt_token_ids, *[GENERATED] * request.max_tokens]
        start = end - count
        is_first = self.engine.cached.setdefault(name, start) == start
        if is_first and start:
            # DeepSeek V4.1 computes the end of a hit again, but only for the groups that are not cached.
            start += scheduler.prefix_replay_tokens
        managers = scheduler.kv_cache_manager.coordinator.single_type_managers
        for group, table, manager in zip(self.config.kv_cache_groups, tables, managers, strict=True):
            if not group.prefix_cacheable:
                continue
            size = group.block_size * (dcp if group.dcp_sharded else 1)
            if isinstance(manager, MambaManager):
                read = {(start - 1) // size: start} if start else {}
                written = {(end - 1) // size: end}
                if (checkpoint := manager._checkpoints.get(name)) and start < checkpoint[0] < end:
                    written[checkpoint[1]] = checkpoint[0]
            else:
                # A DFlash draft attends only after the last token of the prompt.
                position = request.num_prompt_tokens if isinstance(manager, DFlashSlidingWindowManager) else start
                first = max(0, position - (group.sliding_window_reach or position))
                read = {index: (index + 1) * size for index in range(first // size, start // size)}
                written = {index: (index + 1) * size for index in range(start // size, end // size)}
            for index, length in read.items() if is_first else ():
                for block, expected in self._contents(group, table[index], tokens[:length]):
                    assert torch.equal(block, expected), f"block {index} of {group.layer_names} has wrong bytes"
                    self.engine.compared_bytes += block.numel()
            for index, length in written.items():
                for block, content in self._contents(group, table[index], tokens[:length]) if table[index] else ():
                    block.copy_(content)
        return [GENERATED] if end >= request.num_prompt_tokens else []

    def _block(self, layer: str, block: int) -> torch.Tensor:
        split = self.engine.split
        return self.caches[layer][block * split : (block + 1) * split].view(torch.uint8)

    def _contents(self, group: KVCacheGroup, block: int, tokens: list[int]) -> Iterator[tuple[torch.Tensor, ...]]:
        """Returns, for each layer, the memory of a block and its bytes after these tokens."""
        parallel = self.vllm_config.parallel_config
        prefix = hash(tuple(tokens))
        is_sharded = parallel.decode_context_parallel_size * parallel.prefill_context_parallel_size > 1
        for layer, spec in group.kv_cache_specs.items():
            owner = 0 if getattr(spec, "max_tp_shards", None) == 1 and not is_sharded else parallel.rank
            seed = hashlib.blake2b(f"{layer} {owner} {prefix}".encode(), digest_size=7).digest()
            memory = self._block(layer, block)
            numbers = torch.Generator().manual_seed(int.from_bytes(seed))
            # Bytes below 64 form finite numbers of every type, which the probe needs.
            yield memory, torch.randint(1, 64, memory.shape, dtype=torch.uint8, generator=numbers)


class Backend:
    @staticmethod
    def get_supported_kernel_block_sizes() -> list[int]:
        return []


class WorkersInProcess(Executor):
    def _init_executor(self):
        engine = self.vllm_config.modelless_engine
        ranks = range(self.parallel_config.world_size)
        self.workers = [engine.worker_class(engine, self.vllm_config, rank) for rank in ranks]

    def collective_rpc(self, method, timeout=None, args=(), kwargs=None, non_block=False):
        results = []
        for worker in self.workers:
            kv_transfer_state._KV_CONNECTOR_AGENT = worker.connector
            results.append(getattr(worker, method)(*args) if isinstance(method, str) else method(worker, *args))
        return results

    def execute_model(self, scheduler_output, non_block=False):
        # The aggregator changes an output, and all empty outputs of a process are one object.
        outputs = list(map(copy.copy, self.collective_rpc("execute_model", args=(scheduler_output,))))
        self._result = Future()
        self._result.set_result(self.kv_output_aggregator.aggregate(outputs, output_rank=len(outputs) - 1))
        return self._result

    def sample_tokens(self, grammar_output, non_block=False):
        return self._result

    def check_health(self):
        pass

    def shutdown(self):
        for worker in self.workers:
            if worker.connector is not None:
                worker.connector.shutdown()


class ModellessEngine:
    worker_class = Worker

    def __init__(
        self,
        transfer: dict,
        stages: list[dict[str, KVCacheLayerConfig]],
        *,
        blocks: int,
        layout: str = "LBNHC",
        split: int = 1,
        has_segments: bool = False,
        tp: int = 1,
        dcp: int = 1,
        pcp: int = 1,
        cache_dtype: str = "auto",
        prefix_match_unit: int | None = None,
        has_hybrid_manager: bool = True,
        length: int = 1280,
    ):
        """`stages`: vLLM's configurations of the layers, by name, for each pipeline stage. `split`: blocks of the
        kernel in one block. `has_segments`: each layer has its own allocation, as in vLLM's extensible KV cache."""
        self.stages = stages
        self.layout = layout
        self.split = split
        self.has_segments = has_segments
        self.cached = {}
        self.compared_bytes = 0
        config = configs.VllmConfig(
            model_config=configs.ModelConfig(str(MODELS / "small"), max_model_len=length, skip_tokenizer_init=True),
            scheduler_config=configs.SchedulerConfig(length, False, max_num_batched_tokens=512, max_num_seqs=2),
            kv_transfer_config=configs.KVTransferConfig(**transfer),
            device_config=configs.DeviceConfig("cpu"),
        )
        config.device_config.device_type = "cuda"
        config.scheduler_config.async_scheduling = True
        cache = config.cache_config
        parallel = config.parallel_config
        cache.block_size = max(layer.spec.block_size for stage in stages for layer in stage.values())
        cache.mamba_block_size = cache.block_size
        cache.num_gpu_blocks_override = blocks
        cache.enable_extensible_kv_cache = False
        cache.kv_cache_layout = None
        cache.cache_dtype = cache_dtype
        cache.prefix_match_unit = prefix_match_unit
        config.scheduler_config.disable_hybrid_kv_cache_manager = not has_hybrid_manager
        parallel.tensor_parallel_size = tp
        parallel.pipeline_parallel_size = len(stages)
        parallel.decode_context_parallel_size = dcp
        parallel.prefill_context_parallel_size = pcp
        parallel.world_size = tp * pcp * len(stages)
        config.modelless_engine = self
        self.core = EngineCore(config, WorkersInProcess, False)

    def generate(self, prompts: list[list[int]], tokens: int = 3) -> list[int]:
        """Returns how many tokens of each prompt came from a cache."""
        names = [f"request {len(self.cached) + n}" for n in range(len(prompts))]
        params = SamplingParams(max_tokens=tokens, ignore_eos=True, detokenize=False)
        for name, prompt in zip(names, prompts, strict=True):
            self.core.add_request(Request(name, prompt, params, None, block_hasher=self.core.request_block_hasher))
        until = time.monotonic() + 90
        while self.core.scheduler.has_requests() or self.core.batch_queue:
            assert time.monotonic() < until, f"the engine is stuck with {list(self.core.scheduler.requests.values())}"
            self.core.step_fn()
        return [self.cached[name] for name in names]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.core.shutdown()
