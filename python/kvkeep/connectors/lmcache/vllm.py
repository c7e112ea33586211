"""LMCache's multi-process connector for vLLM, extended to tell LMCache's server what the engine computes (see `tags`).

    --kv-transfer-config '{"kv_connector": "KVKeepLMCacheConnector", "kv_role": "kv_both",
        "kv_connector_module_path": "kvkeep.connectors.lmcache.vllm"}'

It does not talk to KVKeep itself, and takes all options of LMCache's connector.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import logging
import os
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import torch

from .. import guard
from ..binding import unknown_weights
from ..comparison import probe_ids
from ..identity import Identity, Unknown, digest_of
from ..option_values import names, switch
from ..speed import Speed
from .tags import PRIVATE, PROBE, SPEED_SETTING, Contents, ModelTag, SaltTag
from .unshared import UnsharedBlocks

_import_error = None
try:
    from lmcache.integration.vllm.lmcache_mp_connector import LMCacheMPConnector
    from lmcache.v1.multiprocess.custom_types import IPCCacheServerKey
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
    from vllm.distributed.parallel_state import get_pp_group
    from vllm.v1.kv_cache_interface import FullAttentionSpec

    from ..vllm.adapters import Adapters
    from ..vllm.engine import Engine
    from ..vllm.identity import identity_of
    from ..vllm.provenance import EVERYTHING, Provenance
    from ..vllm.settings import adapter_settings_of
    from ..vllm.sharing import Share, Sharing
except Exception as e:  # noqa: BLE001
    # The end of this module replaces the class.
    _import_error = e
    LMCacheMPConnector = object

log = logging.getLogger("vllm.kvkeep")

_MAX_WAIT = 1.0
"""Seconds for which a request waits for the digest of the weights or of its adapter."""
_MAX_PROBE_WAIT = 30.0
_EXTRA_TOKENS = 2
"""A draft model computes its KV cache of a token from the following one, which must not be a generated one."""
_ANY_WEIGHTS = "any"
"""A weights id for asking only about the configuration."""


@dataclass(frozen=True)
class Options:
    """The options in `"kvkeep"` in `kv_connector_extra_config` (docs/engines/lmcache.md)."""

    weights_id: str | None = None
    adapter_weights_ids: Mapping[str, str] = field(default_factory=dict)
    any_version: bool = False
    trusted_connectors: Sequence[str] | str = ()

    @classmethod
    def of(cls, given: Mapping[str, Any]) -> Options:
        known = [each.name for each in dataclasses.fields(cls)]
        if unknown := sorted(set(given) - set(known)):
            raise ValueError(f"kvkeep has no option {', '.join(unknown)}; the options are {', '.join(known)}")
        return cls(**given)


class _Weights:
    """The digest of the engine's weights, which is computed in the background."""

    def __init__(self, find: Callable[[], Identity]):
        self.digest: str | None = None
        self._thread: threading.Thread | None = None
        try:
            identity = find()
        except Unknown as e:
            log.warning("%s", unknown_weights(e))
            return
        self._thread = threading.Thread(target=self._run, args=(identity,), name="kvkeep-weights", daemon=True)
        self._thread.start()

    def wait(self) -> str | None:
        """Returns the digest. Only the first call waits for it, which is enough for one that is remembered."""
        if self._thread is not None:
            self._thread.join(_MAX_WAIT)
            self._thread = None
        return self.digest

    def _run(self, identity: Identity) -> None:
        try:
            self.digest = identity.weights_digest()
        except Unknown as e:
            log.warning("%s", unknown_weights(e))


class _Probe:
    """Lets vLLM compute one chunk of a fixed prompt before the first lookup. The adapter compares it and acts on the
    verdict, so to `Sharing`, for which this stands in for `vllm.probe.Probe`, it has always passed."""

    has_passed = True

    def __init__(self, engine: Engine | None, weights: _Weights, chunk_tokens: int):
        """`engine`: None if there is to be no probe."""
        self._engine = engine
        self._weights = weights
        self.block_tokens = chunk_tokens
        self._request_id = f"kvkeep-probe-{uuid.uuid4().hex}"
        self._is_due = True
        self._until = 0.0
        self.is_cancelled = False

    def is_request(self, request_id: str) -> bool:
        return request_id == self._request_id

    def start(self) -> None:
        if self._is_due and self._engine is not None and self._weights.wait() is not None:
            self._is_due = False
            self._until = time.monotonic() + _MAX_PROBE_WAIT
            vocabulary = self._engine.config.model_config.get_vocab_size()
            self._engine.compute(self._request_id, probe_ids(self.block_tokens + _EXTRA_TOKENS, vocabulary))

    def is_worth_waiting(self) -> bool:
        """vLLM keeps a request until LMCache has its chunks."""
        return time.monotonic() < self._until and bool(self._engine and self._engine.request(self._request_id))

    def cancel(self) -> None:
        """Abandons the probe, because its chunk could come from other weights than the identity's."""
        self._is_due = False
        self._until = 0.0
        self.is_cancelled = True


