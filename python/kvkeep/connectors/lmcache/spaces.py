"""Maps LMCache's keys to namespaces, blocks and parts.

| LMCache | KVKeep |
|---|---|
| model, identity, node, object group, world size, shapes and types of an object | namespace; each combination has its own |
| chunk hash and cache salt | key of a block: the hash, followed by a digest of the salt, and by the suffix for an adapter or a reset |
| rank (in `kv_rank`) | rank: a block is a hit when all ranks have stored their parts |
| cache salt | also the label of calls, for accounting |

The identity comes from the engine (`tags`), or else from the options (`models`). If the weights or the byte format of the objects are unknown,
the namespace is private: its keys end with random bytes of this adapter, so no other process finds them.

The namespace is `lmcache/MODEL/GROUP/LAYOUT`, in which the option `namespace` replaces `lmcache/MODEL`.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
from lmcache.v1.memory_management import MemoryObj

import kvkeep

from .. import versions
from ..comparison import tolerance_of
from ..finite import Run, value_layout
from ..identity import Identity, Named, digest_of
from ..options import StoreOptions
from ..spot_checks import Values
from ..store import Store
from .models import Models
from .tags import PRIVATE, PROBE, SPEED_SETTING, Contents, ModelTag, SaltTag, digest_of_salt

log = logging.getLogger("lmcache.kvkeep")

MAX_OBJECT_BYTES = 128 << 20
"""Maximum size of a part. Larger objects are not stored."""
_MAX_HASH_BYTES = 96
MAX_SPACES = 256
"""Maximum number of open namespaces. For another one, the one that was unused for the longest time is dropped."""
_NOBODY = Identity(digest_of(PRIVATE), (Named(PRIVATE),))
"""The identity of private namespaces."""


@dataclass(frozen=True)
class Options(StoreOptions):
    """The options in `adapter_params` (docs/engines/lmcache.md)."""

    weights_ids: Mapping[str, str] = field(default_factory=dict)
    """Digests of the weights by model name, for a server with several models."""
    layout: str | None = None
    """Describes the byte format of objects if their shapes and types do not, because LMCache serializes them (`serde`) or the engine stores its
    KV cache as bytes (8-bit floats). Name the type of the KV cache, the chunk size, and the serde with its settings. None: shapes and types are
    used, and objects that consist of bytes are private."""
    chunk_tokens: int = 256
    """LMCache's `chunk_size`."""
    allow_delete: bool = False
    """LMCache's eviction removes objects from KVKeep. False: it removes private objects only, because other engines share the rest."""


@dataclass(frozen=True)
class Kind:
    """Keys whose objects can be in one namespace."""

    model: str
    group: int
    world: int
    engine: ModelTag | None = None
    """None: the engine uses LMCache's own connector."""
    weights: str = PRIVATE
    """The digest that the engine has sent."""

    @classmethod
    def of(cls, key: ObjectKey) -> Kind:
        engine, salt = _tags(key.model_name, key.cache_salt)
        world = max(1, ObjectKey.WorldSizeFromKVRank(key.kv_rank))
        return cls(
            engine.model if engine else key.model_name,
            key.object_group_id,
            world,
            engine,
            salt.weights if salt else PRIVATE,
        )


def _kind_fields(key: ObjectKey) -> tuple[str, str, int, int]:
    """Returns what `Kind.of` reads, which is much faster than to make the kind."""
    return key.model_name, key.cache_salt, key.object_group_id, ObjectKey.WorldSizeFromKVRank(key.kv_rank)


def _for_each(traits: Iterable[object], find: Callable[[int], Space | None]) -> list[Space | None]:
    """Returns a namespace for each item. `find` gets the index of the first of all neighbours with equal traits."""
    spaces: list[Space | None] = []
    for _, neighbours in itertools.groupby(traits):
        spaces += [find(len(spaces))] * len(list(neighbours))
    return spaces


@functools.lru_cache(maxsize=1024)
def _tags(model_name: str, cache_salt: str) -> tuple[ModelTag | None, SaltTag | None]:
    """With LMCache's own connector, the salt is the user's, whatever it looks like."""
    engine = ModelTag.parse(model_name)
    return engine, engine and SaltTag.parse(cache_salt)


