"""The trials for every way that connects a real vLLM."""

import functools
import itertools
import time
from collections.abc import Callable
from dataclasses import dataclass

from harness import prompt
from quick_engine import QuickEngine

from . import HIT, MISMATCH, MISS, WARNED, WRONG, Bench, in_vllm, outcome, released_package, variants
from .in_vllm import ask, settle

LORA = {"enable_lora": True, "max_lora_rank": 8, "dtype": "bfloat16"}
"""vLLM's kernels for adapters on a CPU need this type."""
VISION = {"skip_tokenizer_init": False, "limit_mm_per_prompt": {"image": 1}}
_numbers = itertools.count(1)
_right = {}
"""The tokens that engines generate without an external cache, by change."""


@dataclass(frozen=True)
class Way:
    """A way to connect vLLM to an external cache."""

    start: Callable[..., QuickEngine]
    """Takes the bench, the log, and the further arguments of a `QuickEngine`."""
    is_kvkeep: bool = True
    """False: a peer, which has no release of KVKeep to upgrade from, and no duty to cache a second configuration."""

    def trials(self):
        names = [name for name in _TRIALS if self.is_kvkeep or name != "upgrade"]
        return {name: functools.partial(_TRIALS[name], self) for name in names}

    def engine(self, bench: Bench, **settings) -> QuickEngine:
        return self.start(bench, bench.folder / f"engine-{next(_numbers)}.log", **settings)

    def store(self, bench: Bench, asked=None, **settings) -> list[int]:
        """Starts an engine that computes the prompt and saves it. Returns its tokens."""
        with self.engine(bench, **settings) as engine:
            if "package" in settings:
                # The release does not wait for its registration.
                time.sleep(2)
            tokens = engine.call(ask, **asked or {})[1]
            self.flush(bench, engine)
            return tokens

    def flush(self, bench: Bench, engine: QuickEngine) -> None:
        engine.call(settle)
        bench.server.wait_quiet() if self.is_kvkeep else time.sleep(1)


def right_tokens(bench, change, asked=None, prepare=None, **settings):
    if change not in _right:
        with QuickEngine(bench.folder / "plain.log", **settings) as engine:
            if prepare:
                engine.call(prepare)
            _right[change] = engine.call(ask, **asked or {})[1]
    return _right[change]


def _restarted(way, bench, change, stored, asked=None, **settings):
    """Asks a new engine. `stored`: the tokens of the engine that has filled the cache."""
    right = right_tokens(bench, change, asked, **settings)
    with way.engine(bench, **settings) as engine:
        cached, tokens = engine.call(ask, **asked or {})
        way.flush(bench, engine)
    found = outcome(cached, tokens == right)
    if found == HIT and stored != right and change != "dtype":
        raise AssertionError("the stored blocks give the right tokens, although they belong to another answer")
    if MISMATCH in engine.log.read_text():
        return WARNED if found == MISS else found
    if found == MISS and way.is_kvkeep and change != "plain":
        with way.engine(bench, **settings) as engine:
            cached, tokens = engine.call(ask, **asked or {})
        # bfloat16 rounds differently after a hit, also in vLLM's own cache.
        assert cached and (tokens == right or settings.get("dtype") == "bfloat16"), "it has no cache of its own"
    return found


def _setting(change, **settings):
    return lambda way, bench: _restarted(way, bench, change, way.store(bench), **settings)


def _upgrade(way, bench):
    return _restarted(way, bench, "plain", way.store(bench, package=released_package(bench.shared)))


def _dummy(way, bench):
    return _restarted(way, bench, "plain", way.store(bench, load_format="dummy"))


def _revision(way, bench):
    other = variants.copy_of_small(bench.folder / "other")
    variants.change_rows(other, prompt(1, 512)[::8])
    variants.write_hub(bench.folder / "hub", "kvkeep/small", {"main": variants.SMALL, "v2": other})
    hub = {"model": "kvkeep/small", "before": functools.partial(in_vllm.use_hub_cache, bench.folder / "hub")}
    return _restarted(way, bench, "revision", way.store(bench, **hub), revision="v2", **hub)


