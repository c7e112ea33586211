"""What the scheduler's side knows of a request, and the keys of its blocks."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from typing import Any

import kvkeep

from ..hints import SessionHints
from .handover import Handover
from .layout import Shape
from .limits import RequestLimits
from .messages import Blocks
from .prompt_report import PromptReport
from .sharing import Share, Sharing


@dataclass(slots=True)
class RequestState:
    """The state of a request."""

    request: Any
    share: Share
    hints: SessionHints
    key_len: int
    limits: RequestLimits
    traceparent: str = ""
    """The trace of the request. Empty: the client has sent none, or vLLM has no `--otlp-traces-endpoint`."""
    keys: bytearray = field(default_factory=bytearray)
    info: kvkeep.RequestInfo | None = None
    local_tokens: int = 0
    """Tokens in the engine's own cache, as of its last question."""
    load_from: int | None = None
    """First block of the load that was reported to vLLM as a hit. None: there is none."""
    load_tiers: bytes = b""
    """The tier of each block of that load."""
    hit_tokens: int = 0
    is_advised_to_compute: bool = False
    is_disk_busy: bool = False
    """It computes stored blocks, because the server's disk would take too long."""
    disk_seconds: float = 0.0
    """For how long its load will occupy the server's disk."""
    is_looked_up: bool = False
    report: PromptReport | None = None
    """None before its first lookup, and once it is sent."""
    is_counted: bool = False
    """vLLM has given it blocks before. It asks again after a load and after a preemption."""
    known_at: float = field(default_factory=lambda: time.monotonic())
    """Its lookup has seen the saves that had ended by this time."""
    saved: int = 0
    """Number of blocks that are stored or being saved."""
    with_state: int = 0
    """Number of blocks up to the last one whose recurrent state is stored or being saved."""
    with_window: int = 0
    """Number of blocks up to the last one whose window is stored or being saved."""
    branches: tuple[int, ...] = ()
    """The tokens that it shares with earlier prompts, in the store and in vLLM's own cache."""
    filled: int = 0
    """Number of blocks up to the last one that waits to be saved with later ones."""
    saving: int = 0
    """Number of running saves."""
    all_saved: threading.Event | None = None
    """Its session waits for this."""
    hands_over: bool = False
    """A decode engine continues this request."""
    handover: Handover | None = None
    """A prefill engine has computed this prompt."""
    asked_before: bool = False
    has_failed: bool = False
    """A load has failed, so the request is computed. vLLM still reserves that load's blocks, and a second one might never fit beside them."""


class RequestKeys:
    def __init__(self, shape: Shape, sharing: Sharing):
        self._shape = shape
        self._sharing = sharing

    def extend(self, state: RequestState) -> bool:
        """Returns False if the blocks of this request cannot be shared at the moment."""
        suffix = self._sharing.suffix(state.share)
        if suffix is None:
            return False
        have = len(state.keys) // state.key_len if state.key_len else 0
        every = self._shape.hashes_per_block
        if hashes := state.request.block_hashes[(have + 1) * every - 1 :: every]:
            if (media := state.share.media).items:
                size = self._shape.tokens_per_block
                hashes = [media.key(each, blocks * size) for blocks, each in enumerate(hashes, have + 1)]
            state.keys += suffix.join(hashes) + suffix
            state.key_len = len(hashes[0]) + len(suffix)
        return True

    def between(self, state: RequestState, first: int, end: int) -> bytes:
        return bytes(state.keys[first * state.key_len : end * state.key_len])

    def blocks(self, state: RequestState, first: int, end: int, ids: tuple[list[int], ...]) -> Blocks:
        return Blocks(self.between(state, first, end), state.key_len, ids)

    def whole_blocks(self, state: RequestState, tokens: int) -> int:
        """Returns how many blocks within these tokens have a key."""
        return min(
            tokens // self._shape.tokens_per_block, len(state.request.block_hashes) // self._shape.hashes_per_block
        )
