"""Knows how much of a request's KV cache the engine can vouch for, when other connectors load into it too.

The identity and the probe cover only what this engine computes. What another connector loads, and everything that is
computed from it, is vouched for once vLLM has confirmed the load, and only if that connector is trusted to deliver the
same computation. vLLM's own cache passes such blocks on, so each block remembers the loads on which it depends.

Until 0.35, vLLM answers a failed synchronous load by computing the same blocks again while the request keeps running.
That does not clear them: steps in flight, requests that share them, and the model runner for GPUs do not all start over.
"""

from __future__ import annotations

import functools
import logging
import math
import sys
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from .engine import Engine, wrap
from .layout import NULL_BLOCK
from .releases import detached_states, loading_methods

log = logging.getLogger("vllm.kvkeep")

EVERYTHING = sys.maxsize
"""More tokens than any request has."""
_NIXL = ("NixlConnector", "NixlPullConnector", "NixlPushConnector")


@dataclass(slots=True, eq=False)
class _Load:
    """A load from another source."""

    vouched: int
    """The position up to which KV cache that depends on it may be stored. It only grows."""
    is_trusted: bool


@dataclass(slots=True)
class _Admission:
    """vLLM is looking for the blocks of a request, which is new or was preempted."""

    local_tokens: int
    is_async: bool
    external_tokens: int = 0
    loads: list[_Load] = field(default_factory=list)


@dataclass(slots=True)
class _Origin:
    """Where the KV cache of a request comes from."""

    loads: frozenset[_Load] = frozenset()
    former_loads: frozenset[_Load] = frozenset()
    """Those from before its preemptions."""
    running_loads: Collection[_Load] = ()
    """Its asynchronous ones."""
    admission: _Admission | None = None


@dataclass(slots=True)
class _StepLoad:
    """A synchronous load of a trusted connector, which the result of its step confirms."""

    load: _Load
    request_id: str
    block_ids: list[int]


def connectors_in(connector: Any) -> Iterator[Any]:
    """Yields those that a MultiConnector contains, or the connector itself."""
    if not hasattr(connector, "_connectors"):
        yield connector
    for inner in getattr(connector, "_connectors", ()):
        yield from connectors_in(inner)


def _is_known_to_match(config: Any) -> bool:
    options = config.kv_connector_extra_config
    if config.kv_connector in _NIXL:
        # The handshake compares the release, the model, its types and the attention backend.
        return bool(options.get("enforce_handshake_compat", True))
    return config.kv_connector == "KVKeepConnector" and not options.get("near")


def _least(loads: Collection[_Load]) -> int:
    return min((load.vouched for load in loads), default=EVERYTHING)


def _in_doubt(loads: Collection[_Load]) -> frozenset[_Load]:
    return frozenset(load for load in loads if load.vouched < EVERYTHING)