def label_of(key: ObjectKey) -> str:
    """Returns the user's salt."""
    salt = _tags(key.model_name, key.cache_salt)[1]
    return salt.label if salt else key.cache_salt


def us_per_token_of(key: ObjectKey) -> int:
    """Returns the time that the engine has measured, or 0. With LMCache's own connector, this setting could only come from a client."""
    is_ours = _tags(key.model_name, key.cache_salt)[0] is not None
    return getattr(key, "extra_attributes", {}).get(SPEED_SETTING, 0) if is_ours else 0


def is_probe(key: ObjectKey) -> bool:
    salt = _tags(key.model_name, key.cache_salt)[1]
    return salt is not None and salt.user == PROBE


def rank_of(key: ObjectKey) -> int:
    return (key.kv_rank >> 16) & 0xFF


def block_of(key: ObjectKey) -> bytes:
    return _blocks_of([key], b"")[0]


def _blocks_of(keys: Sequence[ObjectKey], private: bytes) -> list[bytes]:
    """Each key has the salt of the user, so nobody finds objects that were stored with another salt."""
    salt = _tags(keys[0].model_name, keys[0].cache_salt)[1]
    end = (salt.key_end if salt else digest_of_salt(keys[0].cache_salt)) + private
    chunks = [key.chunk_hash for key in keys]
    for most in (_MAX_HASH_BYTES, _MAX_HASH_BYTES - (len(salt.suffix) if salt and salt.suffix else 0)):
        if max(map(len, chunks)) > most:
            chunks = [hashlib.blake2b(chunk, digest_size=64).digest() if len(chunk) > most else chunk for chunk in chunks]
    return [chunk + end for chunk in chunks]


@dataclass(frozen=True)
class Layout:
    """The byte format of an object."""

    text: str
    max_bytes: int
    """Size of the largest object."""
    is_known: bool = True
    """False: the objects consist of bytes of an unknown type."""
    is_fixed: bool = True
    """All objects have `max_bytes`. False: serialized objects are smaller than the memory that LMCache allocates for them."""
    value_type: torch.dtype | None = None
    """The type of an object that is a single tensor of floats."""

    @classmethod
    def of(cls, shapes: Sequence, dtypes: Sequence) -> Layout:
        size = sum(shape.numel() * dtype.itemsize for shape, dtype in zip(shapes, dtypes, strict=True))
        parts = (f"{str(dtype).removeprefix('torch.')}{list(shape)}" for shape, dtype in zip(shapes, dtypes))
        # 8-bit floats of different types and serialized objects all look like bytes.
        is_known = not any(dtype in (torch.uint8, torch.int8) for dtype in dtypes)
        value_type = dtypes[0] if len(dtypes) == 1 and dtypes[0].is_floating_point else None
        return cls("+".join(parts).replace(" ", ""), size, is_known, is_known, value_type)

    @classmethod
    def of_object(cls, obj: MemoryObj) -> Layout:
        meta = obj.meta
        return cls.of(meta.shapes, meta.dtypes) if meta.shapes else cls.of([meta.shape], [meta.dtype])


class Space(Store):
    """A namespace. Its leases are LMCache's locks."""

    def __init__(self, *store, layout: Layout, is_private: bool, expects_probe: bool, **more):
        super().__init__(*store, log, **more)
        self.layout, self.is_private, self.used = layout, is_private, time.monotonic()
        self._private, self._process = os.urandom(8), os.getpid()
        self._probed = threading.Event()
        if not expects_probe:
            self._probed.set()

    def block_of(self, key: ObjectKey) -> bytes:
        return self.blocks_of([key])[0]

    def blocks_of(self, keys: Sequence[ObjectKey]) -> list[bytes]:
        """`block_of` for at least one key. All have the same salt."""
        if self._process != os.getpid():
            self._private, self._process = os.urandom(8), os.getpid()
        return _blocks_of(keys, self._private if self.is_private else b"")

    def wait_for_probe(self, seconds: float) -> None:
        """An engine sends its probe just before its first lookup, which must not overtake it. Only the first lookups wait."""
        self._probed.wait(seconds)
        self._probed.set()

    def end_probe(self) -> None:
        self._probed.set()


