"""Takes a snapshot of a model's state, and checks quickly whether it still holds.

A script can change weights, adapters or the configuration between two calls, after which stored blocks no longer
fit.
"""

from __future__ import annotations

import copy
import itertools
import re
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from transformers import PreTrainedConfig

from ..comparison import sample_of
from ..identity import digest_of, model_settings

HARMLESS_IN_MODELS = ("architectures", "dtype")
"""`save_pretrained` writes them. The classes of the modules and the types of the tensors count instead."""
_HARMLESS_IN_ADAPTERS = frozenset(
    ["base_model_name_or_path", "revision", "inference_mode", "peft_version", "auto_mapping", "runtime_config"]
)
_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module())) | {"_is_hf_initialized", "_caches", "kwargs"}
_CONTAINERS = (torch.nn.ModuleDict, torch.nn.ParameterDict)
_ONLY_IN_TRAINING = re.compile("dropout|pdrop|layerdrop|jitter|gradient_checkpointing")
_OBSERVERS = ("kvkeep.", "transformers.")
"""Packages whose hooks change no value."""
_NUMBERS = itertools.count(1)
"""Unique, so that threads which notice changes at the same time cannot give two of them one number."""


class Stamp(NamedTuple):
    """Changes when a tensor is replaced or written, except through `.data`."""

    storage: weakref.ref[Any] | None
    """Tells a new tensor from a freed one at the same address. PyTorch cannot swap a tensor with weak references."""
    mark: tuple[int, int]
    device: torch.device

    @classmethod
    def of(cls, tensor: torch.Tensor) -> Stamp:
        mark = _mark(tensor)
        return cls(weakref.ref(tensor.untyped_storage()) if mark[0] else None, mark, tensor.device)


class Tensors(NamedTuple):
    """What can be read quickly of all parameters and buffers."""

    stamps: list[Stamp]
    sample: bytes
    merged: list[list[str]]
    """The adapters that PEFT has added to the weights of each layer."""
    number: int = 0
    """Of the latest change."""
    unseen_writes: int = 0
    """The number of the latest change after which stamps prove nothing: a write through `.data`."""

    def after(self, before: Tensors) -> Tensors:
        has_same_stamps = self.stamps == before.stamps
        is_unseen = (has_same_stamps and self.sample != before.sample) or self.merged != before.merged
        number = next(_NUMBERS) if is_unseen or not has_same_stamps else before.number
        return self._replace(number=number, unseen_writes=number if is_unseen else before.unseen_writes)

    def are_still(self, first: Tensors) -> bool:
        """Returns whether nothing has happened to them, except for a move to another device."""
        return self.number == first.number or (
            (self.sample, self.unseen_writes, len(self.stamps))
            == (first.sample, first.unseen_writes, len(first.stamps))
            and all(a == b or a.device != b.device for a, b in zip(self.stamps, first.stamps, strict=True))
        )