class _NodeClient:
    """The scheduler's client of one of several servers. It names the model as the workers of that node do."""

    def __init__(self, client: Any, model_name: str):
        self._client = client
        self._model_name = model_name

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._client, name)
        return functools.partial(self._call, found) if callable(found) else found

    def _call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return method(*map(self._renamed, args), **kwargs)

    def _renamed(self, value: Any) -> Any:
        return (
            dataclasses.replace(value, model_name=self._model_name) if isinstance(value, IPCCacheServerKey) else value
        )


@dataclass(slots=True)
class _Request:
    request: Any
    share: Share
    user_salt: str
    prompt_tokens: int
    salt: str | None = None
    """The salt for LMCache. None: the request has neither been looked up nor stored."""
    is_shared: bool = False
    """Other engines can find its chunks."""
    fills_hole: bool = False
    """It continues blocks that were not shared."""


class KVKeepLMCacheConnector(LMCacheMPConnector, metaclass=guard.Guarded):
    """vLLM creates one in its scheduler and one in each worker."""

    _way = guard.LMCACHE_CONNECTOR

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any = None):
        options = Options.of(vllm_config.kv_transfer_config.get_from_extra_config("kvkeep", None) or {})
        # The adapter may run in another environment, so it cannot check this one.
        self._way.check(switch("any_version", options.any_version))
        super().__init__(vllm_config, role, kv_cache_config)
        contents = _contents_of(vllm_config, kv_cache_config)
        if role == KVConnectorRole.WORKER:
            adapter = self.worker_adapter
            tag = ModelTag(adapter.model_name, _configuration_of_workers(vllm_config), contents)
            strategy = adapter.parallel_strategy
            node = strategy.vllm_worker_id * strategy.n_servers // strategy.vllm_world_size
            adapter.model_name = str(_at_node(tag, node, strategy))
            return
        engine = Engine.find()
        adapter = self.scheduler_adapter
        if engine is None:
            raise RuntimeError("KVKeepLMCacheConnector did not find vLLM's engine: use LMCacheMPConnector instead")
        tag = ModelTag(adapter.model_name, engine.identity(_ANY_WEIGHTS).configuration, contents)
        adapter.model_name = str(tag)
        if adapter.parallel_strategy.n_servers > 1:
            for node, (url, client) in enumerate(list(adapter.req_clients.items())):
                adapter.req_clients[url] = _NodeClient(client, str(_at_node(tag, node, adapter.parallel_strategy)))
        self._chunk_tokens: int = adapter.lmcache_tokens_per_chunk
        self._weights = _Weights(lambda: engine.identity(options.weights_id))
        self._private = os.urandom(8)
        model = vllm_config.model_config
        can_probe = contents is not Contents.OPAQUE and self._can_store and not self.lazy_offload
        can_probe &= model.runner_type == "generate" and model.max_model_len > self._chunk_tokens + _EXTRA_TOKENS
        self._probe = _Probe(engine if can_probe else None, self._weights, self._chunk_tokens)
        named = options.adapter_weights_ids
        option = "adapter_weights_ids"
        adapters = Adapters(None, adapter_settings_of(vllm_config), named, option, lambda *_: None)
        self._sharing = Sharing(adapters, cast(Any, self._probe), _MAX_WAIT, lambda _: None, self._stop_stores)
        self._requests: dict[str, _Request] = {}
        self._unshared = UnsharedBlocks()
        engine.watch(self._sharing)
        self._provenance = Provenance(engine, names("trusted_connectors", options.trusted_connectors))
        self._provenance.watch(lambda connector: connector is self)
        self._speed = Speed()
        engine.time_steps(self._speed)

    def on_new_request(self, request: Any) -> None:
        # LMCache's keys consist of token ids, which embeddings do not have.
        share = self._sharing.admit(request) if request.prompt_embeds is None else Share(None)
        state = self._requests[request.request_id] = _Request(
            request, share, request.cache_salt or "", request.num_prompt_tokens
        )
        if self._probe.is_request(request.request_id):
            state.salt = str(SaltTag(self._weights.digest or PRIVATE, os.urandom(8), PROBE))
        elif not self._sharing.must_wait(state.share) and self._may_share(state):
            super().on_new_request(request)

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        state = self._requests[request.request_id]
        if self._sharing.must_wait(state.share):
            return None, False
        if self._may_share(state):
            found: tuple[int | None, bool] = super().get_num_new_matched_tokens(request, num_computed_tokens)
            return found
        self._unshared.add(request.block_hashes)
        tracker = self._get_or_create_request_tracker(request)
        if not self._probe.is_request(request.request_id) or self._probe.is_cancelled:
            tracker.max_offload_tokens = 0
        return 0, False

    def build_connector_meta(self, scheduler_output: Any) -> Any:
        for request_id in scheduler_output.num_scheduled_tokens:
            state = self._requests[request_id]
            tracker = self.request_trackers[request_id]
            if (state.share.adapter is not None or state.share.features) and tracker.max_offload_tokens != 0:
                stores_answer = getattr(self, "_save_decode_cache", True)
                end = len(tracker.all_token_ids) if stores_answer else state.prompt_tokens
                if tracker.num_stored_tokens + self._chunk_tokens <= end and not self._may_share(state):
                    tracker.max_offload_tokens = 0
            if (vouched := self._provenance.vouched_tokens(state.request)) < EVERYTHING:
                # The limit stays, even if the step confirms a synchronous load.
                limit = tracker.max_offload_tokens
                tracker.max_offload_tokens = vouched if limit is None else min(limit, vouched)
        return super().build_connector_meta(scheduler_output)

    def request_finished(self, request: Any, block_ids: list[int]) -> Any:
        if state := self._requests.pop(request.request_id, None):
            self._sharing.finish(state.share)
            tracker = self.request_trackers.get(request.request_id)
            if not state.is_shared:
                self._unshared.add(request.block_hashes)
            elif state.fills_hole and tracker and tracker.num_stored_tokens + self._chunk_tokens > state.prompt_tokens:
                self._unshared.remove(request.block_hashes)
        return super().request_finished(request, block_ids)

    def reset_cache(self) -> Any:
        if self.role == KVConnectorRole.SCHEDULER:
            self._sharing.on_new_weights()
        return super().reset_cache()

    def shutdown(self) -> None:
        if hasattr(self, "_sharing"):
            self._sharing.close()
        super().shutdown()

    def _get_or_create_request_tracker(self, request: Any) -> Any:
        state = self._requests[request.request_id]
        if not state.share.media.is_known:
            # LMCache reads the ids only once, so digests that come later cannot reach its keys.
            state.share.salt = None
        tracker = super()._get_or_create_request_tracker(_with_digests(request, state.share.media.digests()))
        # Without a salt, the request neither loads nor stores, but LMCache still checks the text.
        tracker.cache_salt = state.salt or ""
        if state.fills_hole:
            tracker.need_full_lookup = True
        tracker.request_configs = {**(tracker.request_configs or {}), SPEED_SETTING: self._speed.for_call()}
        return tracker

    def _may_share(self, state: _Request) -> bool:
        """Returns whether a lookup or a store may start now. The first such answer fixes the request's salt."""
        suffix = self._sharing.suffix(state.share)
        if suffix is not None and state.salt is None:
            weights = self._weights.wait()
            if weights is None:
                # The engine can still use L1 for itself.
                suffix = bytes.fromhex(digest_of([self._private, suffix]))
                self._unshared.add(state.request.block_hashes)
            state.is_shared = weights is not None
            state.fills_hole = state.is_shared and self._unshared.has_any(state.request.block_hashes)
            state.salt = str(SaltTag.of(weights or PRIVATE, suffix, state.user_salt))
        return suffix is not None

    def _stop_stores(self) -> None:
        for tracker in self.request_trackers.values():
            tracker.max_offload_tokens = 0


