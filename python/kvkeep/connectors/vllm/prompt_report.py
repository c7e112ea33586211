"""What a prompt adds to the server's hit rate.

A lookup covers the whole prompt, and begins before vLLM knows how much its own cache will have. The server therefore
counts not the lookup, but a report of what became of the blocks that vLLM lacked.
"""

from __future__ import annotations

from dataclasses import dataclass

import kvkeep


@dataclass(slots=True)
class PromptReport:
    blocks: int
    """How many were looked up."""
    prefix: kvkeep.CachedPrefix | None = None
    """The longest result, since a lookup can be repeated, also for a part of the prompt."""
    own: int | None = None
    """The blocks in vLLM's own cache. None until the request is scheduled."""
    requested: int = 0
    """The block at which its load ends."""
    is_disk_busy: bool = False
    """Why the stored blocks after that were computed."""
    load_failure: str | None = None
    """The miss reason of the first worker whose load has failed."""
    request: bytes = b""
    """The name under which the server knows the request."""

    def note(self, prefix: kvkeep.CachedPrefix) -> None:
        if self.prefix is None or prefix.prefix_blocks > self.prefix.prefix_blocks:
            self.prefix = prefix

    def send(self, namespace: kvkeep.Namespace, valid: int | None) -> None:
        """`valid`: the blocks that the request has after its load. None: no load has ended."""
        if self.prefix is None or self.own is None:
            return
        # A late lookup has only a placeholder as its result.
        prefix = self.prefix if isinstance(self.prefix, kvkeep.CachedPrefix) else None
        requested = 0 if valid is None else self.requested
        loaded = min(requested, valid or 0)
        namespace.report_prompt(
            prefix,
            blocks=self.blocks,
            own=self.own,
            requested=requested,
            loaded=loaded,
            disk_busy=self.is_disk_busy,
            load_failure=self.load_failure or "io",
            request_id=self.request,
        )
