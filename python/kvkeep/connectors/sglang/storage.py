"""SGLang's interface for storage backends.

- `exists` leases the pages that it finds until the `get`, or until the lease expires. Detaching the backend ends
  its leases and keeps its blocks.
- `set` stores each page completely or not at all. Pages that exist, or that another engine is storing, count as
  stored. Those that fail are reported as failed, and saved later if the host pool still has them.
"""

from __future__ import annotations

import functools
import logging
import os
import time
from typing import Any

import torch
from sglang.srt.mem_cache.hicache_storage import (
    HiCacheStorage,
    HiCacheStorageConfig,
    HiCacheStorageExtraInfo,
    PoolHitPolicy,
    PoolName,
    PoolTransfer,
    PoolTransferResult,
)
from sglang.srt.runtime_context import process_model_config

import kvkeep

from .. import guard
from ..binding import unknown_weights
from ..comparison import Comparison
from ..hints import ACTION, HintReader, in_envelope
from ..identity import Identity, Unknown
from ..late_saves import Failure, LateSaves, Offer
from ..leases import look_up
from ..store import Calls
from . import hits
from .backups import Page, rest_of_backup, runs_of
from .engine import Engine
from .identity import former_id_of, identity_of, resolved, typed_arguments, with_draft, with_draft_if_known
from .options import Options
from .pools import Pool, Unsupported, has_draft_layers, key_of
from .sharing import Sharing

log = logging.getLogger("sglang.kvkeep")

HINT_ACTION = ACTION


def _misses(of):
    """Logs exceptions, which must not reach the engine's threads, and returns a miss: `of(*arguments of the call)`."""

    def decorate(method):
        @functools.wraps(method)
        def call(self, *args, **kwargs):
            try:
                return method(self, *args, **kwargs)
            except Exception as e:
                self._calls.failed(method.__name__, e)
                return of(*args, **kwargs)

        return call

    return decorate


def _none_of(keys, *_args, **_kwargs) -> list[bool]:
    return [False] * len(keys)


def _none_of_all(transfers, *_args, **_kwargs) -> dict[str, list[bool]]:
    return {transfer.name: [False] * len(transfer.keys or ()) for transfer in transfers}


