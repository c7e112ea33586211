"""Watches vLLM for changes of weights and adapters, after which stored blocks no longer fit.

vLLM's interfaces tell neither of them about new weights or adapters, and give a tier no configuration. Both are created
by the constructor of vLLM's `EngineCore`, so they find it on the stack. This module is the only one that touches it,
except that `provenance` watches the other connectors.
"""

from __future__ import annotations

import functools
import inspect
import logging
import socket
import uuid
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch
from vllm import SamplingParams
from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.v1.core.sched.interface import SchedulerInterface
from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request

from ..comparison import sample_of
from ..identity import Identity, Unknown, digest_of
from ..speed import Speed
from .identity import identity_of
from .layout_request import request_layout
from .positions import PositionProbe, probe_positions
from .values import value_types_of
from .workers import Workers

log = logging.getLogger("vllm.kvkeep")

_NEW_WEIGHTS = ("reload_weights", "reset_weights", "update_weights", "finish_weight_update", "load_model")
"""The methods of a worker that replace weights. After any other call, a sample shows whether they have changed."""
_DECODE_TOKENS = 8
"""A request that decodes has at most about this many tokens in a step, with speculation."""


class BlockTable:
    """The block ids of a request in one group. vLLM's own list would be a copy of all of them."""

    def __init__(self, blocks: list[Any]):
        self._blocks = blocks

    def __len__(self) -> int:
        return len(self._blocks)

    def __getitem__(self, index: int) -> Any:
        return self._blocks[index].block_id


class Listener(Protocol):
    """Its methods are called on the scheduler's thread, between two steps."""

    def on_new_weights(self) -> None:
        """The engine may compute other values for the same tokens from now on."""

    def on_empty_cache(self) -> None:
        """vLLM's own prefix cache was emptied."""

    def on_adapter_loading(self, adapter: Any) -> None:
        """Called before and after the workers load this `LoRARequest`, unless they have its number."""

    def on_adapter_removed(self, number: int) -> None:
        """The workers have dropped the adapter with this `lora_int_id`."""