class Spaces:
    """All namespaces. Each is opened when its first key is used. Thread safe."""

    def __init__(self, client: kvkeep.Client, options: Options, regions: Iterable[kvkeep.Region]):
        self._client, self._options, self._regions = client, options, list(regions)
        self._making = threading.Lock()
        """Held while a namespace is opened. LMCache's own threads never wait for it."""
        self._lock = threading.Lock()
        self._spaces: dict[Kind, dict[tuple[str, bool], Space]] = {}
        """By the text of the layout, and by whether they are private."""
        self._latest: dict[Kind, Layout] = {}
        self._models = Models(options.weights_ids, options.weights_id, options.model_path)
        self._warned: set[tuple[Kind, str]] = set()
        self._closed = False

    def of_object(self, key: ObjectKey, obj: MemoryObj) -> Space | None:
        """The namespace in which an object is stored. None: the object is too large, or the adapter is closed."""
        return self._space(Kind.of(key), self._named() or Layout.of_object(obj))

    def of_lookup(self, key: ObjectKey, layouts: Mapping[int, MemoryLayoutDesc]) -> Space | None:
        """The namespace in which a key is looked up. If LMCache passes no layout, the last used one of this kind is assumed."""
        kind = Kind.of(key)
        if named := self._named():
            return self._space(kind, named)
        with self._lock:
            latest = self._latest.get(kind)
        said = (layouts or {}).get(key.object_group_id)
        if said is None or not said.shapes:
            return self._space(kind, latest) if latest else None
        layout = Layout.of(said.shapes, said.dtypes)
        # LMCache passes the layout of the object before it is serialized.
        is_serialized = layout.is_known and latest is not None and not latest.is_known
        return self._space(kind, latest if is_serialized else layout)

    def of_objects(self, keys: Sequence[ObjectKey], objects: Sequence[MemoryObj]) -> list[Space | None]:
        """`of_object` for each key."""
        layouts = ((obj.meta.shapes, obj.meta.dtypes, obj.meta.shape, obj.meta.dtype) for obj in objects)
        traits = zip(map(_kind_fields, keys), layouts, strict=True)
        return _for_each(traits, lambda n: self.of_object(keys[n], objects[n]))

    def of_lookups(self, keys: Sequence[ObjectKey], layouts: Mapping[int, MemoryLayoutDesc]) -> list[Space | None]:
        """`of_lookup` for each key."""
        return _for_each(map(_kind_fields, keys), lambda n: self.of_lookup(keys[n], layouts))

    def value_layout(self, key: ObjectKey, space: Space) -> kvkeep.ValueLayout | None:
        """The values that must be finite. LMCache also declares recurrent state and padding as floats, so a type is not enough."""
        values = self._values(Kind.of(key), space.layout)
        return values and value_layout([Run(0, space.layout.max_bytes, values.dtype)])

    def _named(self) -> Layout | None:
        return Layout(self._options.layout, MAX_OBJECT_BYTES, is_fixed=False) if self._options.layout else None

    def of_kind(self, key: ObjectKey) -> list[Space]:
        with self._lock:
            return list(self._spaces.get(Kind.of(key), {}).values())

    def all(self) -> list[Space]:
        with self._lock:
            return [space for spaces in self._spaces.values() for space in spaces.values()]

    def close(self) -> None:
        with self._making, self._lock:
            self._closed = True
            spaces = [space for of_kind in self._spaces.values() for space in of_kind.values()]
            self._spaces.clear()
            # LMCache unmaps its memory next, and other memory can get the same addresses.
            self._regions.clear()
        for space in spaces:
            space.close()

    def _space(self, kind: Kind, layout: Layout) -> Space | None:
        if layout.max_bytes > MAX_OBJECT_BYTES:
            self._warn_once(kind, f"are not stored: {layout.max_bytes} bytes are more than {MAX_OBJECT_BYTES}")
            return None
        identity = self._identity(kind, layout)
        which = layout.text, identity is None
        with self._lock:
            self._latest[kind] = layout
            space = self._spaces.get(kind, {}).get(which)
        if space is not None:
            space.used = time.monotonic()
            return space
        with self._making:
            # Another thread may have opened it in the meantime.
            space = self._spaces.get(kind, {}).get(which)
            if space is None and not self._closed:
                space = self._open(kind, layout, identity)
                with self._lock:
                    self._spaces.setdefault(kind, {})[which] = space
                    self._drop_unused()
        return space

    def _drop_unused(self) -> None:
        spaces = [(space, kind, which) for kind, of_kind in self._spaces.items() for which, space in of_kind.items()]
        if len(spaces) <= MAX_SPACES:
            return
        space, kind, which = min(spaces, key=lambda each: each[0].used)
        # Not `close`, because a task may still use it.
        space.binding.stop()
        del self._spaces[kind][which]
        if not self._spaces[kind]:
            del self._spaces[kind], self._latest[kind]
            self._warned = {each for each in self._warned if each[0] != kind}
            if all(other.model != kind.model for other in self._spaces):
                self._models.forget(kind.model)

    def _warn_once(self, kind: Kind, what: str) -> None:
        if (kind, what) not in self._warned:
            self._warned.add((kind, what))
            log.warning("kvkeep: objects of %s, group %d, %s", kind.model, kind.group, what)

    def _open(self, kind: Kind, layout: Layout, identity: Identity | None) -> Space:
        options = self._options
        # The nodes of an engine have different heads under the same ranks.
        node = f"-node{kind.engine.node}" if kind.engine and kind.engine.node != "all" else ""
        fmt = kvkeep.KvLayout(
            kind.model[-200:],
            [
                kvkeep.Group(
                    options.chunk_tokens,
                    layout.max_bytes if layout.is_fixed else ("up_to", layout.max_bytes),
                    ranks=kind.world,
                )
            ],
            dtype="bytes" if options.layout else layout.text.split("[")[0],
            memory_layout=f"lmcache-{kind.group}-{hashlib.blake2b(layout.text.encode(), digest_size=16).hexdigest()}{node}",
            hash_algorithm="lmcache",
            tokens_per_block=options.chunk_tokens,
            tp=kind.world,
        )
        begin = options.namespace or f"lmcache/{kind.model[-120:]}"
        name = versions.name_for_release("lmcache", f"{begin}/{kind.group}/{fmt.fingerprint[:12]}")
        values = identity and self._values(kind, layout)
        return Space(
            self._client,
            name if identity else f"{name}/{PRIVATE}",
            fmt,
            identity or _NOBODY,
            options,
            self._regions,
            former_id=functools.partial(self._models.former_id, kind.model) if identity else lambda: PRIVATE,
            is_named=identity is None or (kind.engine is None and self._models.name_of(kind.model) is not None),
            values=values,
            layout=layout,
            is_private=identity is None,
            expects_probe=bool(values and kind.engine),
        )

    def _identity(self, kind: Kind, layout: Layout) -> Identity | None:
        """None: objects are private. A warning, here or in the engine's log, says why."""
        if not layout.is_known:
            self._warn_once(
                kind,
                'can only be found by this process, until it ends: adapter_params do not name the bytes ("layout")',
            )
            return None
        if kind.engine is None:
            return self._models.identity(kind.model)
        return None if kind.weights == PRIVATE else Identity(kind.engine.configuration, (Named(kind.weights),))

    def _values(self, kind: Kind, layout: Layout) -> Values | None:
        """Describes the objects for a comparison. None: they can contain more than the values of their tokens."""
        contents = kind.engine and kind.engine.contents
        # Only hybrid models have several groups, and their first group can be any kind of layer.
        is_hybrid = kind.group > 0 or any(other.model == kind.model and other.group > 0 for other in list(self._latest))
        if layout.value_type is None or contents is Contents.OPAQUE or (contents is None and is_hybrid):
            return None
        tolerance = tolerance_of(layout.value_type, quantized=contents is not Contents.EXACT)
        return Values(layout.value_type, tolerance, self._options.chunk_tokens, may_have_gaps=contents is None)