def _with_digests(request: Any, digests: Mapping[int, bytes]) -> Any:
    """Returns the request as LMCache should see it, which derives its keys from the ids of images."""
    if not digests:
        return request
    shown = copy.copy(request)
    shown.mm_features = list(request.mm_features)
    for number, digest in digests.items():
        feature = request.mm_features[number]
        shown.mm_features[number] = dataclasses.replace(feature, identifier=digest_of([feature.identifier, digest]))
    return shown


def _configuration_of_workers(vllm_config: Any) -> str:
    """Returns the same digest as `Engine.identity`, which does not exist yet when the workers name their model."""
    found = [identity_of(vllm_config, _ANY_WEIGHTS).configuration] * vllm_config.parallel_config.pipeline_parallel_size
    if len(found) > 1:
        torch.distributed.all_gather_object(found, found[0], get_pp_group().cpu_group)
    return found[0] if len(set(found)) == 1 else digest_of(set(found))


def _contents_of(vllm_config: Any, kv_cache_config: Any) -> Contents:
    model = vllm_config.model_config
    groups = kv_cache_config.kv_cache_groups
    is_plain = len(groups) == 1 and isinstance(groups[0].kv_cache_spec, FullAttentionSpec)
    if not is_plain or model.is_hybrid or vllm_config.cache_config.cache_dtype not in ("auto", "float16", "bfloat16"):
        return Contents.OPAQUE
    is_exact = model.quantization is None and vllm_config.cache_config.cache_dtype == "auto"
    return Contents.EXACT if is_exact else Contents.QUANTIZED


def _at_node(tag: ModelTag, node: int, strategy: Any) -> ModelTag:
    """All nodes have the same bytes of an MLA model."""
    return (
        tag if strategy.n_servers == 1 or strategy.mla_only else tag._replace(node=f"{node + 1}of{strategy.n_servers}")
    )


if _import_error is not None:
    KVKeepLMCacheConnector = guard.LMCACHE_CONNECTOR.substitute(_import_error)  # type: ignore[misc]

# A MultiConnector finds its connectors' classes by name, and would end the engine with the first statistics.
with contextlib.suppress(ValueError, ImportError, AttributeError, TypeError):
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    KVConnectorFactory.register_connector("KVKeepLMCacheConnector", __name__, "KVKeepLMCacheConnector")