def _being_constructed() -> Iterator[object]:
    """Yields the objects whose constructors are on the stack, innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == "__init__":
            yield frame.f_locals.get("self")
        frame = frame.f_back


def layout_for(vllm_config: Any) -> str | None:
    """Returns the layout that a connector with this configuration requests from the engine that is starting."""
    core = next((each for each in _being_constructed() if isinstance(each, EngineCore)), None)
    # A MultiConnector gives each connector its own configuration, and fails if they request different layouts.
    if core is None or core.vllm_config.kv_transfer_config is not vllm_config.kv_transfer_config:
        return None
    return request_layout(vllm_config, core.model_executor.collective_rpc)


class Engine:
    """vLLM's `EngineCore`, in the process of the scheduler."""

    def __init__(self, core: EngineCore, scheduler: SchedulerInterface):
        self._core = core
        self._scheduler = scheduler
        self.config = core.vllm_config
        self._arriving: dict[str, Request] = {}
        """Newer releases show a request to the connector before the scheduler lists it."""
        self._own: list[Request] = []
        """Requests that are added as soon as the arriving one has been."""
        self._sample: list[bytes] | None = None
        self._has_stale_cache = False
        """vLLM's own cache can still contain blocks of the former weights."""

    @classmethod
    def find(cls) -> Engine | None:
        """Returns the engine whose constructor is running. None: the caller is not part of one."""
        scheduler = None
        for constructed in _being_constructed():
            if isinstance(constructed, SchedulerInterface):
                scheduler = constructed
            elif isinstance(constructed, EngineCore) and scheduler is not None:
                return cls(constructed, scheduler)
        return None

    def identity(self, weights_id: str | None) -> Identity:
        """Asks the workers. Raises Unknown."""
        found = self._core.model_executor.collective_rpc(_identity_of_worker, args=(weights_id,))
        for each in found:
            if isinstance(each, Unknown):
                raise each
        # The stages of a pipeline can have different attention backends.
        distinct = {each.configuration for each in found}
        return Identity(distinct.pop() if len(distinct) == 1 else digest_of(distinct), found[0].weights)

    def value_types(self) -> set[torch.dtype | None]:
        """Returns the types in the stored groups. Only workers know them, because layers can choose their own."""
        return set().union(*self._core.model_executor.collective_rpc(_value_types_of_worker))

    def probe_positions(self) -> PositionProbe:
        return probe_positions(self._core.model_executor.collective_rpc, self.config.model_config.max_model_len)

    def workers(self, options: dict[str, Any]) -> Workers:
        return Workers(self._core.model_executor.collective_rpc, options)

    def is_on_one_host(self) -> bool:
        return len(set(self._core.model_executor.collective_rpc(_host_of_worker))) == 1

    def has_equal_stages(self) -> bool:
        """Returns whether all workers have KV caches of the same size."""
        return len(set(self._core.model_executor.collective_rpc(_cache_bytes_of_worker))) == 1

    @property
    def scheduler(self) -> SchedulerInterface:
        return self._scheduler

    @property
    def kv_cache_config(self) -> Any:
        return self._scheduler.kv_cache_config

    @property
    def publishes_events(self) -> bool:
        return bool(self.config.kv_events_config and self.config.kv_events_config.enable_kv_cache_events)

    def event_publisher(self) -> Any:
        """None until the scheduler has created it. Thread safe."""
        return getattr(self._scheduler, "kv_event_publisher", None)

    def request(self, request_id: str) -> Request | None:
        return self._arriving.get(request_id) or self._scheduler.requests.get(request_id)

    def compute(self, request_id: str, token_ids: list[int]) -> None:
        """Adds a request that belongs to no client, and that no cache can serve. The front end ignores its result.

        Call this while another request arrives. It is added after that one, because vLLM can hold a lock until then.
        """
        params = SamplingParams(max_tokens=1, temperature=0.0, detokenize=False, skip_reading_prefix_cache=True)
        hasher = self._core.request_block_hasher
        # With priority scheduling, the lowest number goes first.
        request = Request(
            request_id, token_ids, params, None, cache_salt=uuid.uuid4().hex, priority=-(2**31), block_hasher=hasher
        )
        self._own.append(request)

    def watch(self, listener: Listener) -> None:
        """Reports the calls with which a program can change the computation of a running engine."""
        self._sample = self._sample_weights()

        def add_request(call: Callable[..., Any], request: Request, *args: Any, **kwargs: Any) -> Any:
            self._arriving[request.request_id] = request
            try:
                result = call(request, *args, **kwargs)
            finally:
                del self._arriving[request.request_id]
            while self._own:
                self._scheduler.add_request(self._own.pop())
            return result

        def call_workers(call: Callable[..., Any], method: object, *args: Any, **kwargs: Any) -> Any:
            try:
                return call(method, *args, **kwargs)
            finally:
                self._check_weights(listener, is_certain=method in _NEW_WEIGHTS)

        def empty_cache(call: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
            # A program in the same process can reach the model without a call.
            self._check_weights(listener)
            if is_empty := call(*args, **kwargs):
                if self._has_stale_cache:
                    # Blocks that were saved in the meantime can continue a stale prefix.
                    self._sample = self._sample_weights()
                    self._has_stale_cache = False
                    listener.on_new_weights()
                listener.on_empty_cache()
            return is_empty

        def wake_up(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            result = call(*args, **kwargs)
            self._check_weights(listener)
            return result

        def add_adapter(call: Callable[..., bool], lora_request: Any, *args: Any, **kwargs: Any) -> bool:
            listener.on_adapter_loading(lora_request)
            is_loaded = call(lora_request, *args, **kwargs)
            # An adapter from a hub has files only now.
            listener.on_adapter_loading(lora_request)
            return is_loaded

        def remove_adapter(call: Callable[..., bool], lora_id: int, *args: Any, **kwargs: Any) -> bool:
            is_removed = call(lora_id, *args, **kwargs)
            listener.on_adapter_removed(lora_id)
            return is_removed

        wrap(self._scheduler, "add_request", add_request)
        wrap(self._core, "collective_rpc", call_workers)
        wrap(self._core, "reset_prefix_cache", empty_cache)
        wrap(self._core, "wake_up", wake_up)
        wrap(self._core, "add_lora", add_adapter)
        wrap(self._core, "remove_lora", remove_adapter)

    def time_steps(self, speed: Speed) -> None:
        """Times each step from its schedule to its result."""
        # By the id of the step. An attribute would be sent to the workers.
        numbers: dict[int, int | None] = {}

        def schedule(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            step = call(*args, **kwargs)
            numbers[id(step)] = speed.begin(step.total_num_scheduled_tokens, self._position_in(step))
            return step

        def update(call: Callable[..., Any], scheduler_output: Any, *args: Any, **kwargs: Any) -> Any:
            speed.end(numbers.pop(id(scheduler_output), None))
            return call(scheduler_output, *args, **kwargs)

        wrap(self._scheduler, "schedule", schedule)
        wrap(self._scheduler, "update_from_output", update)

    def before_first_step(self, begin: Callable[[Any], None]) -> None:
        """`begin` gets the scheduler's connector, which is still being constructed when the engine is found."""
        waiting = [begin]

        def schedule(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            if waiting:
                waiting.pop()(self._scheduler.connector)
            return call(*args, **kwargs)

        wrap(self._scheduler, "schedule", schedule)

    def _position_in(self, step: Any) -> int | None:
        """Returns the middle of the longest piece of a prompt in a step that was just scheduled. None: it mostly decodes."""
        tokens = step.num_scheduled_tokens
        if step.total_num_scheduled_tokens <= _DECODE_TOKENS * len(tokens):
            return None
        longest = max(tokens, key=tokens.get)
        return max(0, int(self._scheduler.requests[longest].num_computed_tokens - tokens[longest] // 2))

    def has_only(self, transfer_config: Any) -> bool:
        """Returns whether the connector with this configuration is the engine's only one."""
        return self.config.kv_transfer_config is transfer_config

    def before_reset(self, release: Callable[[bool], bool]) -> None:
        """vLLM refuses to empty its cache while anyone holds a block. `release` is told whether requests are preempted,
        and returns whether all further loads follow the running steps."""
        scheduler = self._scheduler

        def reset(call: Callable[..., Any], reset_running_requests: bool = False, *args: Any, **kwargs: Any) -> Any:
            processed = scheduler.processed_step_seq
            try:
                if release(reset_running_requests):
                    # Only for the sake of loads does vLLM hold the blocks of running steps.
                    scheduler.processed_step_seq = scheduler.sched_step_seq
                    scheduler._drain_deferred_frees()
                return call(reset_running_requests, *args, **kwargs)
            finally:
                scheduler.processed_step_seq = processed

        wrap(scheduler, "reset_prefix_cache", reset)

    def take_blocks(self, request: Request) -> None:
        """Lets a request that has only loaded begin again, as after a failed load."""
        self._scheduler.kv_cache_manager.free(request)
        request.num_computed_tokens = 0

    def keep_windows(self, aligned_to: int, hash_tokens: int, overhang: int) -> None:
        """Lets an answer keep the windows of its last whole block, where it may turn out to end.
        `overhang`: tokens by which a stored window begins before vLLM's."""

        def free_behind(call: Callable[..., Any], request_id: str, tokens: int, *args: Any, **kwargs: Any) -> Any:
            # While a request decodes, it has the room that vLLM reserves for a piece of its prompt.
            if (request := self._scheduler.requests.get(request_id)) is not None and tokens >= request.num_tokens - 1:
                tokens = min(tokens, len(request.block_hashes) * hash_tokens)
                tokens = max(0, tokens - tokens % aligned_to - overhang)
            return call(request_id, tokens, *args, **kwargs)

        wrap(self._scheduler.kv_cache_manager.coordinator, "remove_skipped_blocks", free_behind)

    def block_tables(self, request_id: str) -> list[BlockTable]:
        return [BlockTable(blocks) for blocks in self._scheduler.kv_cache_manager.get_blocks(request_id).blocks]

    def block_tokens(self) -> dict[int, int]:
        """Returns the size of the blocks of each group in the prefix cache, by its number."""
        managers = self._scheduler.kv_cache_manager.coordinator.single_type_managers
        return {group: managers[group].block_size for group in self.kv_cache_config.prefix_cacheable_group_ids}

    @property
    def frees_after_steps(self) -> bool:
        """Whether the blocks of a request are reused only after its last step has run."""
        return bool(getattr(self._scheduler, "defer_block_free", False))

    def _check_weights(self, listener: Listener, is_certain: bool = False) -> None:
        # An update can consist of hundreds of calls, and the first one has ended the sharing.
        if is_certain or (not self._has_stale_cache and self._sample_weights() not in (None, self._sample)):
            self._has_stale_cache = True
            listener.on_new_weights()

    def _sample_weights(self) -> list[bytes] | None:
        """None: the weights cannot be read at the moment."""
        executor = self._core.model_executor
        if executor.is_sleeping:
            return None
        try:
            return list(executor.collective_rpc(_sample_of_worker))
        except Exception:
            log.exception("kvkeep: the weights could not be sampled")
            return None


def wrap(owner: object, name: str, around: Callable[..., Any]) -> None:
    method = getattr(owner, name)
    # vLLM decodes the arguments of a remote call by the signature of the method, which `wraps` preserves.
    setattr(owner, name, functools.wraps(method)(functools.partial(around, method)))


def _identity_of_worker(worker: Any, weights_id: str | None) -> Identity | Unknown:
    try:
        return identity_of(worker.vllm_config, weights_id)
    except Unknown as e:
        # An exception would be logged as a failure of the worker.
        return Unknown(str(e))


def _value_types_of_worker(worker: Any) -> set[torch.dtype | None]:
    config = get_kv_transfer_group()._kv_cache_config
    types = value_types_of(worker.vllm_config)
    groups = (config.kv_cache_groups[number] for number in config.prefix_cacheable_group_ids)
    return {types.get(layer) for group in groups for layer in group.layer_names}


def _cache_bytes_of_worker(worker: Any) -> int:
    return max((int(placed.size) for placed in get_kv_transfer_group()._kv_cache_config.kv_cache_tensors), default=0)


def _host_of_worker(worker: Any) -> str:
    return socket.gethostname()


def _sample_of_worker(worker: Any) -> bytes:
    moves_experts = worker.vllm_config.parallel_config.enable_eplb
    parameters = worker.get_model().named_parameters()
    return sample_of(value for name, value in parameters if not (moves_experts and "experts" in name))
