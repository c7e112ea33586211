"""The inputs of a model of transformers other than token ids: which tokens depend on them, and which are refused."""

from __future__ import annotations

import hashlib
import inspect
import re
import weakref
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
import transformers

from ..identity import digest_of
from .digest import bytes_of

UNKNOWN = -1
"""In place of a token whose KV cache does not follow from the token ids, or differs between the rows of a batch."""
_PER_TOKEN = ("input_ids", "position_ids", "cache_position", "token_type_ids", "mm_token_type_ids")
"""Inputs whose last dimension is the tokens of a forward pass."""
_PLACEHOLDER = re.compile(r".*(image|img|video|audio|speech|vision|media).*token_(id|index)")
_ENCODER = re.compile(r"(vision|visual|image|video|audio|speech).*config")
_NOT_MEDIA_NAMES = """input_ids inputs_embeds attention_mask position_ids cache_position token_type_ids
    mm_token_type_ids labels shift_labels num_items_in_batch logits_to_keep past_key_values offset_mapping
    special_tokens_mask length"""
_NOT_MEDIA = frozenset(_NOT_MEDIA_NAMES.split())
"""Inputs that `irregularity` checks, that follow from the token ids, or that do not affect the KV cache."""
_NOT_CAUSAL = ("git", "paligemma", "pi0")
_CROSS_ATTENTION = ("is_encoder_decoder", "add_cross_attention", "cross_attention_layers", "cross_layer_interval")
_ARGUMENT = "pass what the processor returned as `inputs=` to restore and save"


class Unsupported(ValueError):
    """The cache of this model, or this cache, cannot be stored in blocks of tokens."""


class Prompt(NamedTuple):
    """What the further inputs of a prompt mean for its blocks."""

    shared: int
    """Only this many tokens can be identified."""
    why: str = ""
    """Why the others cannot."""
    media: range = range(0)
    """From the first placeholder to the last one."""
    digest: bytes = b""
    """Of the inputs that replace the placeholders."""


