"""Makes a call to transformers as a program would, and observes what the model computes."""

import copy
import functools
import itertools
from dataclasses import dataclass

import torch
import transformers

from . import models, options


class Cancelled(BaseException):
    """Like KeyboardInterrupt."""


@dataclass
class Call:
    kind: str
    rows: list
    inputs: dict
    options: dict


@dataclass
class Outcome:
    answer: object = None
    logits: torch.Tensor | None = None
    error: BaseException | None = None
    computed: int = 0
    masked: torch.Tensor | None = None

    def agrees_with(self, other):
        if self.error or other.error or self.answer != other.answer:
            return False
        return self.logits is None or (self.logits.shape == other.logits.shape and is_close(self.logits, other.logits))


def is_close(a, b):
    return torch.allclose(a, b, atol=2e-3, rtol=0)


class _Pipeline(transformers.TextGenerationPipeline):
    def check_model_type(self, _):
        """It would log all supported classes for a model with an adapter or with images."""


class Engine:
    def __init__(self, kind):
        self.kind = kind
        self.model = models.build(kind)
        self.plain = self.model.get_base_model() if kind == "lora" else self.model
        self._defaults = copy.deepcopy(self.plain.generation_config)
        self._pipeline = _Pipeline(self.model, models.tokenizer(), device="cpu")
        self._outcome = Outcome()
        self._passes_left = 0
        layers = next(m for m in self.plain.get_decoder().modules() if isinstance(m, torch.nn.ModuleList))
        layers[-1].register_forward_pre_hook(self._count)

    def _count(self, _, args):
        self._outcome.computed += args[0].shape[:2].numel()
        self._passes_left -= 1
        if self._passes_left == 0:
            raise Cancelled

    def empty_cache(self):
        return transformers.DynamicCache(config=self.plain.config)

    def cache_of(self, ids, image):
        """Computes tokens in the plainest way."""
        if hasattr(self.plain.base_model, "rope_deltas"):
            self.plain.base_model.rope_deltas = None
        cache = self.empty_cache()
        if ids:
            self.model(**models.processed(self.kind, torch.tensor([ids]), image), past_key_values=cache)
        return cache

    def run(self, call, cache=None, rest=0, cancel=0):
        """`rest`: the first token that a forward pass is asked for."""
        outcome = self._outcome = Outcome()
        self._passes_left = cancel
        self.model.generation_config = self.plain.generation_config = copy.copy(self._defaults)
        ids = call.inputs["input_ids"]
        given = {
            name: value.make(self.kind, self.model, ids) if isinstance(value, options.Made) else value
            for name, value in call.options.items()
        }
        outcome.masked = given.get("attention_mask", ids != given.get("pad_token_id", models.PAD)) == 0
        if cache is not None:
            given["past_key_values"] = cache
        torch.default_generator.manual_seed(1)
        try:
            if call.kind.startswith("forward"):
                outcome.logits = self._forward(call.kind, call.inputs | given, rest)
            elif call.kind == "generate":
                out = self.model.generate(
                    **call.inputs | self._configured({"return_dict_in_generate": True, "output_logits": True} | given)
                )
                outcome.answer = getattr(out, "sequences", out).tolist()
                outcome.logits = torch.stack(out.logits) if getattr(out, "logits", None) else None
            else:
                prompts = models.tokenizer().decode(call.rows)
                if call.kind == "chat pipeline":
                    prompts = [[{"role": "user", "content": text}] for text in prompts]
                outcome.answer = self._pipeline(prompts, **self._configured(given))
        except (Exception, Cancelled) as error:  # noqa: BLE001 (the rules judge it)
            outcome.error = error
            # transformers does not undo `assistant_early_exit` after an exception.
            self.plain.config.get_text_config().num_hidden_layers = 2
        self._outcome = Outcome()
        self._passes_left = 0
        return outcome

    def _configured(self, given):
        given = {"max_new_tokens": None if "max_length" in given else 3} | given
        if where := given.pop("generation_config", None):
            config = self.plain.generation_config if where == "of the model" else copy.copy(self._defaults)
            config.update(**{name: given.pop(name) for name in options.FIELDS & set(given) - {"max_new_tokens"}})
            if where == "argument":
                given["generation_config"] = config
        return given

    def _forward(self, kind, given, rest):
        length = given["input_ids"].shape[1]
        if kind == "forward all":
            return self.model(**given).logits
        cuts = [0, length]
        if "past_key_values" in given:
            is_split = kind == "forward in parts" and "pixel_values" not in given
            cuts = sorted({rest, (rest + length) // 2 if is_split else rest, length})
        for start, end in itertools.pairwise(cuts):
            part = {name: value[:, start:end] for name, value in given.items() if name.endswith(("_ids", "labels"))}
            if "attention_mask" in given:
                part["attention_mask"] = given["attention_mask"][:, :end]
            part = given | part
            logits = self.model(part.pop("input_ids"), **part).logits
        return logits[:, -1]


@functools.cache
def pair(kind):
    """Returns an engine for the stores, and an equal one that stays alone."""
    return Engine(kind), Engine(kind)
