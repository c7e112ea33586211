"""Draws the settings and the steps of a sequence. Any subset of them can run."""

import random
from typing import NamedTuple

from . import models, options


class Option(NamedTuple):
    """Applies to the next request. It is a step of its own, so that shrinking can remove it."""

    name: str
    value: int
    """Chooses among the values of the option."""


class Request(NamedTuple):
    call: str
    prompt: str
    """How it derives from a previous conversation."""
    seed: int
    tenant: int
    batch: str
    cache: str
    cancel: int
    """The forward pass that an exception interrupts, or 0."""


CALLS = {
    "generate": 12,
    "pipeline": 2,
    "chat pipeline": 1,
    "forward the rest": 2,
    "forward in parts": 1,
    "forward all": 2,
}
PROMPTS = {"new": 1, "again": 2, "next turn": 4, "edit": 2, "branch": 2, "shorter": 1, "twice": 0.5}
BATCHES = {"": 12, "same length": 1, "padded": 1}
CACHES = {"restored": 10, "copy": 1, "of the last request": 3, "own": 1}
EVENTS = {"": 400, "restart": 20, "sleep": 10, "restart server": 1}


def options_of(call):
    if call.startswith("forward"):
        return options.FORWARD
    if call == "generate":
        return options.GENERATE
    return {
        name: values for name, values in options.GENERATE.items() if name not in options.OF_EACH_TOKEN
    } | options.PIPELINE


def draw(seed):
    rng = random.Random(seed)

    def pick(weights):
        return rng.choices(list(weights), list(weights.values()))[0]

    settings = [
        ("model", rng.choice(list(models.SUPPORTED))),
        ("block_tokens", rng.choice([4, 4, 8, 16])),
        ("store_of", pick({"model": 7, "configuration": 1})),
        ("session", pick({False: 5, True: 1})),
    ]
    steps = []
    for _ in range(rng.randint(3, 6)):
        call = pick(CALLS)
        weights = {name: 1 if name in options.CHOICE_OF_TOKENS else 3 for name in options_of(call)}
        for _ in range(rng.randint(0, 3)):
            name = pick(weights)
            while name:
                steps.append(Option(name, rng.randrange(6)))
                name = options.NEEDS.get(name)
        tenant = pick({0: 9, 1: 1})
        cancel = pick({0: 20, 1: 1, 3: 1})
        steps.append(Request(call, pick(PROMPTS), rng.randrange(1000), tenant, pick(BATCHES), pick(CACHES), cancel))
        if event := pick(EVENTS):
            steps.append(event)
    return settings, steps


def rows_of(request, conversations, with_images):
    """Returns the prompts of a request. `conversations`: the previous prompts, with their answers."""
    rng = random.Random(request.seed)
    # Few different tokens make the parts of a prompt resemble each other.
    alphabet = rng.sample(models.TEXT, rng.choice([1, 3, 40, 40, 40]))

    def text(least, most):
        return rng.choices(alphabet, k=rng.randint(least, most))

    if request.prompt == "new" or not conversations:
        ids = text(1, 20) + [models.IMAGE] * models.IMAGE_TOKENS * (rng.random() < 0.7) + text(0, 30)
    else:
        ids, answer = rng.choice(conversations[-3:])
        at = rng.randint(1, len(ids))
        ids = {
            "again": ids,
            "next turn": ids + answer + text(0, 12),
            "edit": ids[: at - 1] + text(1, 2) + ids[at:],
            "branch": ids[:at] + text(1, 12),
            "shorter": ids[:at],
            "twice": (ids + ids)[:100],
        }[request.prompt]
    placeholders = [n for n, token in enumerate(ids) if token == models.IMAGE]
    if not (with_images and len(placeholders) == models.IMAGE_TOKENS == placeholders[-1] - placeholders[0] + 1):
        ids = [token for token in ids if token != models.IMAGE]
    if not request.batch:
        return [ids]
    return [ids + text(3, 3), ids + (text(3, 3) if request.batch == "same length" else text(1, 5))]
