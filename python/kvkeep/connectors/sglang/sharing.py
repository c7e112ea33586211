"""Decides whether a running engine loads and saves pages, and under which keys."""

from __future__ import annotations

import logging
import os

from ..identity import digest_of

log = logging.getLogger("sglang.kvkeep")


class Sharing:
    """The scheduler's thread reports the events, and any thread reads `salt`."""

    def __init__(self, secret: str):
        """`secret`: a text that only the ranks of this engine know. They see the same events, so their salts are equal."""
        self._secret = secret
        self._process = os.getpid()
        self._has_stale_cache = False
        """SGLang's own cache and its queue of backups can still contain pages from before the last reset."""
        self.resets = 0
        self.salt: bytes | None = b""
        """What follows SGLang's hash in a key. Not empty: no other engine finds the page. None: neither load nor save."""
        self.has_foreign_pages = False
        """SGLang's own cache can contain pages that another backend has loaded, from which any later page can be computed."""

    def on_new_weights(self) -> None:
        """Call this before the weights change. A page does not reveal which weights it belongs to, so all of them are
        suspect until SGLang has emptied its own cache."""
        self._reset("has new weights, so it has no external cache until its own one is flushed")
        self.salt = None

    def on_clear(self) -> None:
        self._reset("was cleared")
        if self.salt is not None:
            self._renew()

    def on_other_backend(self) -> None:
        self.has_foreign_pages = True

    def on_empty_cache(self) -> None:
        self.has_foreign_pages = False
        if self._has_stale_cache:
            self._has_stale_cache = False
            self._renew()

    def _reset(self, what: str) -> None:
        if not self.resets:
            log.warning(
                "kvkeep: the engine %s. Until it is restarted, it does not load the pages from before, and no other "
                "engine finds its new ones",
                what,
            )
        self.resets += 1
        self._has_stale_cache = True

    def _renew(self) -> None:
        if self._process != os.getpid():
            # Parent and child would arrive at the same salt for different weights.
            self._secret = os.urandom(16).hex()
            self._process = os.getpid()
        self._secret = digest_of(self._secret)
        self.salt = bytes.fromhex(self._secret[:16])
