"""Lets vLLM compute a fixed prompt before its first load or save, and compares the KV cache with the namespace's.

The probe is an ordinary request, so it takes the same path through the model and the kernels as those of clients.
`positions` adds what only a long prompt would show.
"""

from __future__ import annotations

import enum
import logging
import threading
import time
import uuid
from collections.abc import Callable

import torch

import kvkeep

from ..binding import Binding
from ..comparison import MAX_BANDS, PROBE_TOKENS, Comparison, Sketch, probe_ids, tolerance_of
from .engine import Engine
from .positions import TOLERANCE

log = logging.getLogger("vllm.kvkeep")

_EXTRA_TOKENS = 2
"""A draft model computes its KV cache of a token from the following one, which must not be a generated one."""
_TRIES = 3
"""A probe is lost if vLLM aborts all requests, or if it does not offload its blocks."""
_RESULT_WAIT = 1.0
"""Seconds after the end of the request within which its KV cache arrives."""
_CALL_SECONDS = 5.0
_PAUSE = 0.2


class _State(enum.Enum):
    DUE = enum.auto()
    COMPUTING = enum.auto()
    COMPARING = enum.auto()
    PASSED = enum.auto()
    FAILED = enum.auto()


class Probe:
    """The probe of one engine. Used by the scheduler's thread; the comparison runs on a thread of its own."""

    def __init__(
        self,
        engine: Engine | None,
        binding: Binding,
        block_tokens: int,
        tolerance: float | None,
        max_wait: float,
        count: Callable[[str], None],
    ):
        """`block_tokens`: the probe fills whole blocks of this size. `max_wait`: seconds for which prompts wait for the
        server's answer. `count`: increments a counter."""
        self._engine = engine
        self._binding = binding
        self._max_wait = max_wait
        self._count = count
        self.block_tokens = block_tokens
        self.tokens = -(-PROBE_TOKENS // block_tokens) * block_tokens
        self._prefix = f"kvkeep-probe-{uuid.uuid4().hex}"
        self._request_id = ""
        self._state = _State.DUE
        self._since = 0.0
        self._tries = 0
        self._first_wait: float | None = None
        self._compared = threading.Event()
        self.value_types: set[torch.dtype | None] = set()
        if engine is None:
            self.skip("vLLM's engine was not found, so new weights are not noticed either")
            return
        model = engine.config.model_config
        self.value_types = engine.value_types()
        known = [each for each in self.value_types if each is not None]
        if not known:
            self.skip("the values of its KV cache are packed with their scales")
        elif model.runner_type != "generate" or getattr(model, "is_diffusion", False):
            self.skip("its model does not generate token by token")
        elif model.max_model_len <= self.tokens + _EXTRA_TOKENS:
            self.skip("its context is shorter than the probe")
        else:
            usual = tolerance_of(model.dtype, *known, quantized=model.quantization is not None)
            self._comparison = Comparison(usual if tolerance is None else tolerance, log)
            self._positions = engine.probe_positions()
            self._position_comparison = Comparison(max(TOLERANCE, tolerance or 0), log)

    @property
    def has_passed(self) -> bool:
        return self._state is _State.PASSED

    @property
    def has_failed(self) -> bool:
        return self._state is _State.FAILED

    def is_request(self, request_id: str) -> bool:
        return request_id.startswith(self._prefix)

    def skip(self, why: str) -> None:
        """Lets the engine load and save without a comparison."""
        if self._state not in (_State.PASSED, _State.FAILED):
            log.warning("kvkeep: this engine's KV cache is not compared with the stored one: %s", why)
            self._state = _State.PASSED

    def start(self) -> None:
        """Adds the request to the engine if it is due. Call this while another request arrives."""
        if self._state is not _State.DUE:
            return
        if self._tries == _TRIES:
            self.skip(f"the probe was lost {_TRIES} times")
            return
        self._tries += 1
        self._state = _State.COMPUTING
        self._since = time.monotonic()
        self._request_id = f"{self._prefix}-{self._tries}"
        self._add_request(self._request_id)

    def _add_request(self, request_id: str) -> None:
        if self._engine is not None:
            vocabulary = self._engine.config.model_config.get_vocab_size()
            self._engine.compute(request_id, probe_ids(self.tokens + _EXTRA_TOKENS, vocabulary))

    def after_step(self, is_idle: bool) -> None:
        now = time.monotonic()
        if self._state is _State.COMPUTING and self._engine is not None:
            request = self._engine.request(self._request_id)
            if request is not None and not request.is_finished():
                self._since = now
            elif now - self._since > _RESULT_WAIT:
                self._state = _State.DUE
        elif is_idle and self._state is _State.COMPARING and self.is_worth_waiting():
            # Otherwise the engine would spin, and keep the GIL from the thread that it waits for.
            self._compared.wait(0.002)

    def is_worth_waiting(self) -> bool:
        """Returns whether the verdict is about to come, so that a prompt should wait for it."""
        if self._state in (_State.DUE, _State.FAILED):
            return False
        now = time.monotonic()
        if self._binding.is_starting:
            self._first_wait = self._first_wait or now
            return now - self._first_wait < self._max_wait
        if self._state is _State.COMPARING:
            return self._binding.is_ready and now - self._since < self._max_wait
        return self._binding.is_ready and self._state is _State.COMPUTING

    def compare_bytes(self, memory: bytearray) -> None:
        """Takes the probe's KV cache in the order in which vLLM offloads it. All its values must have one type."""
        if self._state in (_State.DUE, _State.COMPUTING):
            (value_type,) = self.value_types
            self.compare(Sketch.of(torch.frombuffer(memory, dtype=value_type).chunk(MAX_BANDS)))

    def compare(self, computed: Sketch) -> None:
        """Takes the probe's KV cache. Never waits."""
        if self._state in (_State.DUE, _State.COMPUTING):
            self._state = _State.COMPARING
            self._since = time.monotonic()
            threading.Thread(target=self._compare, args=(computed,), name="kvkeep-probe", daemon=True).start()

    def cancel(self) -> None:
        """Ends the probe without a verdict, because its result could come from other weights than the identity's."""
        self._state = _State.FAILED

    def _matches(self, namespace: kvkeep.Namespace, computed: Sketch) -> bool:
        note, early, late = self._positions
        call = kvkeep.Call(deadline=_CALL_SECONDS)
        if not self._comparison.with_probe(namespace, computed, call):
            return False
        return self._position_comparison.with_probe(namespace, early, call, late, note)

    def _compare(self, computed: Sketch) -> None:
        while self._state is _State.COMPARING:
            try:
                if (namespace := self._binding.wait(_CALL_SECONDS)) is not None:
                    is_equal = self._matches(namespace, computed)
                    if not is_equal:
                        self._count("probe_mismatches")
                    self._state = _State.PASSED if is_equal else _State.FAILED
                    break
            except kvkeep.Error as e:
                if not e.retryable and e.kind != "stale_weights":
                    self.skip(str(e))
            time.sleep(_PAUSE)
        self._compared.set()
