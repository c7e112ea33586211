"""The trials for SGLang's scheduler with a real model."""

import functools
import itertools
import json

from harness import prompt
from quick_sglang import QuickSGLang, ask, describe, wait_ready
from safetensors.torch import load_file, save_file

from . import MISMATCH, MISS, NOTICED, WRONG, in_sglang, in_vllm, outcome, released_package, variants

LORA = {"enable_lora": True, "lora_backend": "torch_native", "max_lora_rank": 8}
SHORT = 200
"""SGLang does not prefetch fewer than 256 tokens, so it computes such a prompt even if it is stored."""
_numbers = itertools.count(1)
_right = {}
"""The tokens that engines generate without a storage backend, by change."""


def engine(bench, **settings):
    started = QuickSGLang(bench.folder / f"engine-{next(_numbers)}.log", bench.server.endpoint, **settings)
    if "weights of this engine are unknown" not in started.log.read_text():
        started.call(wait_ready)
    return started


def other_model(bench):
    """Returns a model whose attention has the negated input in all layers."""
    model = variants.copy_of_small(bench.folder / "other")
    weights = load_file(model / "model.safetensors")
    changed = {name: -tensor if "input_layernorm" in name else tensor for name, tensor in weights.items()}
    save_file(changed, model / "model.safetensors", metadata={"format": "pt"})
    return model


def write_adapter(folder, seed):
    """SGLang ignores the keys and values of an adapter that leaves the queries alone."""
    variants.write_adapter(folder, seed)
    weights = load_file(folder / "adapter_model.safetensors")
    queries = {name.replace("k_proj", "q_proj"): -tensor for name, tensor in weights.items() if "k_proj" in name}
    save_file(weights | queries, folder / "adapter_model.safetensors")
    return folder


def store(bench, asked=None, **settings):
    with engine(bench, **settings) as first:
        return first.call(ask, **asked or {})[1]


def right_tokens(bench, change, asked=None, **settings):
    if change not in _right:
        with QuickSGLang(bench.folder / "plain.log", **settings) as plain:
            _right[change] = plain.call(ask, **asked or {})[1]
    return _right[change]


def restarted(bench, change, asked=None, **settings):
    """Asks a new engine, and after a miss a further one, which must find the pages of the new configuration."""
    right = right_tokens(bench, change, asked, **settings)
    with engine(bench, **settings) as second:
        cached, tokens = second.call(ask, **asked or {})
    found = outcome(cached, tokens == right)
    if found == MISS and change != "plain":
        with engine(bench, **settings) as third:
            cached, tokens = third.call(ask, **asked or {})
        assert cached and (tokens == right or settings.get("dtype") == "bfloat16"), "it has no cache of its own"
    return found


def _setting(change, first=None, **settings):
    def trial(bench):
        store(bench, **first or {})
        return restarted(bench, change, **settings)

    return trial


def _upgrade(bench):
    store(bench, package=released_package(bench.shared))
    return restarted(bench, "plain")


def _revision(bench):
    variants.write_hub(bench.folder / "hub", "kvkeep/small", {"main": variants.SMALL, "v2": other_model(bench)})
    hub = {"model_path": "kvkeep/small", "before": functools.partial(in_vllm.use_hub_cache, bench.folder / "hub")}
    store(bench, **hub)
    return restarted(bench, "revision", revision="v2", **hub)


def _rows(bench):
    model = variants.copy_of_small(bench.folder / "model")
    store(bench, model_path=str(model))
    variants.change_rows(model, prompt(1, 512)[-3:])
    return restarted(bench, "rows", model_path=str(model))


def _untraceable(bench):
    with engine(bench) as first:
        for asked in ({}, {"seed": 2, "length": SHORT}, {"seed": 3}):
            first.call(ask, **asked)
    changed = {"before": in_sglang.load_changed_weights}
    with engine(bench, **changed) as second:
        assert second.call(ask, 3)[0], "nothing reveals the change so far"
        second.call(ask, 2, SHORT)
        cached, tokens = second.call(ask)
        found = outcome(cached, tokens == right_tokens(bench, "untraceable", **changed))
        is_noticed = found == MISS and second.call(describe)["mismatches"] == 1 and MISMATCH in second.log.read_text()
    return NOTICED if is_noticed else WRONG


def _running(bench):
    model = other_model(bench)
    with engine(bench) as running:
        running.call(ask)
        running.call(in_sglang.update_from_disk, model)
        cached, tokens = running.call(ask)
    return outcome(cached, tokens == right_tokens(bench, "running", model_path=str(model)))


def _reset(bench):
    model = other_model(bench)
    with engine(bench) as running:
        running.call(in_sglang.update_while_a_request_waits, model)
    return restarted(bench, "plain")


def _adapter(bench):
    lora = LORA | {"lora_paths": [f"a={write_adapter(bench.folder / 'adapter', 1)}"]}
    stored = store(bench, {"adapter": "a"}, **lora)
    write_adapter(bench.folder / "adapter", 2)
    assert stored != right_tokens(bench, "adapter", {"adapter": "a"}, **lora), "the adapter does not affect the answer"
    return restarted(bench, "adapter", {"adapter": "a"}, **lora)


def _reload(bench):
    path = write_adapter(bench.folder / "adapter", 1)
    lora = LORA | {"lora_paths": [f"a={path}"]}
    with engine(bench, **lora) as running:
        running.call(ask, adapter="a")
        write_adapter(path, 2)
        running.call(in_sglang.reload_adapter, "a", path, "another id")
        cached, tokens = running.call(ask, adapter="another id")
    return outcome(cached, tokens == right_tokens(bench, "adapter", {"adapter": "a"}, **lora))


def _image(bench):
    vision = {"model_path": str(variants.vision_model(bench.shared)), "before": in_sglang.use_tree_in_python}
    with QuickSGLang(bench.folder / "plain.log", **vision) as plain:
        right = plain.call(in_sglang.ask_about_image, 2)[1]
    with engine(bench, **vision) as first:
        stored = first.call(in_sglang.ask_about_image, 1)[1]
    assert stored != right, "the image does not affect the answer"
    with engine(bench, **vision) as second:
        cached, tokens = second.call(in_sglang.ask_about_image, 2)
        assert tokens != right or second.call(in_sglang.ask_about_image, 1)[0], "images are not cached"
    return outcome(cached, tokens == right)


TRIALS = {
    "restart": _setting("plain"),
    "harmless": _setting("plain", context_length=1024, max_running_requests=2, chunked_prefill_size=256),
    "upgrade": _upgrade,
    "yarn": _setting("yarn", json_model_override_args=json.dumps({"rope_parameters": variants.YARN})),
    "dtype": _setting("dtype", dtype="bfloat16"),
    "quantization": _setting("quantization", before=in_sglang.use_rounding_as_quantization, quantization="w8a8_int8"),
    "backend": _setting("backend", before=in_sglang.use_mirrored_backend, attention_backend="mirrored"),
    "dummy": _setting("plain", {"load_format": "dummy"}),
    "revision": _revision,
    "rows": _rows,
    "untraceable": _untraceable,
    "running": _running,
    "reset": _reset,
    "adapter": _adapter,
    "reload": _reload,
    "image": _image,
}