class State:
    """Everything that can be read quickly. It never changes."""

    def __init__(
        self, config: PreTrainedConfig, model: torch.nn.Module | None, before: State | None, *, is_in_pass: bool = False
    ):
        self._config = config
        self._model = model
        modules = list(model.modules()) if model is not None else []
        self._children = [module._modules for module in modules if module._modules or type(module) in _CONTAINERS]
        self._child_list = list(_values(self._children))
        self._hook_tables = [table for m in modules for table in (m._forward_hooks, m._forward_pre_hooks)]
        self._hook_ids = list(itertools.chain.from_iterable(self._hook_tables))
        self._tables = [table for m in modules for table in (m._parameters, m._buffers) if table]
        self._tables += [m._parameters for m in modules if type(m) in _CONTAINERS and not m._parameters]
        tensors = self._tensors()
        stamps = [Stamp.of(tensor) for tensor in tensors]
        self._marks = [stamp.mark for stamp in stamps]
        self._storages = [stamp.storage for stamp in stamps if stamp.storage is not None]
        self._settings = model_settings(config)
        self._lasting_settings: object = before._lasting_settings if before and is_in_pass else self._settings
        """The settings last seen between calls. An early exit changes the configuration for single passes."""
        self._is_temporary = self._settings != self._lasting_settings
        self._adapters = {id(m): (vars(m), len(vars(m)), _attributes(m)) for m in modules if _is_of_peft(m)}
        self._random = [(vars(m), name) for m in modules for name in _random_settings(m)]

        self.hooks = tuple(n for table in self._hook_tables for n, hook in table.items() if not _is_observer(hook))
        """The hooks that could change values. They have no identity, so only a probe can vouch for them."""
        self._configs: dict[str, Any] = dict(getattr(model, "peft_config", {}))
        self._used: set[str] = set()
        self.parts = list(self._walk(model, "", frozenset())) if model is not None else []
        """The modules that compute, by the names that they would have without the adapters that are not in use."""
        merged = [each["merged_adapters"] for *_, each in self._adapters.values() if each.get("merged_adapters")]
        self.configuration = digest_of(self._describe())
        self.structure = digest_of(" ".join(f"{part.path}:{type(part.module).__name__}" for part in self.parts))

        self.tensors = Tensors(stamps, sample_of(tensors), merged)
        self.number: int = 0
        """Of the latest change."""
        if before is not None:
            self.tensors = self.tensors.after(before.tensors)
            self.number = before.number if self.key == before.key else next(_NUMBERS)

    @property
    def key(self) -> tuple[int, str, str, tuple[int, ...]]:
        """States of one model with the same key compute the same."""
        return self.tensors.number, self.configuration, self.structure, self.hooks

    def holds(self, *, thoroughly: bool) -> bool:
        """`thoroughly`: also read the configuration and a row of each tensor, which waits for a GPU."""
        tensors = self._tensors()
        return (
            list(map(_mark, tensors)) == self._marks
            and None not in [storage() for storage in self._storages]
            and list(_values(self._children)) == self._child_list
            and list(itertools.chain.from_iterable(self._hook_tables)) == self._hook_ids
            and all(len(now) == size and known.items() <= now.items() for now, size, known in self._adapters.values())
            and (not (thoroughly or self._is_temporary) or model_settings(self._config) == self._settings)
            and (not thoroughly or sample_of(tensors) == self.tensors.sample)
        )

    def obstacle(self) -> str:
        """Says why the KV cache does not follow from the tokens at the moment, if that is so."""
        if any(values["training"] and values[name] for values, name in self._random):
            return "the model is in training mode with dropout or gradient checkpointing: call model.eval()"
        if any(getattr(self._configs[name], "alora_invocation_tokens", None) for name in self._used):
            return "with an activated LoRA, the keys of a token depend on the tokens after it"
        return ""

    def _tensors(self) -> list[torch.Tensor]:
        return _with_memory(_values(self._tables))

    def _walk(self, module: Any, path: str, idle: frozenset[str]) -> Iterator[Part]:
        """`idle`: the adapters that the enclosing layer of PEFT does not use."""
        if "_disable_adapters" in vars(module) or "_active_adapter" in vars(module):
            own = {name for child in module.children() if type(child) in _CONTAINERS for name in child}
            used = set(getattr(module, "merged_adapters", ()))
            used.update(() if module.disable_adapters else module.active_adapters)
            idle = frozenset(own - used if all(map(_is_plain_lora, self._configs.values())) else ())
            inner = module._modules.get("base_layer", module._modules.get("original_module"))
            if own and own == idle and inner is not None:
                yield from self._walk(inner, path, frozenset())
                return
            self._used.update((own - idle) & set(self._configs))
        skipped = idle if type(module) in _CONTAINERS else frozenset()
        attributes = self._adapters[id(module)][2] if id(module) in self._adapters else {}
        yield Part(path, module, skipped, {name: _without(value, idle) for name, value in attributes.items()})
        for name, child in module._modules.items():
            if child is not None and name not in skipped:
                yield from self._walk(child, f"{path}.{name}", idle)

    def _describe(self) -> object:
        settings: Any = self._settings
        configs = {name: _without(self._configs[name].to_dict(), _HARMLESS_IN_ADAPTERS) for name in self._used}
        return {
            "model": {name: value for name, value in settings.items() if name not in HARMLESS_IN_MODELS},
            "adapters": configs,
            "layers": {part.path: part.attributes for part in self.parts if part.attributes},
        }


