"""Fits a restored cache to the prompt and the options of `generate`.

`generate` skips as many tokens as the cache holds without comparing them, so a forward pass never sees those. The
wrapper is on the class, because a cache can outlive its store, and a store need not know the model.
"""

from __future__ import annotations

import functools
import inspect
from typing import Any

import torch
from transformers import GenerationConfig, GenerationMixin
from transformers.generation.utils import GenerateDecoderOnlyOutput

from .contents import Contents, warn_once
from .forward import inputs_of
from .inputs import UNKNOWN, has_media

_OMITTED = object()
_OUTPUT = "cache" if "cache" in GenerateDecoderOnlyOutput.__annotations__ else "past_key_values"


@functools.cache
def wrap_generate() -> None:
    """Calls without a cache from `restore` pass through unchanged."""
    original = GenerationMixin.generate
    names = list(inspect.signature(original).parameters)[1:]

    @functools.wraps(original)
    def generate(self: Any, *args: Any, **kwargs: Any) -> Any:
        if (contents := Contents.among(*kwargs.values())) is None:
            return original(self, *args, **kwargs)
        try:
            kwargs |= _Generation(self, contents, dict(zip(names, args)) | kwargs).prepare()
            output = original(self, *args, **{name: value for name, value in kwargs.items() if value is not _OMITTED})
            if isinstance(sequences := getattr(output, "sequences", output), torch.Tensor) and sequences.dim() == 2:
                contents.name(sequences[0].tolist())
            if getattr(output, _OUTPUT, contents.cache) is None:
                setattr(output, _OUTPUT, contents.cache)
            return output
        finally:
            contents.expect([], is_generating=False)

    GenerationMixin.generate = generate