class Provenance:
    """Used by the scheduler's thread only. It costs nothing in an engine without other sources."""

    def __init__(self, engine: Engine | None, trusted: Collection[str]):
        """`trusted`: the option `trusted_connectors`."""
        self._engine: Any = engine
        self._trusted = trusted
        self._origins: WeakKeyDictionary[Any, _Origin] = WeakKeyDictionary()
        self._marks: dict[int, frozenset[_Load]] = {}
        """The loads on which a block of vLLM's pool depends, until it is written again."""
        self._admitted: dict[str, Any] = {}
        """The requests that have got their blocks since the last step was built."""
        self._step_loads: dict[int, list[_StepLoad]] = {}
        """By the id of their step."""
        self._block_tokens: dict[int, int] = {}
        """Of each group in vLLM's prefix cache."""
        self._smallest_block = 1
        self._warned_of: set[str] = set()
        self._has_failed = False

    def vouched_tokens(self, request: Any, since_arrival: bool = False) -> int:
        """Returns how many of its first tokens may be stored now. `since_arrival`: they can have been copied before a preemption."""
        if self._has_failed:
            return 0
        if not self._origins or (origin := self._origins.get(request)) is None:
            return EVERYTHING
        if origin.admission is not None and request.is_finished():
            # It can have ended with blocks for a load that vLLM has not begun.
            return 0
        return _least(origin.loads | origin.former_loads if since_arrival else origin.loads)

    def watch(self, is_own: Callable[[Any], bool], has_other_sources: Callable[[bool], bool] = bool) -> None:
        """Both functions are called before the first step. `is_own`: whether a connector is the caller's, or contains it.
        `has_other_sources`: is told whether there are other connectors, and adds the sources for which the caller uses `distrust`."""

        def begin(connector: Any) -> None:
            others = [each for each in connectors_in(connector) if not is_own(each)]
            if has_other_sources(bool(others)):
                self._follow(connector, others)

        if self._engine is not None:
            self._engine.before_first_step(self.safely(begin))

    def is_trusted(self, name: str) -> bool:
        return name in self._trusted

    def distrust(self, request: Any, position: int) -> None:
        """Call this while the own connector begins a load whose tokens are in doubt from this position on."""
        admission = self._origins[request].admission
        assert admission is not None
        admission.loads.append(_Load(max(position, admission.local_tokens), is_trusted=False))

    def warn_of(self, source: str) -> None:
        if source not in self._warned_of:
            self._warned_of.add(source)
            log.warning(
                "kvkeep: blocks that %s loads are not saved, nor are those that are computed from them. If it only delivers "
                "what this model computes with these settings, add it to the option trusted_connectors",
                source,
            )

    def safely(self, observe: Callable[..., None]) -> Callable[..., None]:
        """An error must not reach the engine, and leaves every block in doubt."""

        def safe(*args: Any, **kwargs: Any) -> None:
            try:
                if not self._has_failed:
                    observe(*args, **kwargs)
            except Exception:
                self._has_failed = True
                log.exception(
                    "kvkeep: this engine saves no more blocks, because it has lost track of other connectors' loads"
                )

        return safe

    def before(self, owner: object, method: str, observe: Callable[..., None]) -> None:
        """Shows `observe` the arguments of each call."""
        safe = self.safely(observe)

        def observe_and_call(call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            safe(*args, **kwargs)
            return call(*args, **kwargs)

        wrap(owner, method, observe_and_call)

    def _follow(self, connector: Any, others: list[Any]) -> None:
        self._block_tokens = self._engine.block_tokens()
        self._smallest_block = math.gcd(*self._block_tokens.values())
        note_lookup = self.safely(self._on_lookup)

        def look_up(call: Callable[..., Any], request: Any, num_computed_tokens: int, *args: Any, **kwargs: Any) -> Any:
            result = call(request, num_computed_tokens, *args, **kwargs)
            note_lookup(request, num_computed_tokens, result)
            return result

        wrap(connector, "get_num_new_matched_tokens", look_up)
        self.before(connector, "update_state_after_alloc", self._on_blocks)
        self.before(connector, "build_connector_meta", self._on_step)
        self.before(connector, "update_connector_output", self._on_transfers)
        # Requests end, and save their last blocks, before vLLM shows the step's result to its connectors.
        self.before(self._engine.scheduler, "update_from_output", self._on_result)
        for other in others:
            config = other._kv_transfer_config
            is_trusted = self.is_trusted(config.kv_connector) or _is_known_to_match(config)
            for method in loading_methods(other):
                self.before(other, method, functools.partial(self._on_load, config.kv_connector, is_trusted))

    # vLLM's calls, in their order.

    def _on_lookup(self, request: Any, local_tokens: int, result: tuple[int | None, bool]) -> None:
        self._origins.setdefault(request, _Origin()).admission = _Admission(local_tokens, result[1])

    def _on_blocks(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        # After an asynchronous load, vLLM calls this again without a lookup.
        if (origin := self._origins.get(request)) is not None and origin.admission is not None:
            origin.admission.external_tokens = num_external_tokens
            self._admitted[request.request_id] = request

    def _on_load(self, source: str, is_trusted: bool, request: Any, blocks: Any, tokens_or_range: Any) -> None:
        if tokens_or_range:
            admission = self._origins[request].admission
            assert admission is not None
            admission.loads.append(_Load(admission.local_tokens, is_trusted))
            if not is_trusted:
                self.warn_of(source)

    def _on_step(self, step: Any) -> None:
        for copy in step.kv_cache_block_copies or ():
            self._mark(copy.dst_block_id, self._marks.get(copy.src_block_id, frozenset()))
        if not (self._admitted or self._marks):
            return
        # In vLLM's order, because a request can hit the blocks that an earlier one of the same step writes.
        for request_id, tokens in step.num_scheduled_tokens.items():
            request = self._engine.request(request_id)
            start = request.num_computed_tokens
            if self._admitted.pop(request_id, None) is not None:
                self._admit(request, step)
            elif (start - 1) // self._smallest_block != (start + tokens - 1) // self._smallest_block:
                self._mark_from(request, start, self._origins[request].loads)
        for request_id, block_id in detached_states(step):
            self._mark(block_id, _in_doubt(self._origins[self._engine.request(request_id)].loads))
        while self._admitted:
            self._admit(self._admitted.popitem()[1], step)

    def _on_result(self, step: Any, output: Any) -> None:
        transfers = output.kv_connector_output
        invalid = transfers.invalid_block_ids if transfers else ()
        for each in self._step_loads.pop(id(step), ()):
            if transfers and each.request_id in transfers.failed_recving:
                continue
            # vLLM accepts such errors only for models with a single group.
            positions = (index * self._smallest_block for index, block in enumerate(each.block_ids) if block in invalid)
            each.load.vouched = max(each.load.vouched, next(positions, EVERYTHING))

    def _on_transfers(self, transfers: Any) -> None:
        for request in map(self._engine.request, transfers.finished_recving or ()):
            if request is not None and not request.is_finished() and (origin := self._origins.get(request)):
                # vLLM has reduced the request's tokens to those that have arrived on all workers.
                for load in origin.running_loads:
                    if load.is_trusted or request.num_computed_tokens <= load.vouched:
                        load.vouched = EVERYTHING
                origin.running_loads = ()

    # The blocks.

    def _admit(self, request: Any, step: Any) -> None:
        origin = self._origins[request]
        admission = origin.admission
        assert admission is not None
        local = admission.local_tokens
        # Connectors are not told of a hit's last, partial block.
        inherited = self._loads_within(
            request, local if admission.external_tokens else max(local, request.num_computed_tokens)
        )
        origin.admission = None
        origin.former_loads = _in_doubt(origin.former_loads | origin.loads)
        origin.loads = inherited.union(admission.loads)
        trusted = [load for load in admission.loads if load.is_trusted]
        if admission.is_async:
            origin.running_loads = admission.loads
            # No other request finds these blocks before vLLM has confirmed them.
            self._mark_from(request, local, origin.loads.difference(trusted))
            return
        self._mark_from(request, local, origin.loads)
        for load in trusted:
            table = self._engine.block_tables(request.request_id)[0]
            self._step_loads.setdefault(id(step), []).append(_StepLoad(load, request.request_id, list(table)))

    def _loads_within(self, request: Any, tokens: int) -> frozenset[_Load]:
        if not self._marks:
            return frozenset()
        tables = self._engine.block_tables(request.request_id)
        return frozenset(
            load
            for group, size in self._block_tokens.items()
            for index in range(min(len(tables[group]), math.ceil(tokens / size)))
            for load in self._marks.get(tables[group][index], ())
            if load.vouched < (index + 1) * size
        )

    def _mark_from(self, request: Any, position: int, loads: Collection[_Load]) -> None:
        if (in_doubt := _in_doubt(loads)) or self._marks:
            tables = self._engine.block_tables(request.request_id)
            for group, size in self._block_tokens.items():
                for index in range(position // size, len(tables[group])):
                    self._mark(tables[group][index], in_doubt)

    def _mark(self, block_id: int, loads: frozenset[_Load]) -> None:
        if loads and block_id != NULL_BLOCK:
            self._marks[block_id] = loads
        else:
            self._marks.pop(block_id, None)
