"""Calls from the connector in vLLM's scheduler to the connectors in its workers.

Only the workers have the model and its KV cache, so the scheduler's side asks them once, before the first step.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

from vllm.distributed.kv_transfer import get_kv_transfer_group

from .layout import Stage
from .messages import Step
from .releases import Unsupported
from .values import PageValues, page_values_of


class Workers:
    """The connectors in the workers that have the same options as the scheduler's."""

    def __init__(self, call: Callable[..., list[Any]], options: dict[str, Any]):
        """`call`: vLLM's `collective_rpc`."""
        self._call = call
        self._options = options

    def stages(self) -> list[Stage]:
        """Raises Unsupported."""
        answers = self._call(_stage_of_worker, args=(self._options,))
        if None in answers:
            raise Unsupported(
                "the connector of a worker was not found, because another one than MultiConnector wraps it"
            )
        found = dict(answers)
        return [found[stage] for stage in sorted(found)]

    def begin(self, stages: Sequence[Stage]) -> None:
        """Lets the workers register their memory. Raises Unsupported if one of them cannot."""
        for problem in self._call(_begin_in_worker, args=(self._options, stages)):
            if problem is not None:
                raise Unsupported(problem)

    def finish_loads(self) -> bool:
        """Returns whether nothing but the steps writes to the KV cache any more."""
        return all(self._call(_finish_loads_in_worker, args=(self._options,)))

    def page_values(self) -> list[list[list[PageValues]]]:
        """Returns the pages by worker and group, whichever connector the workers have."""
        return self._call(_page_values_of_worker)


def _page_values_of_worker(worker: Any) -> list[list[PageValues]]:
    return page_values_of(worker.vllm_config, get_kv_transfer_group()._kv_cache_config)


def _finish_loads_in_worker(worker: Any, options: dict[str, Any]) -> bool:
    return bool(_connector_of_worker(options).finish_loads())


def _connector_of_worker(options: dict[str, Any]) -> Any:
    waiting = [get_kv_transfer_group()]
    for connector in waiting:
        # A MultiConnector contains further connectors.
        waiting += getattr(connector, "_connectors", ())
        if hasattr(connector, "begin_worker") and connector._kv_transfer_config.kv_connector_extra_config == options:
            return connector
    return None


def _stage_of_worker(worker: Any, options: dict[str, Any]) -> tuple[int, Stage] | None:
    parallel = worker.vllm_config.parallel_config
    connector = _connector_of_worker(options)
    per_stage = parallel.tensor_parallel_size * parallel.prefill_context_parallel_size
    return None if connector is None else (parallel.rank // per_stage, connector.stage)


def _begin_in_worker(worker: Any, options: dict[str, Any], stages: Sequence[Stage]) -> str | None:
    if not hasattr(worker.model_runner, "execute_model"):
        return "this release's model runner has no execute_model, so it could overwrite blocks that are being saved"
    connector = _connector_of_worker(options)
    problem: str | None = connector.begin_worker(stages)
    if problem is None:
        fence_first(worker.model_runner, connector)
    return problem


def fence_first(runner: Any, connector: Any) -> None:
    """vLLM's runner zeroes new blocks and copies states into them before it calls `handle_preemptions`. A save that
    still reads such a block must be fenced before that."""
    execute = runner.execute_model

    @functools.wraps(execute)
    def fence_and_execute(scheduler_output: Any, *args: Any, **kwargs: Any) -> Any:
        waiting = [scheduler_output.kv_connector_metadata]
        for metadata in waiting:
            if isinstance(metadata, Step):
                # The step of a second KVKeepConnector can only cause a needless fence.
                connector.handle_preemptions(metadata)
            elif isinstance(inner := getattr(metadata, "metadata", None), tuple):
                waiting += inner
        return execute(scheduler_output, *args, **kwargs)

    runner.execute_model = fence_and_execute
