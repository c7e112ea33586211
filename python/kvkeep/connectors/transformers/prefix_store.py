"""Saves `Cache` objects of transformers under the tokens from which they were computed, and restores the longest prefix of a prompt.

    store = PrefixStore(model, "local:/var/lib/kvkeep?dram=4GiB&nvme=50GiB")
    cache, tokens = store.restore(ids)                       # 0 tokens: nothing was found, the cache is empty
    out = model(ids[:, tokens:], past_key_values=cache)      # computes the rest
    store.save(ids, cache)                                   # stores the blocks that the server does not have yet

One sequence at a time, without padding. If the server is unreachable, nothing is found. docs/engines/transformers.md has the details.

A key is the SHA-256 of the previous key and the block's token ids (32-bit, little-endian). The first block uses a
digest of the salt as its previous key, combined with the digest of the new identity if the model has changed since
the first use. The digest of all media follows the token ids of the block with the first placeholder.

A block is one part (group 0, rank 0), ordered by layer, keys and values, head, token and width. The layout consists
of layers, heads, width, type and block size, and the default namespace is `transformers/MODEL/LAYOUT`.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import logging
import os
import threading
import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

import kvkeep

from ... import _deprecated
from .. import gpu, guard
from ..comparison import Sketch, tolerance_of
from ..conversations import SessionNotSaved, session_durability
from ..finite import NotFiniteWarning, Run, value_layout
from ..idle_sessions import stored_blocks
from ..option_values import microseconds, seconds
from ..puts import put_all
from ..store import Calls
from .inputs import Prompt, Unsupported
from .sessions import Conversation

_import_error = None
try:
    from transformers import Cache, DynamicCache, PreTrainedConfig, PreTrainedModel
    from transformers.cache_utils import DynamicLayer

    from .contents import Contents
    from .forward import wrap_calls
    from .generate import wrap_generate
    from .probe import Probe, sketch_of
    from .sharing import Admission, Sharing, Target
    from .watcher import Watcher, mark
except Exception as e:
    # The end of this module replaces the class.
    _import_error = e

log = logging.getLogger("kvkeep.transformers")

STAGING_BYTES = 64 << 20
"""Shared memory for transfers. At least one block."""
GPU_STAGING_BYTES = 256 << 20
"""Memory of a GPU during transfers. At least one block."""
_SAMPLE = 1024
"""Elements that are read at the start, in the middle and at the end of a tensor."""
_LENGTH_DEPENDENT = ("dynamic", "longrope")
"""Kinds of rope whose keys depend on the length of the prompt."""
_STORES: weakref.WeakSet[PrefixStore] = weakref.WeakSet()


class PrefixStore(metaclass=guard.Guarded):
    """The caches of one model in KVKeep. Thread safe, but only one call runs at a time. A forked child can use it."""

    _way = guard.TRANSFORMERS

    @_deprecated.accepts_options
    def __init__(
        self,
        model: PreTrainedModel | PreTrainedConfig,
        endpoint: str | None = None,
        *,
        namespace: str | None = None,
        weights_id: str | None = None,
        dtype: torch.dtype | None = None,
        block_tokens: int = 64,
        salt: str = "",
        update_weights: bool = False,
        lease_seconds: float | str = 30.0,
        deadline: float | str = 10.0,
        liveness_timeout: float | str = 0.3,
        durability: str = "cached",
        any_version: bool = False,
        tolerance: float | None = None,
        prefill_us_per_token: int | str = 0,
        durable_sessions: bool = False,
        persistent_sessions: bool = False,
        direct_copies: bool = True,
    ):
        """Times are seconds, or texts such as "500ms". `endpoint` None: `KVKEEP_ENDPOINT`, else a server on this host. `weights_id`: digest of the weights. None: computed
        at first use from the parameters in memory, and again when they change. `dtype` None: the model's. `salt`: caches that
        were saved with another salt are not found. `liveness_timeout`: time without a sign of life after which the server counts as
        unreachable. `tolerance`: by how much the KV cache may differ from the stored one. None: by the rounding of its type.
        `prefill_us_per_token`: the time to compute a token, for `kvkeep status`, until the store has measured it.
        `durable_sessions`: sessions and their blocks are durable. Unlike with `durability`, other blocks can be evicted.
        `persistent_sessions`: the blocks of sessions survive a power cut, but can be evicted.
        `direct_copies`: a GPU copies straight from and to the server's memory, which it pins.

        Raises Unsupported if the cache of the model does not have keys and values of every token, and ValueError for a configuration without
        `weights_id` and `dtype`.
        """
        self._way.check(any_version)
        lease_seconds, deadline = seconds("lease_seconds", lease_seconds), seconds("deadline", deadline)
        liveness_timeout = seconds("liveness_timeout", liveness_timeout)
        prefill_us_per_token = microseconds("prefill_us_per_token", prefill_us_per_token)
        self._config = model if isinstance(model, PreTrainedConfig) else model.config
        if isinstance(model, PreTrainedConfig):
            if weights_id is None or dtype is None:
                raise ValueError("a configuration has no weights: also pass weights_id and dtype, or pass the model")
        else:
            weights_id, dtype = weights_id or None, dtype or model.dtype
        self._dtype, self._block_tokens, self._durability = dtype, block_tokens, durability
        self._session_durability = session_durability(durability, durable_sessions, persistent_sessions)
        self._layers, self._heads, self._dim = _shape(self._config)
        self._block_bytes = self._layers * 2 * self._heads * block_tokens * self._dim * dtype.itemsize
        self._values = value_layout([Run(0, self._block_bytes, dtype)])
        self._not_finite = NotFiniteWarning(log)
        self._seed = hashlib.sha256(b"kvkeep-transformers" + salt.encode()).digest()
        self._lease_seconds, self._deadline, self._direct_copies = lease_seconds, deadline, direct_copies
        name = (self._config.name_or_path or self._config.model_type).strip("/")[-120:]
        fmt = kvkeep.KvLayout(
            name,
            [kvkeep.Group(block_tokens, self._block_bytes)],
            dtype=str(dtype).removeprefix("torch."),
            memory_layout=f"transformers-LKHTD-{self._layers}x2x{self._heads}xTx{self._dim}",
            hash_algorithm="sha256-u32le",
            tokens_per_block=block_tokens,
        )
        client = kvkeep.Client(endpoint, name="transformers", deadline=deadline, liveness_timeout=liveness_timeout)
        full = namespace or f"transformers/{name}/{fmt.fingerprint[:12]}"
        if tolerance is None:
            is_quantized = getattr(self._config, "quantization_config", None) is not None
            tolerance = tolerance_of(dtype, getattr(model, "dtype", None) or dtype, quantized=is_quantized)
        self._probe = Probe(tolerance, deadline)
        self._target = Target(client, full, fmt, dtype, weights_id, update_weights, deadline, liveness_timeout)
        self._sharing: Sharing | None = Sharing(
            Watcher.of(model), self._target, self._probe, lambda: of_parameters(model)
        )
        # This checks the name, without connecting. After `close`, it stands for the namespace and raises its errors.
        self._closed = client.namespace(full, fmt, weights_id or "closed")
        self._closed.close()
        self._staging: _Staging | None = None
        self._lock = threading.Lock()
        self._calls = Calls(log, prefill_us_per_token, self._sharing.watcher.speed)
        _STORES.add(self)
        wrap_calls()
        wrap_generate()

    @property
    def namespace(self) -> kvkeep.Namespace:
        """The first use identifies the model. Until the server has answered, this is a stand-in with the same methods."""
        with self._lock:
            return self._closed if self._sharing is None else self._sharing.namespace()

    @property
    def mismatches(self) -> int:
        """Comparisons in which the model computed another KV cache than the stored one. After the first, nothing is loaded or saved."""
        return self._probe.comparison.mismatches

    def restore(
        self,
        token_ids: Sequence[int] | torch.Tensor,
        *,
        device: torch.device | str = "cpu",
        session: str = "",
        inputs: Mapping[str, Any] | None = None,
    ) -> tuple[Cache, int]:
        """Returns a new cache with the longest saved prefix, and its number of tokens. The prefix consists of whole blocks, and at least one
        token of the prompt remains to be computed. `session`: identifies the conversation, for the eviction policy and the archive. `inputs`: what the
        processor returned for a prompt with images, video or audio. The prefix contains all of them or none: see `remaining_inputs`."""
        ids, sharing = _ids(token_ids), self._open()
        cache = DynamicCache(config=self._config)
        prompt, watcher = sharing.watcher.inputs.of_prompt(ids, inputs), sharing.watcher

        def resumable(blocks: int) -> int:
            return watcher.inputs.resumable(prompt, blocks * self._block_tokens, self._block_tokens)

        with self._lock:
            if prompt.why:
                sharing.say_once(prompt.why)
            blocks = resumable(min(len(ids) - 1, prompt.shared) // self._block_tokens) // self._block_tokens
            if blocks <= 0 or (admission := sharing.admit()) is None:
                mark(cache, watcher.origin_now(watcher.look(thoroughly=False)))
                Contents.track(cache, self._config.model_type, ids)
                return cache, 0
            namespace, keys = admission.namespace, self._keys(ids, blocks, admission.suffix, prompt)
            found = namespace.lookup(keys, lease=self._lease_seconds, promote=True, call=self._call(session))
            if session and found.prefix_blocks < blocks and stored_blocks(namespace, session) > found.prefix_blocks:
                if found.lease_id is not None:
                    namespace.release(found.lease_id)
                call = self._call(session).uncounted()
                found = namespace.lookup(keys, lease=self._lease_seconds, promote=True, call=call)
            usable = resumable(found.prefix_blocks) if self._probe.allows(namespace) else 0
            keys, tokens = keys[: usable // self._block_tokens], 0
            # For each layer, keys and values with the dimensions heads, tokens, width.
            shape = (2 * self._layers, self._heads, len(keys) * self._block_tokens, self._dim)
            states = torch.empty(shape, dtype=self._dtype, device=device)
            try:
                for blocks in self._got(namespace, keys, states.device, found.lease_id, session):
                    size = len(blocks) * self._block_tokens
                    into = states[:, :, tokens : tokens + size].unflatten(2, (len(blocks), self._block_tokens))
                    into.copy_(blocks.flatten(1, 2).permute(1, 2, 0, 3, 4))
                    tokens += size
            finally:
                if found.lease_id is not None:
                    namespace.release(found.lease_id)
        if tokens := resumable(tokens // self._block_tokens):
            watcher.inputs.resume(ids, prompt, inputs)
            for layer in range(self._layers):
                k, v = states[2 * layer : 2 * layer + 2, :, :tokens]
                # `update` copies the tensors: the cache grows by allocating new ones, and releases the old ones.
                cache.update(k.unsqueeze(0), v.unsqueeze(0), layer)
        origin = watcher.origin_now(admission.state)
        has_media = 0 < prompt.media.stop <= tokens
        mark(cache, origin._replace(restored=tokens, has_media=has_media, before_media=prompt.media.start))
        Contents.track(cache, self._config.model_type, ids, inputs if has_media else None)
        return cache, tokens

    def remaining_inputs(self, inputs: Mapping[str, Any], tokens: int) -> dict[str, Any]:
        """Returns the inputs for `generate` after `restore` has returned `tokens`: without the images, video and audio if the cache
        contains them, and otherwise all."""
        return self._open().watcher.inputs.remaining(inputs, tokens)

    def save(
        self,
        token_ids: Sequence[int] | torch.Tensor,
        cache: Cache,
        *,
        session: str = "",
        inputs: Mapping[str, Any] | None = None,
        replace: bool = False,
        check: bool = False,
    ) -> int:
        """Stores the whole blocks of a cache that the server does not have yet. Returns how many tokens from the start are stored now.

        `token_ids`: the tokens from which the cache was computed. Further tokens at the end are allowed. `inputs`: as for `restore`.
        `session`: also stores all token ids and the blocks in this session, before the call returns. `replace`: a conversation from
        which this one diverges is not kept as a branch. `check`: raise SessionNotSaved instead of logging it.
        Raises Unsupported if the cache belongs to another model.
        """
        ids, sharing = _ids(token_ids), self._open()
        if (replace or check) and not session:
            raise ValueError("replace and check apply to a session: also pass session")
        contents = Contents.among(cache)
        held = self._check(cache, contents and contents.name(ids))
        if held > len(ids):
            raise ValueError(f"the cache has {held} tokens, but only {len(ids)} are named in token_ids")
        prompt = sharing.watcher.inputs.of_prompt(ids, inputs)
        with self._lock:
            admission = sharing.admit() if session or held >= self._block_tokens else None
            keys, stored = self._save_blocks(sharing, admission, ids, prompt, cache, held, session) if admission else ([], 0)
            # If the blocks cannot be shared, the session still gets the token ids.
            namespace = sharing.usable() if session else None

        def put_from(first: int) -> None:
            with self._lock:
                self._put(namespace, keys[:stored], first, cache, session)

        if session:
            conversation = Conversation(session, ids, keys, stored, self._session_durability, replace)
            try:
                conversation.save(namespace, lambda: self._call(session), put_from)
            except SessionNotSaved as e:
                if check:
                    raise
                log.warning("kvkeep: %s", e)
        return stored * self._block_tokens

    def close(self) -> None:
        """Closes the connection. Idempotent."""
        sharing, self._sharing = self._sharing, None
        if sharing is not None:
            sharing.close()

    def __enter__(self) -> PrefixStore:
        return self

    def __exit__(self, *args: object) -> None:
        self.close()

    def _open(self) -> Sharing:
        """Raises kvkeep.Error after `close`."""
        if (sharing := self._sharing) is None:
            self._closed.ready(0)
        return sharing

    def _after_fork(self) -> None:
        """The parent keeps using the staging memory, and one of its other threads can have held the lock."""
        self._staging, self._lock = None, threading.Lock()
        if self._sharing is not None:
            self._sharing.has_waited = False

    def _save_blocks(
        self, sharing: Sharing, admission: Admission, ids: list[int], prompt: Prompt, cache: Cache, held: int, session: str
    ) -> tuple[list[bytes], int]:
        """Returns the keys of the blocks that may be shared, and how many of them are stored now."""
        origin = sharing.origin_of(cache, admission.state)
        limits = [(cache.get_seq_length(), ""), (prompt.shared, prompt.why)]
        if origin.regular is not None:
            limits.append((origin.regular, origin.why))
        if origin.has_media and not prompt.media:
            limits.append((0, "a cache with further inputs but without placeholder tokens is not saved"))
        tokens, why = min(limits)
        if held < tokens:
            tokens, why = held, "a cache is saved only as far as all its sequences are known to follow from token_ids"
        if why:
            sharing.say_once(why)
        namespace = admission.namespace
        keys = self._keys(ids, tokens // self._block_tokens, admission.suffix, prompt)
        if not keys:
            return [], 0
        here = namespace.lookup(keys, call=self._call(session).uncounted()).prefix_blocks
        if not self._probe.allows(namespace):
            return [] if self.mismatches else keys, 0
        is_due = here * self._block_tokens > origin.restored and self._probe.wants_block(not admission.suffix)
        if is_due and not self._matches(admission, keys[:here], cache, session):
            return [], 0
        return keys, self._put(namespace, keys, here, cache, session)

    def _put(self, namespace: kvkeep.Namespace, keys: list[bytes], here: int, cache: Cache, session: str) -> int:
        """Puts the blocks from `here` on. Returns the number of the first one that was not stored."""
        if here < len(keys):
            staging = self._staging_memory(cache.layers[0].keys.device, len(keys) - here)
        while here < len(keys):
            count = min(staging.blocks, len(keys) - here)
            self._fill(staging.view(self, count), cache, here * self._block_tokens)
            put = functools.partial(
                namespace.put_from,
                keys[here : here + count],
                staging.geometry,
                list(range(count)),
                parent=keys[here - 1] if here else None,
                first_block=here,
                durability=self._durability,
                # The blocks must last until the session names them, which writes them to disk.
                keep=bool(session) and self._session_durability is not None,
                values=self._values,
            )
            # Each put needs an order of its own.
            stored, _ = put_all(lambda put=put, **more: put(call=self._call(session, staging.order()), **more))
            self._not_finite.after(stored)
            here += stored.kept
            if stored.kept < count:
                break
        return here

    def _matches(self, admission: Admission, keys: list[bytes], cache: Cache, session: str) -> bool:
        """Compares the last of these blocks with the stored one."""
        namespace, end = admission.namespace, len(keys) * self._block_tokens
        for blocks in self._got(namespace, keys[-1:], cache.layers[0].keys.device, None, session, is_counted=False):
            computed = sketch_of(cache, slice(end - self._block_tokens, end))
            stored = Sketch.of(blocks[0].flatten(0, 1))
            self._probe.comparison.with_stored(namespace, computed, stored, "a block of a prompt")
        return not self.mismatches

    # Keys.

    def _keys(self, ids: list[int], blocks: int, suffix: bytes = b"", prompt: Prompt | None = None) -> list[bytes]:
        """The key of a block depends on all tokens and media up to its end, on the salt, and on changes of the model."""
        keys, before = [], hashlib.sha256(self._seed + suffix).digest() if suffix else self._seed
        for at in range(0, blocks * self._block_tokens, self._block_tokens):
            tokens = b"".join(t.to_bytes(4, "little") for t in ids[at : at + self._block_tokens])
            if prompt is not None and at <= prompt.media.start < at + self._block_tokens:
                tokens += prompt.digest
            keys.append(before := hashlib.sha256(before + tokens).digest())
        return keys

    # Bytes.

    def _got(
        self,
        namespace: kvkeep.Namespace,
        keys: list[bytes],
        device: torch.device,
        lease: int | None,
        session: str,
        is_counted: bool = True,
    ) -> Iterator[torch.Tensor]:
        """Yields blocks in order, up to the first missing one. Each tensor is valid until the next one is requested."""
        if not keys:
            return
        staging, at = self._staging_memory(device, len(keys)), 0
        while at < len(keys):
            count = min(staging.blocks, len(keys) - at)
            # On a GPU, the copies wait until PyTorch has read the blocks before.
            call = self._call(session, staging.order())
            call = call if is_counted else call.uncounted()
            got = namespace.get_into(
                keys[at : at + count], staging.geometry, list(range(count)), lease=lease, call=call
            )
            if got.hits:
                yield staging.view(self, got.hits)
            if got.in_doubt and not namespace.settle(1.0):
                # The server can still write to this memory, so it is not used again.
                self._staging = None
            if got.hits < count:
                return
            at += count

    def _fill(self, blocks: torch.Tensor, cache: Cache, first: int) -> None:
        tokens = len(blocks) * self._block_tokens
        for n, layer in enumerate(cache.layers):
            for m, states in enumerate((layer.keys, layer.values)):
                piece = states[0, :, first : first + tokens].unflatten(1, (len(blocks), self._block_tokens))
                blocks[:, n, m].copy_(piece.transpose(0, 1))

    def _staging_memory(self, device: torch.device, blocks: int) -> _Staging:
        """Returns memory for transfers from and to a device, for this number of blocks if possible."""
        if gpu.number_of(device) is not None:
            # PyTorch uses the memory for other tensors after the transfer.
            return _Staging(self._block_bytes, min(blocks, GPU_STAGING_BYTES // self._block_bytes), device, self._direct_copies)
        if self._staging is None:
            self._staging = _Staging(self._block_bytes, STAGING_BYTES // self._block_bytes)
        return self._staging

    def _check(self, cache: Cache, known: int | None = None) -> int:
        """Returns the number of tokens in the cache. `known`: this many are the right ones in every row and layer."""
        layers = getattr(cache, "layers", ())
        if any(hasattr(layer, "_quantize") for layer in layers):
            raise Unsupported(
                "a quantized cache cannot be saved, because it rounds all its tokens again as it grows, so that a "
                "block depends on the tokens after it: use a DynamicCache"
            )
        if len(layers) != self._layers or any(type(layer) is not DynamicLayer for layer in layers):
            raise Unsupported(f"the cache must have {self._layers} layers with all tokens, as this model has")
        lengths = {layer.get_seq_length() for layer in layers}
        if lengths == {0} or known == 0:
            return 0
        for layer in layers:
            for states in (layer.keys, layer.values):
                batch, heads, _, dim = states.shape
                if batch != 1 and not known:
                    raise Unsupported(f"the cache has {batch} sequences: save them one by one")
                if (heads, dim, states.dtype) != (self._heads, self._dim, self._dtype):
                    raise Unsupported(
                        f"the cache has {heads} heads of {dim} {states.dtype}, this store is for {self._heads} of {self._dim} {self._dtype}"
                    )
        if len(lengths) != 1 and not known:
            raise Unsupported("the layers of the cache hold different numbers of tokens")
        return known or lengths.pop()

    def _call(self, session: str, order: kvkeep.GpuOrder | None = None) -> kvkeep.Call:
        return self._calls.new(self._deadline, info=kvkeep.RequestInfo(session=session or ""), order=order)


def _after_fork() -> None:
    for store in _STORES:
        store._after_fork()


os.register_at_fork(after_in_child=_after_fork)


class _Staging:
    """Memory for transfers, divided into blocks: shared memory, or memory of a GPU."""

    def __init__(self, block_bytes: int, blocks: int, device: torch.device | None = None, direct_copies: bool = True):
        self.blocks, self._block_bytes, self._memory = max(1, blocks), block_bytes, None
        size = self.blocks * block_bytes
        if device is None:
            region = kvkeep.Region(size)
            self._bytes = torch.frombuffer(memoryview(region), dtype=torch.uint8)
        else:
            self._bytes = torch.empty(size, dtype=torch.uint8, device=device)
            self._memory = gpu.GpuMemory(gpu.number_of(device), [(self._bytes.data_ptr(), size)], block_bytes, direct_copies)
            (region,) = self._memory.regions
        self.geometry = kvkeep.Geometry([(region.slice(0, block_bytes), block_bytes)], self.blocks)

    def order(self) -> kvkeep.GpuOrder | None:
        """Returns the order of a call after everything that PyTorch has submitted so far. None: the memory is not on a GPU."""
        return self._memory.order() if self._memory is not None else None

    def view(self, store: PrefixStore, count: int) -> torch.Tensor:
        """The dimensions are blocks, layers, keys and values, heads, tokens, width."""
        flat = self._bytes[: count * self._block_bytes].view(store._dtype)
        return flat.view(count, store._layers, 2, store._heads, store._block_tokens, store._dim)


def of_parameters(model: PreTrainedModel) -> str:
    """Computes a digest of the parameters in memory and the active adapters: names, shapes, types and samples of all tensors."""
    digest = hashlib.blake2b(digest_size=16)
    digest.update(model.config.to_json_string(use_diff=False).encode())
    if getattr(model, "_hf_peft_config_loaded", False):
        digest.update(repr(sorted(model.active_adapters())).encode())
    for name, tensor in itertools.chain(model.named_parameters(), model.named_buffers()):
        digest.update(f"{name} {tuple(tensor.shape)} {tensor.dtype}".encode())
        flat = tensor.detach().reshape(-1)
        for first in sorted({0, max(0, len(flat) // 2 - _SAMPLE // 2), max(0, len(flat) - _SAMPLE)}):
            sample = flat[first : first + _SAMPLE].contiguous().cpu()
            digest.update(sample.view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()


def _shape(config: PreTrainedConfig) -> tuple[int, int, int]:
    """Returns the number of layers, the number of heads, and their width. Raises Unsupported for models with another kind of cache."""
    text = config.get_text_config(decoder=True)
    layers = DynamicCache(config=config).layers
    others = sorted({type(layer).__name__ for layer in layers if type(layer) is not DynamicLayer})
    if others or not layers:
        raise Unsupported(
            f"{text.model_type} does not keep keys and values of every token: {', '.join(others) or 'no layers'}"
        )
    rope = getattr(text, "rope_parameters", None) or getattr(text, "rope_scaling", None) or {}
    # A model can have one rope for each type of layer.
    for each in (rope, *(value for value in rope.values() if isinstance(value, dict))):
        kind = each.get("rope_type", each.get("type", "default"))
        if kind in _LENGTH_DEPENDENT:
            raise Unsupported(f"rope of type {kind} gives a token other keys in a longer prompt")
    heads = getattr(text, "num_key_value_heads", None) or text.num_attention_heads
    if getattr(text, "multi_query", False) and not getattr(text, "new_decoder_architecture", False):
        heads = 1
    return len(layers), heads, getattr(text, "head_dim", None) or text.hidden_size // text.num_attention_heads


def _ids(token_ids: Sequence[int] | torch.Tensor) -> list[int]:
    if isinstance(token_ids, torch.Tensor):
        if token_ids.dim() == 2 and token_ids.shape[0] == 1:
            token_ids = token_ids[0]
        if token_ids.dim() != 1:
            raise ValueError(f"token_ids must have one sequence, not the shape {tuple(token_ids.shape)}")
        return token_ids.tolist()
    return [int(t) for t in token_ids]


if _import_error is not None:
    PrefixStore = guard.TRANSFORMERS.substitute(_import_error)
