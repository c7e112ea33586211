"""Draws engines and sequences. A step refers to earlier requests modulo their number, so that any step can be left out."""

from random import Random

import other_connectors
from harness import BLOCK, prompt

from . import options
from .kinds import KINDS

SEEDS_OF_AN_ENGINE = 8
"""Consecutive seeds share the engines, which take longer to start than a sequence to run."""
MAX_PROMPT = 640
MAX_LENGTH = 1024
SECOND_STORE = "second store"
"""The name of a setting that is no engine argument: whether that connector comes first, whether it is trusted, and the failure policy."""
_PREEMPT = ("reset_prefix_cache", {"reset_running_requests": True})
_OF_THE_PREFIX = ("cache_salt", "lora_request", "mm_features", "prompt_embeds", "prompt_is_token_ids")


def engine_of(seed):
    """Returns the kind of model, and engine arguments as pairs."""
    number = (seed - 1) // SEEDS_OF_AN_ENGINE
    random = Random(f"engine {number}")
    kind = list(KINDS)[number % len(KINDS)]
    arguments = _some(random, options.ENGINE, 0.25)
    if "mamba_cache_mode" in KINDS[kind][1]:
        # With recurrent state, speculation needs a Triton kernel.
        arguments.pop("speculative_config", None)
    if "enable_chunked_prefill" in arguments:
        # vLLM alone would never schedule a prompt that exceeds this budget.
        arguments.pop("max_num_scheduled_tokens", None)
    if "enable_lora" in KINDS[kind][1]:
        # A step with both tokens and embeddings ends vLLM alone, whose adapters expect every row to be a token.
        arguments.pop("enable_prompt_embeds", None)
    if number % 3 == 1:
        arguments[SECOND_STORE] = (random.random() < 0.7, random.random() < 0.5, random.choice(["recompute", "fail"]))
    return kind, list(arguments.items())


def steps_of(seed, arguments):
    """`arguments`: all those of the engine."""
    random = Random(seed)
    steps = []
    for action in random.choices(["serve", "forget", "interrupt", "control", "restart"], [28, 18, 5, 2, 0.8], k=15):
        if action == "serve":
            requests = [_request(random, arguments) for _ in range(random.choice([1, 1, 1, 3]))]
            if "enable_lora" in arguments and len(requests) > 1:
                # On a CPU, vLLM alone answers wrongly if only some requests of a step have an adapter.
                requests = [{"lora_request": 1} | each for each in requests]
            steps.append((action, requests))
        elif action == "interrupt":
            how = random.choice(["abort", _control(random)])
            steps.append((action, _request(random, arguments), how, random.choice([0, 1, 2, 5])))
        elif action == "restart":
            steps.append((action,))
        else:
            steps.append(("control", *(_control(random) if action == "control" else ("reset_prefix_cache", {}))))
    first = ("serve", [{"follows": (0, 0), "text": (random.getrandbits(32), random.randrange(200, 500))}])
    steps = [first, *_varied(random, steps)]
    for _ in range(3 if SECOND_STORE in arguments else 0):
        steps.insert(random.randint(1, len(steps)), _second_load(random, arguments))
    return steps


def _second_load(random, arguments):
    """The second store fails to load a request's prompt. Another one continues it in the same step or afterwards."""
    _, is_trusted, policy = arguments[SECOND_STORE]
    request = {"follows": (-1, random.choice([0, 100, 300])), "text": (random.getrandbits(32), 300)}
    request["params"] = {} if arguments.get("runner") == "pooling" else {"max_tokens": random.choice([1, 4, 40])}
    outcome = random.choice(["lost", "lost", "stuck"] + ["wrong", "wrong"] * (not is_trusted))
    # While steps overlap, recovering from a synchronous load ends vLLM alone.
    cannot_recover = outcome == "lost" and policy == "recompute" and "async_scheduling" in arguments
    is_async = random.random() < 0.4 or outcome == "stuck" or cannot_recover
    order = other_connectors.order(outcome, random.randrange(128, 600), is_async)
    interruption = "abort" if outcome == "stuck" else random.choice([None, None, None, "abort", _PREEMPT])
    return "second_load", request, order, interruption, (random.getrandbits(32), 70), random.random() < 0.5