class KVKeepStorage(HiCacheStorage, metaclass=guard.Guarded):
    """The backend that SGLang creates as a `dynamic` backend (docs/engines/sglang.md)."""

    _way = guard.SGLANG
    rank_keyed_mha_drafts = True
    """Since 1.0: all ranks save the pages of a draft model whose ranks have different bytes."""

    def __init__(self, storage_config: HiCacheStorageConfig, kwargs: dict[str, Any] | None = None):
        """Raises an error if the configuration is wrong. If only the server is unreachable, lookups miss."""
        extra = storage_config.extra_config or {}
        self._options = Options.of(extra.get("kvkeep") or {})
        self._way.check(self._options.any_version)
        if not extra.get("interface_v1"):
            raise ValueError('kvkeep needs "interface_v1": 1 in --hicache-storage-backend-extra-config')
        if storage_config.dcp_size > 1:
            raise ValueError("kvkeep does not support decode context parallelism")
        self._config = storage_config
        if self._options.tolerance is not None:
            # Refuses a wrong value now. Later, the error would only be logged.
            Comparison(self._options.tolerance, log)
        self._engine = Engine.find(self._options.adapter_weights_ids, storage_config.dp_rank)
        self._sharing = self._engine.sharing if self._engine else Sharing(os.urandom(16).hex())
        self._started_ns = self._engine and self._engine.started_ns
        self._identity: Identity | None = None
        try:
            self._identity = identity_of(self._options, storage_config.model_name or "", self._started_ns)
        except Unknown as e:
            log.warning("%s", unknown_weights(e))
        if self._identity is not None and storage_config.tp_rank == 0:
            log.warning(
                "kvkeep: SGLang cannot run a probe, so it can load stale blocks after a change that leaves no trace in "
                "its files or arguments, such as an environment variable or weights that are patched while they are "
                "loaded. After such a change, run `kvkeep namespace drop-blocks NAME`"
            )
        if self._engine is None and typed_arguments() is not None:
            log.warning("kvkeep: SGLang's scheduler was not found, so new weights and adapters are not noticed")
        if self._sharing.has_foreign_pages and storage_config.tp_rank == 0:
            log.warning(
                "kvkeep: no pages are saved until you flush SGLang's cache (POST /flush_cache), because it can contain "
                "pages that the previous storage backend has loaded"
            )
        rank = f"sglang {storage_config.tp_rank}/{storage_config.tp_size}"
        self._client = kvkeep.Client(
            self._options.endpoint, name=rank, liveness_timeout=self._options.liveness_timeout_seconds
        )
        self._pools: dict[str, Pool] = {}
        self._calls = Calls(log, self._options.prefill_us_per_token, self._engine and self._engine.speed)
        self._hints = HintReader(log)
        self._late_saves = LateSaves(self._save_late, log)

    def consumes_kv_hints(self) -> bool:
        """Since 1.0: SGLang passes the hints of a request to lookups and loads."""
        return True

    # Host pools.

    @_misses(lambda *_: None)
    def register_mem_pool_host(self, mem_pool_host) -> None:
        super().register_mem_pool_host(mem_pool_host)
        if not self._is_logical():
            self._add(PoolName.KV, mem_pool_host)

    @_misses(lambda *_: None)
    def register_mem_host_pool_v2(self, host_pool, host_pool_name) -> None:
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        if host_pool_name != PoolName.KV:
            self._add(host_pool_name, host_pool)

    def _add(self, name: str, host_pool) -> None:
        if self._identity is None:
            return
        name = str(name)
        if old := self._pools.pop(name, None):
            old.close()
        options, is_draft = self._options, name.startswith(PoolName.DRAFT.value)
        try:
            if any(map(resolved, ("enable_kv_cache_sharding", "enable_dsa_cache_layer_split", "cp_kv_layout"))):
                raise Unsupported("each context-parallel rank has only a share of the KV cache")
            pool = Pool(
                self._client,
                self._options,
                self._config,
                name,
                host_pool,
                page_tokens=self.mem_pool_host.page_size,
                dtype=self._dtype(host_pool),
                identity=self._identity_of(host_pool, is_draft),
                former_id=functools.partial(former_id_of, options, self._config.model_name or "", is_draft),
                is_named=bool(options.weights_id and (options.draft_weights_id or not is_draft)),
                computed_in=_computed_in(),
            )
        except (Unsupported, kvkeep.Error) as e:
            log.warning("kvkeep: pages of pool %s are not stored: %s", name, e)
            return
        self._pools[name] = pool
        if self._engine is not None and pool is next(iter(self._pools.values())):
            self._engine.adapters.binding = pool.binding
        how = "directly" if pool.is_shared else 'through the socket ("allocator": "shm" saves a copy)'
        log.info("kvkeep: pool %s: pages of %d bytes, read and written %s", name, pool.page_bytes, how)

    def _is_logical(self) -> bool:
        """The model has no pages of its own. All its pages are in side pools."""
        return getattr(self.mem_pool_host, "kv_buffer", None) is None

    # First version of the interface.

    @_misses(lambda *_, **__: 0)
    def batch_exists(self, keys: list[str], extra_info: HiCacheStorageExtraInfo | None = None) -> int:
        if self._is_logical():
            return len(keys)
        return self._matched(PoolName.KV, [key_of(key) for key in keys], extra_info)

    @_misses(lambda *_, **__: False)
    def exists(self, key: str) -> bool:
        return self.batch_exists([key]) == 1

    @_misses(_none_of)
    def batch_get_v1(
        self, keys: list[str], host_indices, extra_info: HiCacheStorageExtraInfo | None = None
    ) -> list[bool]:
        if self._is_logical():
            return [True] * len(keys)
        return self._got(PoolName.KV, keys, host_indices, extra_info)

    @_misses(_none_of)
    def batch_set_v1(
        self, keys: list[str], host_indices, extra_info: HiCacheStorageExtraInfo | None = None
    ) -> list[bool]:
        if self._is_logical():
            return [True] * len(keys)
        return self._put(PoolName.KV, keys, host_indices, extra_info)

    # Second version of the interface, for models with several pools.

    @_misses(lambda *_, **__: PoolTransferResult.empty())
    def batch_exists_v2(
        self,
        keys: list[str],
        pool_transfers: list[PoolTransfer] | None = None,
        extra_info: HiCacheStorageExtraInfo | None = None,
    ) -> PoolTransferResult:
        pages = [key_of(key) for key in keys]
        kv_pages = len(pages) if self._is_logical() else self._matched(PoolName.KV, pages, extra_info)
        found: dict[str, int] = {PoolName.KV: kv_pages} if kv_pages else {}
        lengths = list(range(1, kv_pages + 1))
        for transfer in pool_transfers or ():
            if transfer.hit_policy == PoolHitPolicy.BLOCK_GROUPS:
                # Another representation of the same pages: it has its own result and does not limit the other pools.
                block, group = max(1, transfer.block_pages), max(1, transfer.group_pages)
                wanted = [key_of(key) for key in transfer.keys or ()] or hits.keys_of_groups(pages, block, group)
                covered = hits.leading_groups(self._there(transfer.name, wanted, extra_info), block, group)
                found |= {transfer.name: covered} if covered else {}
                continue
            if not lengths:
                continue
            if transfer.hit_policy == PoolHitPolicy.ALL_PAGES:
                reach = self._matched(transfer.name, pages[:kv_pages], extra_info)
                usable = set(range(1, reach + 1))
            elif transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES:
                there = self._there(transfer.name, pages[:kv_pages], extra_info)
                usable = set(hits.ends_of_windows(there, max(1, len(transfer.keys or ()))))
                reach = max(usable, default=0)
            else:
                raise ValueError(f"the hit policy {transfer.hit_policy} is unknown")
            found |= {transfer.name: reach} if reach else {}
            lengths = [n for n in lengths if n in usable]
        return PoolTransferResult(lengths[-1] if lengths else 0, found, lengths)

    @_misses(_none_of_all)
    def batch_get_v2(
        self, transfers: list[PoolTransfer], extra_info: HiCacheStorageExtraInfo | None = None
    ) -> dict[str, list[bool]]:
        return {t.name: self._one_of_v2(self._got, t, extra_info) for t in transfers}

    @_misses(_none_of_all)
    def batch_set_v2(
        self, transfers: list[PoolTransfer], extra_info: HiCacheStorageExtraInfo | None = None
    ) -> dict[str, list[bool]]:
        return {t.name: self._one_of_v2(self._put, t, extra_info) for t in transfers}

    def _one_of_v2(self, do, transfer: PoolTransfer, extra_info) -> list[bool]:
        keys = transfer.keys or []
        if not keys or transfer.host_indices is None:
            return [False] * len(keys)
        try:
            return do(transfer.name, keys, transfer.host_indices, extra_info)
        except Exception as e:
            # The other pools of the call are not affected.
            self._calls.failed(f"pool {transfer.name}", e)
            return [False] * len(keys)

    # Helpers of both versions.

    def _usable(self, name: str, keys: list, max_start_seconds: float) -> tuple[Pool, bytes] | None:
        """Returns the pool and the salt for a call that starts now. None: it is a miss."""
        pool = self._pools.get(str(name))
        if pool is None or not keys or pool.usable(max_start_seconds) is None:
            return None
        salt = self._salt()
        return None if salt is None else (pool, salt)

    def _salt(self) -> bytes | None:
        """None: the engine neither loads nor saves."""
        return None if any(each.has_mismatch for each in list(self._pools.values())) else self._sharing.salt

    def _matched(self, name: str, keys: list[bytes], extra_info) -> int:
        if not (usable := self._usable(name, keys, self._options.max_lookup_seconds)):
            return 0
        pool, salt = usable
        keys = [key + salt for key in keys]
        call = self._lookup_call(pool, extra_info)
        found = pool.namespace.lookup(keys, lease=self._options.lease_seconds, promote=True, call=call)
        pool.hold(found.lease, keys[: found.prefix_blocks])
        return found.prefix_blocks

    def _there(self, name: str, keys: list[bytes], extra_info) -> list[bool]:
        if not (usable := self._usable(name, keys, self._options.max_lookup_seconds)):
            return [False] * len(keys)
        pool, salt = usable
        keys = [key + salt for key in keys]
        call = self._lookup_call(pool, extra_info)
        there, lease = look_up(pool.namespace, keys, self._options.lease_seconds, call)
        pool.hold(lease, [key for key, is_there in zip(keys, there) if is_there])
        return there

    def _got(self, name: str, keys: list[str], host_indices, extra_info) -> list[bool]:
        if not (usable := self._usable(name, keys, self._options.max_lookup_seconds)):
            return [False] * len(keys)
        pool, salt = usable
        call = self._call(self._options.max_load_seconds, extra_info)
        # The server takes the tokens of a get from the part of rank 0, and from the others only the bytes.
        if pool.rank == 0 and not self._counts_tokens(pool):
            call = call.uncounted()
        got = pool.get([key_of(key) + salt for key in keys], host_indices, call)
        # The weights can have changed during the load.
        return got if self._sharing.salt == salt else [False] * len(keys)

    def _put(self, name: str, keys: list[str], host_indices, extra_info) -> list[bool]:
        if (pool := self._pools.get(str(name))) is None or not keys:
            return [False] * len(keys)
        namespace = pool.usable(self._options.max_save_seconds)
        if (salt := self._salt()) is None:
            return [False] * len(keys)
        if self._sharing.has_foreign_pages:
            if namespace is not None and self._counts_tokens(pool):
                tokens = len(keys) * self.mem_pool_host.page_size
                namespace.report_prompt(None, blocks=0, own=0, unvouched_tokens=tokens)
            return [False] * len(keys)
        before = (extra_info.prefix_keys if extra_info else None) or ()
        salted = [key_of(key) + salt for key in keys]
        first = Page(salted[0], key_of(before[-1]) + salt if before else None, len(before), salt)
        call = self._call(self._options.max_save_seconds, extra_info)
        stored, failure = pool.put(salted, host_indices, first.parent, first.position, self._durability(salt), call)
        if failure is not None:
            self._leave_holes(pool, keys, host_indices, first, failure)
        return stored

    def _leave_holes(self, pool: Pool, keys: list[str], host_indices, first: Page, failure: Failure) -> None:
        page_tokens, failed = self.mem_pool_host.page_size, list(failure.parts)
        if pool.name == PoolName.KV.value and (rest := rest_of_backup(keys, page_tokens)):
            failed += range(len(keys), len(keys) + len(rest[0]))
            keys, host_indices = [*keys, *rest[0]], torch.cat([host_indices, rest[1]])
        chain = [first.parent, *(key_of(key) + first.salt for key in keys)]
        places = list(pool.addresses_of(host_indices, len(keys)))
        tokens = page_tokens if self._counts_tokens(pool) else 0
        offers = (Offer(Page(chain[n + 1], chain[n], first.position + n, first.salt), *places[n], tokens) for n in failed)
        self._late_saves.add(pool, offers, failure)

    def _save_late(self, pool: Pool, pages: list[Page], copies: list[bytearray]) -> Failure | None:
        for run in runs_of(pages):
            first = pages[run.start]
            # After new weights or a clear, the pages from before are suspect.
            if first.salt != self._salt() or self._sharing.has_foreign_pages:
                continue
            keys, durability = [pages[n].key for n in run], self._durability(first.salt)
            call = self._call(self._options.max_save_seconds, None)
            failure = pool.put_copies(keys, copies[run.start : run.stop], first.parent, first.position, durability, call)
            if failure is not None:
                return failure._replace(parts=[*(run[n] for n in failure.parts), *range(run.stop, len(pages))])
        return None

    def _durability(self, salt: bytes) -> str:
        # No process can find salted pages after the end of this one.
        return "cached" if salt else self._options.durability

    def _counts_tokens(self, pool: Pool) -> bool:
        """Every pool of every rank asks for the same tokens, which must count once in the server's statistics."""
        config = self._config
        return config.tp_rank == config.pp_rank == config.attn_cp_rank == 0 and pool is next(iter(self._pools.values()), None)

    def _lookup_call(self, pool: Pool, extra_info: HiCacheStorageExtraInfo | None) -> kvkeep.Call:
        call = self._call(self._options.max_lookup_seconds, extra_info)
        return call if self._counts_tokens(pool) else call.uncounted()

    def _call(self, deadline: float, extra_info: HiCacheStorageExtraInfo | None) -> kvkeep.Call:
        envelope = (extra_info.extra_info or {}).get("kv_hints") if extra_info else None
        hints = self._hints.read(in_envelope(envelope))
        return self._calls.new(deadline, info=hints.info(), label=hints.session)

    # The rest.

    def clear(self) -> bool:
        """Makes all stored pages invisible to this engine, and its later pages to all others. The blocks in KVKeep stay, because other
        engines share them."""
        self._sharing.on_clear()
        for pool in self._pools.values():
            pool.give_up()
        return True

    def close(self) -> None:
        """Releases all leases and closes the connections. Later calls are misses."""
        pools, self._pools = self._pools, {}
        self._late_saves.close()
        for pool in pools.values():
            pool.close()

    def wait_ready(self, timeout: float) -> bool:
        """Waits for the server, for tools and tests: engines do not wait. Returns whether all pools are registered."""
        until = time.monotonic() + timeout
        return all([_reached(pool, until - time.monotonic()) for pool in self._pools.values()])

    def leases_held(self) -> int:
        """Number of lookups without a get so far."""
        return sum(len(pool.leases) for pool in self._pools.values())

    def describe(self) -> dict[str, Any]:
        """Returns the state of the namespace of each pool, with its `comparisons`, its `mismatches` and the `holes` that wait for a
        late save, and the engine's `resets`."""
        return {
            name: pool.describe() | {"holes": self._late_saves.waiting(pool), "resets": self._sharing.resets}
            for name, pool in self._pools.items()
        }

    # The old interface, which copies pages in another byte order. "interface_v1" disables it, so it finds and stores nothing.

    def get(self, key, target_location=None, target_sizes=None):
        return None

    def batch_get(self, keys, target_locations=None, target_sizes=None):
        return [None] * len(keys)

    def set(self, key, value=None, target_location=None, target_sizes=None) -> bool:
        return False

    def batch_set(self, keys, values=None, target_locations=None, target_sizes=None) -> bool:
        return False

    # Information from the running engine.

    def _identity_of(self, host_pool, is_draft: bool) -> Identity:
        """Returns the identity of a pool. A draft model has its own weights."""
        if not is_draft:
            is_mixed = has_draft_layers(host_pool)
            return with_draft_if_known(self._identity, self._options, self._started_ns) if is_mixed else self._identity
        try:
            return with_draft(self._identity, self._options, self._started_ns)
        except Unknown as e:
            raise Unsupported(f'the weights of the draft model are unknown ({e}): set "draft_weights_id"') from e

    def _dtype(self, host_pool) -> str:
        """Returns the type of the values. SGLang keeps all 8-bit floats as bytes, so their type is in its configuration."""
        types = [getattr(host_pool, name, None) for name in ("dtype", "temporal_dtype", "conv_dtype")]
        stored = "+".join(str(t).removeprefix("torch.") for t in types if t is not None)
        if "int8" not in stored:
            return stored
        if (typed := typed_arguments()) is None:
            raise Unsupported("its values are bytes, and there is no engine that says of which type")
        # With "auto", the type follows from the model's configuration, which is part of the identity.
        return next(
            (name for name in (typed.kv_cache_dtype, resolved("kv_cache_dtype")) if name not in (None, "auto")), stored
        )


def _computed_in() -> torch.dtype | None:
    """Returns the type in which the model computes. None: it is quantized, or unknown."""
    model = typed_arguments() and process_model_config()
    return model.dtype if model and model.quantization is None else None


def _reached(pool: Pool, seconds: float) -> bool:
    until = time.monotonic() + seconds
    try:
        return pool.binding.wait(max(seconds, 0.0)) is not None and pool.namespace.ready(
            max(until - time.monotonic(), 0.01)
        )
    except kvkeep.Error:
        return False