class _Generation:
    """One call of `generate` with a restored cache."""

    def __init__(self, model: Any, contents: Contents, arguments: dict[str, Any]):
        self._model = model
        self._contents = contents
        self._rules = inputs_of(model)
        # For None, transformers would also repeat a slow check of the model's configuration.
        given = arguments.pop("generation_config", None) or GenerationConfig()
        self._options = model._prepare_generation_config(given)[0]
        others = self._options.update(**arguments) | {"output_attentions": self._options.output_attentions}
        mode = self._options.get_generation_mode(others.get("assistant_model"))
        self._is_assisted = mode == "assisted_generation" and not callable(others.get("custom_generate"))
        self._chunk = None if self._is_assisted else self._options.prefill_chunk_size
        self._tokenizer = others.get("tokenizer")
        self._cache_name = next(name for name, value in others.items() if value is contents.cache)
        self._accepted = inspect.signature(model.forward).parameters
        names = {*self._accepted, "is_causal", "mm_encoder_outputs"}
        self._inputs = {name: value for name, value in others.items() if name in names and value is not None}
        if others.get("inputs") is not None:
            self._inputs["input_ids"] = others["inputs"]
        pad = self._options.pad_token_id
        eos = self._options.eos_token_id
        if "input_ids" in self._inputs and pad is not None and (eos is None or pad not in torch.as_tensor(eos)):
            self._inputs.setdefault("attention_mask", self._inputs["input_ids"] != pad)

    @torch.no_grad()
    def prepare(self) -> dict[str, Any]:
        """Returns the options that must change. Raises Unsupported."""
        contents = self._contents
        inputs = self._inputs
        options = self._options
        # Without `use_cache`, every step would append the whole sequence to the cache.
        changes: dict[str, Any] = {} if options.use_cache else {"use_cache": True}
        given = inputs.get("inputs_embeds", inputs.get("input_ids"))
        if given is None or given.dim() < 2 or inputs.get("attention_mask", given).shape[1] != given.shape[1]:
            # A longer mask announces that the caller has left out the cached tokens.
            if self._chunk and contents.length:
                warn_once("prefill_chunk_size is ignored unless generate receives the cached tokens too")
                changes["prefill_chunk_size"] = None
            contents.expect([], is_generating=True)
            return changes
        ids = self._regular_ids()
        prompt = inputs["input_ids"][0].tolist() if "input_ids" in inputs else ids
        irregularity = self._rules.irregularity(inputs, 0, check_positions=True)
        is_plain = not has_media(inputs) and not irregularity
        tokens = contents.matching(ids[: given.shape[1] - 1])
        may_feed_again = self._is_assisted or (self._chunk and not is_plain)
        if not options.use_cache and "inputs_embeds" not in inputs and (irregularity or options.guidance_scale):
            # Here the option can change the result: gaps in the positions separate packed sequences, for example.
            warn_once("with use_cache=False, generate ignores its cache for guidance, padding or custom positions")
            tokens = 0
            changes = {self._cache_name: _OMITTED}
        elif tokens and may_feed_again and ("inputs_embeds" in inputs or not contents.is_for(self._model)):
            warn_once("generate computes restored tokens again, because it is unknown whether it skips them")
            tokens = 0
        elif tokens < min(contents.length, given.shape[1] - 1):
            warn_once("a prompt of generate differs from the tokens in its cache, which is used up to the difference")
        # A draft model computes the whole prompt, so it needs the media even if the cache holds them.
        has_draft = self._is_assisted and (options.assistant_early_exit or not options.prompt_lookup_num_tokens)
        if len(given) == 1 and not has_media(inputs) and (has_draft or self._rules.places(prompt[tokens:])):
            media = contents.media_for(prompt)
            inputs = inputs | media
            changes = changes | media
            is_plain = is_plain and not media
        tokens = contents.rewind(tokens, prompt, inputs, self._rules)
        if not self._rules.places(prompt[:tokens]):
            self._rules.forget_positions()
        contents.expect(prompt, is_generating=True)
        contents.spread(len(given))
        if tokens and self._chunk and is_plain:
            self._prefill(tokens, self._chunk)
            changes["prefill_chunk_size"] = None
        if (copies := max(options.num_beams or 1, options.num_return_sequences or 1)) > 1:
            contents.cache.batch_repeat_interleave(copies)
        # For passes in a compiled function. Some releases leave the media out of a chunked prefill.
        is_foreseeable = "inputs_embeds" not in inputs and (is_plain or not self._chunk)
        contents.ids[:] = ids if is_foreseeable else [*ids[:tokens], UNKNOWN]
        return changes

    def _regular_ids(self) -> list[int]:
        """Returns the prompt as the model will compute it, as far as that can be foreseen."""
        inputs = dict(self._inputs)
        if (embeds := inputs.pop("inputs_embeds", None)) is not None:
            held = self._contents.ids[: min(self._contents.matching(self._contents.ids), embeds.shape[1])]
            ids = torch.full(embeds.shape[:2], UNKNOWN, device=embeds.device)
            known = ids.new_tensor([held])
            is_same = (self._model.get_input_embeddings()(known) == embeds[:, : len(held)]).all(-1)
            ids[:, : len(held)] = known.where(is_same, UNKNOWN)
            inputs["input_ids"] = ids
        regular = self._rules.regular_ids(inputs, 0)
        if not self._options.token_healing or (tokenizer := self._tokenizer) is None or embeds is not None:
            return regular
        # Healing tokenizes the stripped text again, turns BOS into padding, and replaces the last token.
        rows = inputs["input_ids"].tolist()
        again = tokenizer([text.strip() for text in tokenizer.decode(rows, skip_special_tokens=True)]).input_ids
        return [*regular[:-1], UNKNOWN] if again == rows and tokenizer.bos_token_id not in rows[0] else [UNKNOWN]

    def _prefill(self, start: int, chunk: int) -> None:
        """Computes all chunks but the last. Some releases would begin with the first token, whatever is cached."""
        ids = self._inputs["input_ids"].to(self._model.device)
        more = {"logits_to_keep": 1} if "logits_to_keep" in self._accepted else {}
        for at in range(start, ids.shape[1] - chunk, chunk):
            self._model(ids[:, at : at + chunk], use_cache=True, **{self._cache_name: self._contents.cache}, **more)
