"""Fits a restored cache to each call of a model.

The wrapper is on the class, because hooks would miss a store of a configuration, a closed store, a copy of the model,
and a compiled model.
"""

from __future__ import annotations

import functools
import weakref
from typing import Any

import torch
from torch._dynamo import eval_frame
from transformers import PreTrainedModel

from .contents import Contents
from .inputs import Inputs, by_name

_INPUTS: weakref.WeakKeyDictionary[PreTrainedModel, Inputs] = weakref.WeakKeyDictionary()


@functools.cache
def wrap_calls() -> None:
    """Calls without a cache from `restore` pass through unchanged."""
    original = vars(PreTrainedModel).get("__call__")
    fit = torch.compiler.disable(_fit)

    def __call__(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        # Within a compiled function, reading the token ids would break the graph.
        if not torch.compiler.is_compiling():
            args, kwargs = fit(self, args, kwargs)
        if original is not None:
            return original(self, *args, **kwargs)
        return super(PreTrainedModel, self).__call__(*args, **kwargs)

    # The graph of `torch.compile(model)` then begins at `forward`, as it does without the wrapper.
    if skip_code := getattr(eval_frame, "skip_code", None):
        skip_code(__call__.__code__)
    PreTrainedModel.__call__ = __call__


def inputs_of(model: PreTrainedModel) -> Inputs:
    if model not in _INPUTS:
        _INPUTS[model] = Inputs(model.config, model)
    return _INPUTS[model]


def _fit(model: PreTrainedModel, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any]:
    if (contents := Contents.among(*args, *kwargs.values())) is None or not contents.is_for(model):
        return args, kwargs
    inputs = by_name(model, args, kwargs)
    fitted = contents.before_forward(inputs, inputs_of(model))
    return (args, kwargs) if fitted is inputs else ((), fitted)