class Part(NamedTuple):
    """A module, without its children."""

    path: str
    module: torch.nn.Module
    skipped: frozenset[str]
    """Its entries that belong to adapters which are not in use."""
    attributes: dict[str, Any]
    """Of a layer of PEFT: which adapters are active, disabled or merged, their scales, and so on."""

    def values(self) -> Iterator[tuple[str, object]]:
        """Yields the parameters and buffers, and what a quantized module keeps elsewhere."""
        module: Any = self.module
        found: dict[str, object] = {}
        if type(module)._save_to_state_dict is not torch.nn.Module._save_to_state_dict:
            module._save_to_state_dict(found, "", True)
        for name, value in (found | module._parameters | module._buffers).items():
            if value is not None and name not in self.skipped:
                yield f"{self.path}.{name}", value


def _with_memory(tensors: Iterable[Any]) -> list[torch.Tensor]:
    """Replaces the wrappers of quantization and sharding, which have no memory of their own, with their contents."""
    found = []
    for tensor in tensors:
        if type(tensor) is not torch.nn.Parameter and hasattr(tensor, "__tensor_flatten__"):
            found += _with_memory(getattr(tensor, name) for name in tensor.__tensor_flatten__()[0])
        elif isinstance(tensor, torch.Tensor):
            found.append(tensor)
    return found


def _mark(tensor: torch.Tensor) -> tuple[int, int]:
    if tensor.is_meta:
        # Offloading replaces these tensors in every forward pass.
        return 0, 0
    return tensor.data_ptr(), 0 if tensor.is_inference() else tensor._version


def _values(tables: list[Any]) -> Iterator[Any]:
    return itertools.chain.from_iterable([table.values() for table in tables])


def _is_of_peft(module: torch.nn.Module) -> bool:
    return type(module).__module__.startswith("peft.") or hasattr(type(module), "adapter_layer_names")


def _is_plain_lora(config: Any) -> bool:
    """Returns whether an adapter has no effect while it is not in use. Routers also read inactive adapters."""
    return config.peft_type == "LORA" and getattr(config, "arrow_config", None) is None


def _is_observer(hook: object) -> bool:
    return (getattr(hook, "__module__", None) or "").startswith(_OBSERVERS)


def _attributes(module: torch.nn.Module) -> dict[str, Any]:
    attributes = {name: value for name, value in vars(module).items() if name not in _OF_EVERY_MODULE}
    return {name: copy.deepcopy(value) for name, value in attributes.items() if _is_plain(value)}


def _is_plain(value: object) -> bool:
    if isinstance(value, dict | list | tuple | set):
        return all(map(_is_plain, value.values() if isinstance(value, dict) else value))
    return value is None or isinstance(value, bool | int | float | str)


def _without(value: Any, names: frozenset[str]) -> Any:
    if isinstance(value, dict):
        return {name: each for name, each in value.items() if name not in names}
    if isinstance(value, set):
        return value - names
    return [value] if isinstance(value, str) else value


def _random_settings(module: torch.nn.Module) -> list[str]:
    if isinstance(module, torch.nn.modules.dropout._DropoutNd):
        return ["p"]
    return [name for name, v in vars(module).items() if isinstance(v, int | float) and _ONLY_IN_TRAINING.search(name)]