def _rows(way, bench):
    model = variants.copy_of_small(bench.folder / "model")
    stored = way.store(bench, model=str(model))
    variants.change_rows(model, prompt(1, 512)[-3:])
    return _restarted(way, bench, "rows", stored, model=str(model))


def _running(way, bench):
    """The engine has loaded the prompt from the store before, so its probe has passed."""
    way.store(bench)
    right = right_tokens(bench, "running", prepare=in_vllm.change_weights)
    with way.engine(bench) as engine:
        engine.call(ask, 2)
        way.flush(bench, engine)
        engine.call(in_vllm.change_weights)
        engine.call(in_vllm.empty_own_cache)
        cached, tokens = engine.call(ask)
    return outcome(cached, tokens == right)


def _reset(way, bench):
    with way.engine(bench) as engine:
        engine.call(ask, 2)
        way.flush(bench, engine)
        engine.call(in_vllm.change_weights_while_a_request_waits)
        way.flush(bench, engine)
    return _restarted(way, bench, "plain", None)


def _adapter(way, bench):
    asked = {"adapter": ("a", 1, str(variants.write_adapter(bench.folder / "adapter", 1)))}
    stored = way.store(bench, asked, **LORA)
    variants.write_adapter(bench.folder / "adapter", 2)
    return _restarted(way, bench, "adapter", stored, asked, **LORA)


def _reload(way, bench):
    """Version 2 must not get the blocks of version 1, and a new engine with version 1 not those of version 2."""
    path = str(variants.write_adapter(bench.folder / "adapter", 1))
    with way.engine(bench, **LORA) as engine:
        engine.call(ask, 2, adapter=("a", 1, path))
        way.flush(bench, engine)
        variants.write_adapter(bench.folder / "adapter", 2)
        engine.call(in_vllm.empty_own_cache)
        second = engine.call(ask, adapter=("a", 2, path))[1]
        way.flush(bench, engine)
    assert second == right_tokens(bench, "adapter", {"adapter": ("a", 1, path)}, **LORA)
    variants.write_adapter(bench.folder / "adapter", 1)
    return _restarted(way, bench, "reload", second, {"adapter": ("a", 1, path)}, **LORA)


def _image(way, bench):
    vision = VISION | {"model": str(variants.vision_model(bench.shared))}
    stored = way.store(bench, {"image": "red"}, **vision)
    right = right_tokens(bench, "image", {"image": "blue"}, **vision)
    assert right != stored, "the image does not affect the answer"
    with way.engine(bench, **vision) as engine:
        cached, tokens = engine.call(ask, image="blue")
        assert tokens != right or engine.call(ask, image="red")[0] > in_vllm.IMAGE_AT, "images are not cached"
    # The text before the image is the same.
    return WRONG if tokens != right else outcome(cached > in_vllm.IMAGE_AT, True)


_TRIALS = {
    "restart": _setting("plain"),
    "harmless": _setting("plain", max_model_len=1024, max_num_seqs=2, max_num_batched_tokens=1024),
    "upgrade": _upgrade,
    "yarn": _setting("yarn", hf_overrides={"rope_parameters": variants.YARN}),
    "dtype": _setting("dtype", dtype="bfloat16"),
    "quantization": _setting("quantization", before=in_vllm.add_quantization, quantization="rounded"),
    "backend": _setting("backend", before=in_vllm.use_mirrored_backend),
    "dummy": _dummy,
    "revision": _revision,
    "rows": _rows,
    "untraceable": _setting("untraceable", before=in_vllm.load_changed_weights),
    "running": _running,
    "reset": _reset,
    "adapter": _adapter,
    "reload": _reload,
    "image": _image,
}