class Inputs:
    """The inputs of one model."""

    def __init__(self, config: transformers.PreTrainedConfig, model: torch.nn.Module | None):
        """Raises Unsupported if the KV cache of a token depends on more than the inputs up to this token."""
        text = config.get_text_config(decoder=True)
        for each in (config, text):
            if any(getattr(each, name, None) for name in _CROSS_ATTENTION):
                raise Unsupported(f"{config.model_type} has cross-attention, so its cache depends on more than tokens")
            if (
                each.model_type in _NOT_CAUSAL
                or getattr(each, "is_causal", True) is False
                or getattr(each, "prefix_lm", False)
                or getattr(each, "use_bidirectional_attention", None) in (True, "all")
            ):
                raise Unsupported(f"in {config.model_type}, the keys of a token depend on the tokens after it")
        self.config = config
        settings = list(_settings(config))
        self._placeholders = frozenset(v for name, v in settings if _PLACEHOLDER.fullmatch(name) and type(v) is int)
        self._has_encoder = any(_ENCODER.fullmatch(name) and value for name, value in settings)
        modules = model.modules() if model is not None else ()
        self.positioned: weakref.WeakSet[Any] = weakref.WeakSet(m for m in modules if "rope_deltas" in vars(m))
        """Modules with M-RoPE. They remember by how much the images of the latest prompt shift all later positions."""
        if model is None and self._has_encoder and "mrope_section" in (getattr(text, "rope_parameters", None) or {}):
            raise Unsupported(f"{config.model_type} keeps positions outside its cache: pass the model itself")

    def of_prompt(self, ids: list[int], inputs: Mapping[str, Any] | None) -> Prompt:
        """Raises Unsupported for inputs that are refused, and ValueError for those of another prompt."""
        described = len(ids)
        if inputs is not None:
            if why := self.irregularity(inputs, 0, check_positions=True):
                raise Unsupported(f"a cache with {why} is not shared: compute this prompt without the store")
            if inputs.get("input_ids") is not None:
                own = torch.as_tensor(inputs["input_ids"]).flatten().tolist()
                if own[: len(ids)] != ids[: len(own)]:
                    raise ValueError("inputs must describe the prompt from its start, but its input_ids are others")
                described = len(own)
        places = self.places(ids)
        media = range(places[0], places[-1] + 1) if places else range(0)
        if inputs is None and self._has_encoder and not self._placeholders:
            return Prompt(0, f"it is unknown which prompts of this model contain images or audio: {_ARGUMENT}")
        if inputs is None or not has_media(inputs):
            if not places:
                return Prompt(len(ids))
            return Prompt(places[0], f"nothing from the first image, video or audio on is shared: {_ARGUMENT}", media)
        further = {name: _content(value) for name, value in media_of(inputs).items()}
        if not places:
            return Prompt(0, f"a prompt with {', '.join(further)} but without placeholder tokens is not shared")
        shared = next((n for n in places if n >= described), len(ids))
        why = "nothing from a placeholder token on that `inputs` does not describe is shared"
        if described < shared and self.misplaces_answer(ids[:described]):
            shared = described
            why = "with M-RoPE, the answer to a prompt that ends with media is not shared"
        return Prompt(shared, why if shared < len(ids) else "", media, bytes.fromhex(digest_of(further)))

    def places(self, ids: list[int]) -> list[int]:
        """Returns the positions of the placeholders."""
        return [n for n, token in enumerate(ids) if token in self._placeholders] if self._placeholders else []

    def misplaces_answer(self, prompt: list[int]) -> bool:
        """`generate` continues each axis of M-RoPE from the last token, but text in a prompt follows the largest."""
        return bool(self.positioned and self.places(prompt[-1:]))

    def regular_ids(self, inputs: Mapping[str, Any], past: int, *, check_positions: bool = False) -> list[int]:
        """Returns the token ids, with UNKNOWN from the first irregular one on. `past`: tokens before these.
        `check_positions`: also those of M-RoPE, which have three dimensions, and which media shift."""
        if (ids := inputs.get("input_ids")) is None:
            return [UNKNOWN] * int(inputs["inputs_embeds"].shape[1])
        count = ids.shape[1]
        mask = inputs.get("attention_mask")
        if len(ids) > 1:
            count = _leading(ids == ids[0])
        if isinstance(mask, torch.Tensor) and mask.dim() == 2:
            count = min(count, max(0, _leading(mask != 0) - past))
            mask = None
        first: dict[str, Any] = sliced(inputs, slice(count)) | {"attention_mask": mask}
        is_shifted = not check_positions and first.get("position_ids") is not None and first["position_ids"].dim() > 2
        if self.irregularity(first, past, check_positions=not is_shifted):
            count = 0
        return [*ids[0, :count].tolist(), *[UNKNOWN] * (ids.shape[1] - count)]

    def computed_ids(self, inputs: Mapping[str, Any], past: int, *, check_positions: bool = False) -> list[int]:
        """As `regular_ids`, for a pass that computes all of them, so that placeholders need their media."""
        ids = inputs.get("input_ids")
        if ids is not None and (places := self.places(ids[0].tolist())) and not has_media(inputs):
            before = self.regular_ids(sliced(inputs, slice(places[0])), past, check_positions=check_positions)
            return [*before, *[UNKNOWN] * (ids.shape[1] - len(before))]
        return self.regular_ids(inputs, past, check_positions=check_positions)

    def resumable(self, prompt: Prompt, tokens: int, block_tokens: int) -> int:
        """Shortens a prefix to one from which the model can continue. It takes all media or none of them, and with
        M-RoPE it only positions them at the start of a sequence."""
        if tokens >= prompt.media.stop:
            return tokens
        return 0 if self.positioned else min(tokens, prompt.media.start // block_tokens * block_tokens)

    def remaining(self, inputs: Mapping[str, Any], tokens: int) -> dict[str, Any]:
        """Returns the inputs without the media, if those are among the first `tokens` tokens."""
        if self._placeholders.isdisjoint(torch.as_tensor(inputs["input_ids"]).flatten()[:tokens].tolist()):
            return dict(inputs)
        return {name: value for name, value in inputs.items() if name in _NOT_MEDIA}

    def resume(self, ids: list[int], prompt: Prompt, inputs: Mapping[str, Any] | None) -> None:
        """Leaves the model in the state in which computing the restored prefix would have left it."""
        self.forget_positions()
        if prompt.media and inputs is not None:
            for module in self.positioned:
                device = next(module.parameters()).device
                names = inspect.signature(module.get_rope_index).parameters
                given = {"input_ids": torch.tensor([ids], device=device)} | dict(inputs)
                deltas = module.get_rope_index(**{name: given[name] for name in names if name in given})[1]
                module.rope_deltas = deltas.to(device)

    def forget_positions(self) -> None:
        """For a sequence without media, which must not be shifted by those of the previous one."""
        for module in self.positioned:
            module.rope_deltas = None

    def irregularity(self, inputs: Mapping[str, Any], past: int, *, check_positions: bool) -> str:
        """Names the input that makes the KV cache differ from that of the token ids. `past`: tokens before these."""
        if inputs.get("inputs_embeds") is not None:
            return "inputs_embeds"
        if inputs.get("adapter_names") is not None:
            return "adapter_names"
        if inputs.get("is_causal") is False:
            return "is_causal=False"
        is_falcon = self.config.model_type == "falcon"
        if is_falcon and inputs.get("output_attentions") and self.config._attn_implementation == "sdpa":
            # It falls back to eager attention without a causal mask.
            return "output_attentions"
        mask = inputs.get("attention_mask")
        if mask is not None and (
            isinstance(mask, Mapping) or (mask := torch.as_tensor(mask)).dim() > 2 or not mask.all()
        ):
            return "padding or a custom attention_mask"
        if check_positions and inputs.get("position_ids") is not None:
            positions = torch.as_tensor(inputs["position_ids"])
            if (positions != torch.arange(past, past + positions.shape[-1], device=positions.device)).any():
                return "custom position_ids"
        if inputs.get("token_type_ids") is not None and (typed := torch.as_tensor(inputs["token_type_ids"]) != 0).any():
            ids = inputs.get("input_ids")
            if ids is None or not self._placeholders.issuperset(torch.as_tensor(ids)[typed].tolist()):
                return "token_type_ids"
        return ""

    def lacks_media(self, inputs: Mapping[str, Any]) -> bool:
        """Returns whether a forward pass got placeholders, but nothing that replaces them."""
        if not self._placeholders or has_media(inputs):
            return False
        return not self._placeholders.isdisjoint(inputs["input_ids"].flatten().tolist())


def by_name(module: torch.nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    return dict(zip(inspect.signature(module.forward).parameters, args)) | kwargs if args else kwargs


def sliced(inputs: Mapping[str, Any], tokens: slice) -> dict[str, Any]:
    """Returns the inputs for some tokens of a pass. The mask stays whole."""
    return dict(inputs) | {name: inputs[name][..., tokens] for name in _PER_TOKEN if inputs.get(name) is not None}


def media_of(inputs: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in inputs.items() if name not in _NOT_MEDIA}


def has_media(inputs: Mapping[str, Any]) -> bool:
    return _is_data(media_of(inputs))


def _leading(flags: torch.Tensor) -> int:
    """Returns the number of leading columns that are true in all rows."""
    return int(flags.all(0).cumprod(0).sum())


def _is_data(value: object) -> bool:
    if isinstance(value, Mapping):
        return any(map(_is_data, value.values()))
    if isinstance(value, list | tuple):
        return len(value) > 0
    return isinstance(value, torch.Tensor | np.ndarray)


def _content(value: object) -> object:
    """Returns a description of all values of an input."""
    if isinstance(value, np.ndarray):
        value = torch.tensor(value)
    if isinstance(value, torch.Tensor):
        return [list(value.shape), str(value.dtype), hashlib.sha256(bytes_of(value.cpu()).numpy().data).hexdigest()]
    if isinstance(value, Mapping):
        return {name: _content(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_content(each) for each in value]
    if value is None or isinstance(value, bool | int | float | str | bytes | np.generic):
        return value
    raise Unsupported(f"inputs contains a {type(value).__name__}: pass what the processor returned")


def _settings(config: transformers.PreTrainedConfig) -> Iterator[tuple[str, Any]]:
    for name, value in vars(config).items():
        yield name, value
        if isinstance(value, transformers.PreTrainedConfig):
            yield from _settings(value)
