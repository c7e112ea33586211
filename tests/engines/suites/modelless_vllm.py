"""The newest vLLM's engine core, planner, asynchronous scheduler and allocation, with workers that have no model.

A worker fills each finished block with bytes that depend on its layer and on all tokens up to its end. When a request
continues a cached prefix, the worker compares every block that vLLM has given it for that prefix.
"""

import copy
import hashlib
from concurrent.futures import Future
from types import SimpleNamespace

import torch
from harness import MODELS
from vllm import SamplingParams
from vllm import config as configs
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.model_executor.models import registry
from vllm.platforms.cpu import CpuPlatform
from vllm.v1.core.single_type_kv_cache_manager import MambaManager
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.abstract import Executor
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
    def __init__(self, engine, vllm_config, rank):
        self.engine, self.vllm_config, self.model_runner = engine, copy.copy(vllm_config), self
        self.vllm_config.parallel_config = parallel = copy.copy(vllm_config.parallel_config)
        parallel.rank = rank
        self.stage = rank // (parallel.world_size // parallel.pipeline_parallel_size)
        self.connector = None

    def get_model(self):
        return torch.nn.Identity()

    def get_kv_cache_layer_configs(self):
        return self.engine.stages[self.stage]

    def get_supported_kv_cache_layouts(self):
        return [self.engine.layout]

    def determine_available_memory(self):
        return 1 << 40

    def compile_or_warm_up_model(self):
        return SimpleNamespace(language_model=0.0, encoder=0.0)

    def set_kv_cache_layout(self, *_):
        pass

    set_mamba_block_size = notify_kv_cache_ready = get_kv_connector_handshake_metadata = set_kv_cache_layout

    def initialize_from_config(self, kv_cache_configs):
        self.config = config = kv_cache_configs[self.vllm_config.parallel_config.rank]
        self.connector = KVConnectorFactory.create_connector(self.vllm_config, KVConnectorRole.WORKER, config)
        kernel_sizes = [group.block_size // self.engine.split for group in config.kv_cache_groups]
        self.caches = allocate_kv_cache(config, torch.device("cpu"), KVCacheLayout[self.engine.layout], kernel_sizes)
        if self.engine.has_segments:
            self.caches = {layer: tensor.clone() for layer, tensor in self.caches.items()}
        kv_transfer_state._KV_CONNECTOR_AGENT = self.connector
        self.hooks = ActiveKVConnector(self.vllm_config, self.caches)

    def execute_model(self, step):
        """Calls the connector in the order of vLLM's runner."""
        for block in step.new_block_ids_to_zero or ():
            for layer in self.caches:
                self._block(layer, block).zero_()
        if not step.total_num_scheduled_tokens:
            return self.hooks.no_forward(step)
        self.hooks.pre_forward(step)
        sampled = [self._compute(name, tokens) for name, tokens in step.num_scheduled_tokens.items()]
        names = list(step.num_scheduled_tokens)
        output = ModelRunnerOutput(
            req_ids=names, req_id_to_index={name: n for n, name in enumerate(names)}, sampled_token_ids=sampled
        )
        output.kv_connector_output = self.hooks.post_forward(step.finished_req_ids)
        return output

    def _compute(self, name, count):
        scheduler = self.engine.core.scheduler
        request, tables = scheduler.requests[name], scheduler.kv_cache_manager.get_block_ids(name)
        end, tokens = request.num_computed_tokens, [*request.prompt_token_ids, *[GENERATED] * request.max_tokens]
        start = end - count
        is_first = self.engine.cached.setdefault(name, start) == start
        for group, table in zip(self.config.kv_cache_groups, tables, strict=True):
            if not group.prefix_cacheable:
                continue
            size = group.block_size * (
                self.vllm_config.parallel_config.decode_context_parallel_size if group.dcp_sharded else 1
            )
            is_state = issubclass(group.manager_cls, MambaManager)
            reach = 1 if is_state else group.sliding_window_reach or start
            for index in range(max(0, start - reach) // size, start // size) if is_first else ():
                for block, expected in self._contents(group, table[index], tokens[: (index + 1) * size]):
                    assert torch.equal(block, expected), f"block {index} of {group.layer_names} has wrong bytes"
                    self.engine.compared_bytes += block.numel()
            for index in [(end - 1) // size] if is_state else range(start // size, end // size):
                for block, content in self._contents(group, table[index], tokens[: min(end, (index + 1) * size)]):
                    if table[index]:
                        block.copy_(content)
        return [GENERATED] if end >= request.num_prompt_tokens else []

    def _block(self, layer, block):
        split = self.engine.split
        return self.caches[layer][block * split : (block + 1) * split].view(torch.uint8)

    def _contents(self, group, block, tokens):
        parallel = self.vllm_config.parallel_config
        is_sharded = parallel.decode_context_parallel_size * parallel.prefill_context_parallel_size > 1
        for layer, spec in group.kv_cache_specs.items():
            owner = 0 if getattr(spec, "max_tp_shards", None) == 1 and not is_sharded else parallel.rank
            seed = hashlib.blake2b(f"{layer} {owner} {hash(tuple(tokens))}".encode(), digest_size=7).digest()
            memory, numbers = self._block(layer, block), torch.Generator().manual_seed(int.from_bytes(seed))
            yield memory, torch.randint(1, 256, memory.shape, dtype=torch.uint8, generator=numbers)


class WorkersInProcess(Executor):
    def _init_executor(self):
        engine = self.vllm_config.modelless_engine
        self.workers = [Worker(engine, self.vllm_config, rank) for rank in range(self.parallel_config.world_size)]

    def collective_rpc(self, method, timeout=None, args=(), kwargs=None, non_block=False):
        results = []
        for worker in self.workers:
            kv_transfer_state._KV_CONNECTOR_AGENT = worker.connector
            results.append(getattr(worker, method)(*args) if isinstance(method, str) else method(worker, *args))
        return results

    def execute_model(self, scheduler_output, non_block=False):
        outputs = self.collective_rpc("execute_model", args=(scheduler_output,))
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
    def __init__(self, transfer, stages, *, blocks, layout="LBNHC", split=1, has_segments=False, tp=1, dcp=1, pcp=1):
        """`stages`: vLLM's configurations of the layers, by name, for each pipeline stage. `split`: blocks of the kernel
        in one block. `has_segments`: each layer has its own allocation, as in vLLM's extensible KV cache."""
        self.stages, self.layout, self.split, self.has_segments = stages, layout, split, has_segments
        self.cached, self.compared_bytes = {}, 0
        config = configs.VllmConfig(
            model_config=configs.ModelConfig(str(MODELS / "small"), max_model_len=1280, skip_tokenizer_init=True),
            scheduler_config=configs.SchedulerConfig(1280, False, max_num_batched_tokens=512, max_num_seqs=2),
            kv_transfer_config=configs.KVTransferConfig(**transfer),
            device_config=configs.DeviceConfig("cpu"),
        )
        config.device_config.device_type, config.scheduler_config.async_scheduling = "cuda", True
        cache, parallel = config.cache_config, config.parallel_config
        cache.block_size = max(layer.spec.block_size for stage in stages for layer in stage.values())
        cache.mamba_block_size, cache.num_gpu_blocks_override = cache.block_size, blocks
        cache.enable_extensible_kv_cache, cache.kv_cache_layout = False, None
        parallel.tensor_parallel_size, parallel.pipeline_parallel_size = tp, len(stages)
        parallel.decode_context_parallel_size, parallel.prefill_context_parallel_size = dcp, pcp
        parallel.world_size = tp * pcp * len(stages)
        config.modelless_engine = self
        self.core = EngineCore(config, WorkersInProcess, False)

    def generate(self, prompts, tokens=3):
        """Returns how many tokens of each prompt came from a cache."""
        names = [f"request {len(self.cached) + n}" for n in range(len(prompts))]
        params = SamplingParams(max_tokens=tokens, ignore_eos=True, detokenize=False)
        for name, prompt in zip(names, prompts, strict=True):
            self.core.add_request(Request(name, prompt, params, None, block_hasher=self.core.request_block_hasher))
        while self.core.scheduler.has_requests() or self.core.batch_queue:
            self.core.step_fn()
        return [self.cached[name] for name in names]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.core.shutdown()