def _varied(random, steps):
    """Adds passing faults, roles, limits, and the ids and options of images."""
    for action, *arguments in steps:
        if action == "restart":
            arguments = [random.choice(options.ROLES)]
        for request in {"serve": arguments[0], "interrupt": arguments[:1]}.get(action, ()):
            if colour := request.get("mm_features"):
                request["mm_features"] = colour, random.choice(options.IMAGE_IDS), random.choice(options.IMAGE_OPTIONS)
            if "max_tokens" in request["params"] and (limits := _some(random, options.LIMITS, 0.07)):
                request["params"]["extra_args"] = {"kv_transfer_params": transfer_params(request) | limits}
        yield action, *arguments
        if random.random() < 0.04:
            request = {"follows": (-1, random.choice([0, 300])), "text": (random.getrandbits(32), 300)}
            yield "fault", request, random.choice(["input", "output"]), random.randrange(300)


def transfer_params(request):
    return request.get("params", {}).get("extra_args", {}).get("kv_transfer_params", {})


def resolve(drawn, history):
    """Returns a request for `in_engine.serve`. `history`: earlier ones, each with its answer."""
    request = dict(drawn)
    tokens = []
    (number, part) = request.pop("follows")
    text = prompt(*request.pop("text"))
    if history and part:
        earlier, answer = history[number % len(history)]
        tokens = earlier["tokens"] + answer if part == "answer" else earlier["tokens"][:part]
        request = {name: earlier[name] for name in _OF_THE_PREFIX if name in earlier} | request
    return request | {"tokens": (tokens + text)[:MAX_PROMPT] or [16]}


def _request(random, arguments):
    request = _some(random, options.REQUEST, 0.1)
    needs = {
        "lora_request": "enable_lora",
        "mm_features": "limit_mm_per_prompt",
        "prompt_embeds": "enable_prompt_embeds",
    }
    for name, argument in needs.items():
        request.pop(name, None)
        request |= _some(random, {name: options.REQUEST[name]}, 0.3 * (argument in arguments))
    if arguments.get("runner") == "pooling":
        params = _some(random, options.POOLING, 0.2)
    else:
        params = {"max_tokens": random.choice([1, 2, 4, 12])} | _some(random, options.SAMPLING, 0.07)
    if "enable_lora" in arguments:
        # It ends vLLM alone on a CPU.
        params.pop("prompt_logprobs", None)
    if "enable_prompt_embeds" in arguments:
        # For embeddings, vLLM penalizes the token ids that another request has left in its batch.
        params.pop("repetition_penalty", None)
    if "enable_prompt_embeds" in arguments and "async_scheduling" in arguments:
        # While steps overlap, those ids include the placeholder -1, with which any penalty ends vLLM alone.
        params = {name: value for name, value in params.items() if not name.endswith("_penalty")}
    if "speculative_config" in arguments:
        # Whether a request samples through the rejection sampler depends on the others in its step.
        params = {name: value for name, value in params.items() if name not in ("n", "temperature")}
    if "n" in params:
        params["temperature"] = 0.8
    # vLLM's front end refuses to stream inputs with these.
    if arguments.get("runner") == "pooling" or params.keys() & {"n", "stop"}:
        request.pop("resumable", None)
    part = random.choice([0, "answer", "answer", MAX_PROMPT, -3, 4 * BLOCK, 300, random.randrange(MAX_PROMPT)])
    length = random.choice([0, random.randrange(400), BLOCK * random.randrange(1, 13) + random.choice([-1, 0, 1])])
    length += 0 if part else 200
    follows = (random.choice([-1, random.randrange(100)]), part)
    return request | {"follows": follows, "text": (random.getrandbits(32), length), "params": params}


def _control(random):
    return random.choice([(method, each) for method, values in options.CONTROLS.items() for each in values])


def _some(random, values, chance):
    return {name: random.choice(each) for name, each in values.items() if random.random() < chance}
