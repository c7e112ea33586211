"""Ties the keys of a request to the content of its images, audio and video.

vLLM's block hashes cover one id for each of them. An id that looks like a digest proves nothing: if a request has options
for the processor, vLLM hashes the client's own name, such as `image-1`, in place of the content. A thread therefore
digests the tensors that the model receives, and each key from the first placeholder on also depends on that digest.
"""

from __future__ import annotations

import hashlib
import logging
import re
import threading
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

log = logging.getLogger("vllm.kvkeep")

_UNIQUE = re.compile(
    r"(uuid:)?([0-9a-f]{32}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})|uuid:[0-9a-f]{32,}", re.IGNORECASE
)
"""A client's UUID or digest that vLLM has left as it was. vLLM's own digests are longer, and never follow `uuid:`."""
_MAX_REMEMBERED = 1 << 16
_MAX_WAITING = 4096
_NOT_UNIQUE = (
    "have ids other than digests or UUIDs are not shared. "
    "Send no `uuid` or a unique one, and start vLLM with --enable-prefix-caching"
)
_UNREADABLE = (
    "bypass vLLM's scheduler, as with --mm-processor-cache-type shm, are not shared. "
    "Give each a UUID as its `uuid`, and send no options for the processor"
)
_REUSED = "reuse the id of other ones are not shared, and vLLM's own cache can confuse them. Send unique ids"
_LATER = "arrive in a later piece of a streamed input are not shared from then on"
_BUSY = "arrive faster than they can be digested are not shared"


@dataclass(slots=True)
class _Content:
    """What one id stands for in this engine."""

    data: Callable[[], object] = lambda: None
    """A weak reference to the latest tensors. vLLM passes the same object as long as it caches them."""
    begun: int = 0
    ended: int = 0
    """Numbers of digests. Each of the two threads writes only one of them."""
    digest: bytes | None = None
    is_ambiguous: bool = False
    """vLLM's own caches can hold other content under this id."""


class _Item(NamedTuple):
    number: int
    offset: int
    content: _Content
    needed: int
    """The value of `content.ended` once the tensors of this request are digested."""


@dataclass(frozen=True, slots=True)
class Media:
    """Those images, audio and video of a request whose ids do not suffice."""

    items: tuple[_Item, ...] = ()

    @property
    def is_pending(self) -> bool:
        return any(item.content.ended < item.needed for item in self.items)

    @property
    def is_known(self) -> bool:
        return not self.items or not (self.is_pending or any(item.content.is_ambiguous for item in self.items))

    def digests(self) -> dict[int, bytes]:
        """By the index in the request's `mm_features`. Needs `is_known`, as does `key`."""
        return {item.number: item.content.digest or b"" for item in self.items}

    def key(self, of_vllm: bytes, end: int | None) -> bytes:
        """Returns the key of a block that ends after this number of tokens. None: it could be the last one."""
        digests = b"".join(item.content.digest or b"" for item in self.items if end is None or item.offset < end)
        return hashlib.shake_256(of_vllm + digests).digest(len(of_vllm)) if digests else of_vllm


class MediaDigests:
    """Used by the scheduler's thread, which never waits for a digest."""

    def __init__(self) -> None:
        self._contents: OrderedDict[bytes, _Content] = OrderedDict()
        self._reader = ThreadPoolExecutor(1, "kvkeep-media")
        self._room = threading.Semaphore(_MAX_WAITING)
        self._warned: set[str] = set()

    def of(self, features: Sequence[Any]) -> Media | None:
        """Begins to digest the `mm_features` of a request. None: it is never shared, and a warning says why."""
        items = []
        problem = None
        for number, feature in enumerate(features):
            # The identifier can begin with the name of an adapter.
            name = feature.mm_hash or feature.identifier
            if _UNIQUE.fullmatch(name):
                continue
            if not _UNIQUE.search(name):
                problem = _NOT_UNIQUE
            elif not feature.data or "address" in feature.data or getattr(feature, "is_metadata_only", False):
                problem = _UNREADABLE
            else:
                content = self._begin(name, feature.data)
                items.append(_Item(number, feature.mm_position.offset, content, content.begun))
        if problem is not None:
            self._warn(problem)
            return None
        return Media(tuple(items))

    def add_later(self, features: Sequence[Any]) -> None:
        """Digests media that reach no key, because other requests can hit their blocks in vLLM's own cache."""
        self._warn(_LATER)
        self.of(features)

    def close(self) -> None:
        self._reader.shutdown(wait=False, cancel_futures=True)

    def _begin(self, name: str, data: Any) -> _Content:
        short = hashlib.sha256(name.encode(errors="surrogatepass")).digest()
        content = self._contents.setdefault(short, _Content())
        self._contents.move_to_end(short)
        if len(self._contents) > _MAX_REMEMBERED:
            self._contents.popitem(last=False)
        if content.data() is data or content.is_ambiguous:
            return content
        if self._room.acquire(blocking=False):
            content.data = weakref.ref(data)
            content.begun += 1
            self._reader.submit(self._read, content, sorted(data.get_data().items()))
        else:
            self._mark_ambiguous(content, _BUSY)
        return content

    def _read(self, content: _Content, fields: object) -> None:
        try:
            digest = hashlib.sha256()
            for piece in _pieces(fields):
                digest.update(piece)
            content.digest = content.digest or digest.digest()
            if content.digest != digest.digest():
                self._mark_ambiguous(content, _REUSED)
        except Exception:  # noqa: BLE001 (whatever the reason, the content is unknown)
            self._mark_ambiguous(content, _UNREADABLE)
        finally:
            content.ended += 1
            self._room.release()

    def _mark_ambiguous(self, content: _Content, problem: str) -> None:
        content.is_ambiguous = True
        self._warn(problem)

    def _warn(self, problem: str) -> None:
        if problem not in self._warned:
            self._warned.add(problem)
            log.warning("kvkeep: requests whose images, audio or video %s", problem)


def _pieces(value: object) -> Iterator[bytes | memoryview]:
    """Raises TypeError for missing data, and for that on a GPU."""
    if isinstance(value, torch.Tensor) and value.is_cpu:
        yield f"{value.dtype}{list(value.shape)}".encode()
        flat = value.detach().contiguous()
        # A contiguous tensor with a single value can have any stride.
        yield flat.as_strided((flat.numel(),), (1,)).view(torch.uint8).numpy().data
    elif isinstance(value, list | tuple):
        yield b"[%d]" % len(value)
        for each in value:
            yield from _pieces(each)
    elif isinstance(value, str | int | float):
        yield f"{value!r},".encode()
    else:
        raise TypeError(type(value))
