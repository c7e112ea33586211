"""Decides for each request whether its blocks are shared, and under which keys.

A request is admitted under the identity that the engine has at that moment. It asks again before each load and each
save, so that a change reaches waiting and running requests, too.

A key is vLLM's block hash, which covers the prefix, the adapter's name, `cache_salt` and images. 8 bytes of the
adapter's digest follow, and 8 random bytes after a reset, which first waits for running loads. `media` mixes the
content of images into the hash.

vLLM 0.32 on a CPU wrongly applies an adapter to the other requests of its step. After such a step, the connector
warns and shares only requests with an adapter.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from .adapters import Adapter, Adapters
from .media import Media, MediaDigests
from .probe import Probe

log = logging.getLogger("vllm.kvkeep")


@dataclass(slots=True, eq=False)
class Share:
    """The terms on which a request was admitted."""

    salt: bytes | None
    """That of the engine at the time. None: the request is never shared."""
    adapter: Adapter | None = None
    admitted: float = 0.0
    media: Media = field(default_factory=Media)
    features: Sequence[Any] = ()
    """The request's own `mm_features`, to which vLLM appends those of each further piece of a streamed input."""
    seen_features: int = 0


class Sharing:
    """The identity of a running engine, as far as it can change. Used by the scheduler's thread only."""

    def __init__(
        self,
        adapters: Adapters,
        probe: Probe,
        max_wait: float,
        count: Callable[[str], None],
        on_reset: Callable[[], None] = lambda: None,
        *,
        has_host_cache: bool = False,
    ):
        """`max_wait`: seconds for which a request waits for the digests of its adapter and media. `count`: increments a counter.
        `has_host_cache`: vLLM keeps blocks under its own keys even after its prefix cache was emptied."""
        self._adapters = adapters
        self._probe = probe
        self._max_wait = max_wait
        self._count = count
        self._on_reset = on_reset
        self._has_host_cache = has_host_cache
        self._salt = b""
        """Random after a reset, so that no other engine finds the new blocks, and this one finds no old ones."""
        self._with_adapter: set[Share] = set()
        self._media = MediaDigests()
        self._needs_adapter = False

    def admit(self, request: Any) -> Share:
        """Call this when vLLM adds a request, and `finish` when it has ended."""
        if self._probe.is_request(request.request_id):
            return Share(None)
        media = self._media.of(request.mm_features)
        share = Share(
            self._salt, None, time.monotonic(), media or Media(), request.mm_features, len(request.mm_features)
        )
        if request.lora_request is not None:
            share.adapter = self._adapters.use(request.lora_request)
            self._with_adapter.add(share)
        if media is None or (share.adapter is not None and not share.adapter.is_valid):
            self._count("unshared_requests")
            share.salt = None
        elif request.num_tokens + request.max_tokens > self._probe.block_tokens:
            self._probe.start()
        return share

    def admit_plain(self) -> Share:
        """As `admit`, for a request that is known to consist of token ids only."""
        return Share(self._salt)

    def finish(self, share: Share) -> None:
        self._with_adapter.discard(share)
        self._notice_later_media(share)
        share.features = ()

    def must_wait(self, share: Share) -> bool:
        """Returns whether it will be known in a moment if this request is shared."""
        if not self.is_current(share):
            return False
        is_pending = share.adapter is not None and self._adapters.is_worth_waiting(share.adapter)
        is_pending = is_pending or share.media.is_pending
        return (is_pending and time.monotonic() - share.admitted < self._max_wait) or self._probe.is_worth_waiting()

    def suffix(self, share: Share) -> bytes | None:
        """Returns what follows vLLM's hash in the keys of a request. None: neither load nor save at the moment."""
        if not self.is_current(share) or not (self._salt or self._probe.has_passed) or not share.media.is_known:
            return None
        if share.adapter is None:
            return None if self._needs_adapter else self._salt
        adapter = self._adapters.suffix(share.adapter)
        return None if adapter is None else adapter + self._salt

    def is_current(self, share: Share) -> bool:
        """Returns whether the request was admitted after the last reset, and has received no media since."""
        self._notice_later_media(share)
        return share.salt == self._salt

    def _notice_later_media(self, share: Share) -> None:
        if len(share.features) > share.seen_features:
            self._media.add_later(share.features[share.seen_features :])
            share.seen_features = len(share.features)
            if share.salt is not None:
                self._count("unshared_requests")
            share.salt = None

    def is_public(self, share: Share) -> bool:
        """Returns whether other engines can find the blocks of this request."""
        return not self._salt and self.suffix(share) is not None

    def has_ended(self) -> bool:
        """Returns whether the stored blocks are useless to this engine until it is restarted. Thread safe."""
        return bool(self._salt) or self._probe.has_failed

    def on_mixed_up_adapters(self) -> None:
        """vLLM's own cache passes the wrong blocks on to later requests."""
        if not self._needs_adapter:
            self._needs_adapter = True
            log.warning(
                "kvkeep: vLLM 0.32 on a CPU has applied a LoRA adapter to a request without one, because they ran together. "
                "Until it is restarted, requests without an adapter are not shared. Upgrade vLLM, or use separate engines"
            )

    def close(self) -> None:
        self._adapters.close()
        self._media.close()
        self._probe.cancel()

    # The engine reports these events: see `engine.Listener`.

    def on_new_weights(self) -> None:
        if not self._salt:
            log.warning(
                "kvkeep: the engine was reset or has new weights. Until it is restarted, it does not load the blocks "
                "from before, and no other engine finds its new ones"
            )
        self._salt = os.urandom(8)
        self._probe.cancel()
        self._count("resets")
        self._on_reset()

    def on_empty_cache(self) -> None:
        if not self._has_host_cache:
            self._adapters.on_empty_cache(share.adapter for share in self._with_adapter if share.adapter)

    def on_adapter_loading(self, adapter: Any) -> None:
        self._adapters.load(adapter)

    def on_adapter_removed(self, number: int) -> None:
        self._adapters.remove(number)
