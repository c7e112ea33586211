#!/usr/bin/env python3
"""Measures by how much the probe differs through rounding alone, and through real changes (docs/concepts/identity.md).

    PROFILE=release ops/dev/run --script bench/engines/bench_probe.py [SOURCE ...]

A source is an engine that computes sketches. It yields a `Series` for each model and type, and SOURCES lists them.
"""

import argparse
import contextlib
import copy
import random
import statistics
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from kvkeep.connectors.comparison import LATE_FACTOR, PROBE_TOKENS, Sketch, probe_ids, tolerance_of

SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"


class Series(NamedTuple):
    """The sketches of one model with one type."""

    name: str
    dtype: torch.dtype
    reference: Sketch
    unchanged: list[Sketch]
    """The same computation in other ways. Each one above the tolerance is a false alarm."""
    changed: dict[str, Sketch]
    """By the name of the change."""
    tolerance: float | None = None


def from_transformers(share: float) -> Iterator[Series]:
    import transformers
    from kvkeep.connectors.transformers.probe import compute

    def experts(dtype: torch.dtype) -> torch.nn.Module:
        torch.manual_seed(1)
        config = transformers.Qwen3MoeConfig(
            vocab_size=4096,
            hidden_size=128,
            head_dim=32,
            num_attention_heads=4,
            num_key_value_heads=2,
            num_hidden_layers=6,
            num_experts=16,
            num_experts_per_tok=4,
            moe_intermediate_size=64,
            norm_topk_prob=True,
            initializer_range=0.05,
        )
        return transformers.AutoModelForCausalLM.from_config(config, dtype=dtype).eval()

    def smol(dtype: torch.dtype) -> torch.nn.Module:
        return transformers.AutoModelForCausalLM.from_pretrained(SMOL, dtype=dtype)

    transformers.logging.disable_progress_bar()
    for name, load, counts in (("SmolLM2-135M", smol, (120, 60, 20)), ("random MoE", experts, (400, 350, 100))):
        for dtype, count in zip((torch.bfloat16, torch.float32, torch.float16), counts, strict=True):
            model = load(dtype)
            numbers = random.Random(1)
            reference = compute(model)
            changed = {}
            for change, applied in changes_of(model):
                with applied:
                    changed[change] = compute(model)
            (length,) = reference[1]
            early, late = zip(*(in_another_way(model, numbers, length) for _ in range(int(count * share))), strict=True)
            yield Series(name, dtype, reference[0], list(early), {what: each[0] for what, each in changed.items()})
            tolerance = LATE_FACTOR * tolerance_of(dtype)
            changed_late = {what: each[1][length] for what, each in changed.items()}
            yield Series(f"{name} at {length}", dtype, reference[1][length], list(late), changed_late, tolerance)


@torch.no_grad()
def in_another_way(model: torch.nn.Module, numbers: random.Random, length: int) -> tuple[Sketch, Sketch]:
    """Computes the probe among other sequences, in chunks, and with other threads and kernels."""
    from kvkeep.connectors.transformers.probe import SkippingCache, sketch_of

    torch.set_num_threads(numbers.choice((1, 1, 2)))
    model.set_attn_implementation(numbers.choice(("sdpa", "eager")))
    if hasattr(model.config, "num_experts"):
        model.set_experts_implementation(numbers.choice(("eager", "grouped_mm")))
    vocabulary = model.config.vocab_size
    batch = numbers.choice((1, 1, 2, 3, 5, 8))
    rows = [numbers.choices(range(vocabulary), k=PROBE_TOKENS) for _ in range(batch)]
    rows[place := numbers.randrange(batch)] = probe_ids(PROBE_TOKENS, vocabulary)
    cuts = sorted(numbers.sample(range(1, PROBE_TOKENS), numbers.randrange(4)))
    cache = SkippingCache(config=model.config)

    def feed() -> Sketch:
        for chunk in torch.tensor(rows).tensor_split(cuts, dim=1):
            model.model(chunk, past_key_values=cache, use_cache=True)
        return sketch_of(cache, slice(-PROBE_TOKENS, None), place)

    early = feed()
    cache.skip_to(length)
    return early, feed()


def changes_of(model: torch.nn.Module) -> Iterator[tuple[str, contextlib.AbstractContextManager[None]]]:
    """Yields the name of each change, and a context in which the model has it."""
    layers = model.model.layers
    theta = model.config.rope_parameters["rope_theta"]
    context = model.config.max_position_embeddings

    @contextlib.contextmanager
    def rope(**parameters: Any) -> Iterator[None]:
        before = model.model.rotary_emb
        config = copy.deepcopy(model.config)
        config.rope_parameters |= parameters
        config.max_position_embeddings = int(context * parameters.get("factor", 1))
        model.model.rotary_emb = type(before)(config)
        yield
        model.model.rotary_emb = before

    @contextlib.contextmanager
    def weights(parameters: list[torch.Tensor], change: Callable[..., torch.Tensor]) -> Iterator[None]:
        before = [parameter.data for parameter in parameters]
        for parameter in parameters:
            parameter.data = change(parameter.data.float()).to(parameter.dtype)
        yield
        for parameter, data in zip(parameters, before, strict=True):
            parameter.data = data

    yield "YaRN, factor 4", rope(rope_type="yarn", factor=4.0, original_max_position_embeddings=context)
    same_scale = {"original_max_position_embeddings": context, "attention_factor": 1.0}
    yield "YaRN without its attention factor", rope(rope_type="yarn", factor=4.0, **same_scale)
    slow = same_scale | {"original_max_position_embeddings": 5 * context}
    yield "YaRN of the slowest rotations alone", rope(rope_type="yarn", factor=4.0, **slow)
    for factor in (10, 2):
        yield f"rope theta times {factor}", rope(rope_theta=theta * factor)
    for name in ("k_proj", "v_proj"):
        for where, layer in (("middle", layers[len(layers) // 2]), ("last", layers[-1])):
            yield f"{name} of the {where} layer negated", weights([getattr(layer.self_attn, name).weight], torch.neg)
    attention = [each for layer in layers for each in layer.self_attn.parameters() if each.dim() == 2]
    for percent in (0.1, 1, 10):
        torch.manual_seed(2)
        noisy = weights(attention, lambda w, percent=percent: w + torch.randn_like(w) * w.std() * percent / 100)
        yield f"noise of {percent} % on the attention weights", noisy


def from_vllm(share: float) -> Iterator[Series]:
    from probe_in_vllm import sketches

    for dtype, count, cache in (
        (torch.bfloat16, 500, "auto"),
        (torch.float32, 500, "auto"),
        (torch.bfloat16, 100, "fp8"),
    ):
        if cache == "fp8" and "avx512f" not in Path("/proc/cpuinfo").read_text():
            print("The FP8 cache is left out, because vLLM needs a processor with AVX-512 for it.")
            continue
        name = str(dtype).removeprefix("torch.")
        reference, others = sketches(SMOL, int(count * share), dtype=name, kv_cache_dtype=cache)
        yield Series("SmolLM2-135M", dtype if cache == "auto" else torch.float8_e4m3fn, reference, others, {})


def from_vllm_late(_share: float) -> Iterator[Series]:
    from kvkeep.connectors.vllm.positions import TOLERANCE
    from probe_in_vllm import late_sketches

    def yarn(context: int) -> dict[str, object]:
        rope = {"rope_type": "yarn", "rope_theta": 100_000, "factor": 4.0, "original_max_position_embeddings": context}
        return {"hf_overrides": {"rope_parameters": rope}, "dtype": "bfloat16", "kv_cache_memory_bytes": 256 << 20}

    other_ways: list[dict[str, object]] = [{"max_num_batched_tokens": 48, "max_model_len": 5000}, {"dtype": "float32"}]
    variants = [yarn(40960), yarn(32768), *(yarn(40960) | each for each in other_ways)]
    reference, changed, *unchanged = late_sketches(SMOL, 4096, variants)
    changes = {"YaRN from 32768 instead of 40960": changed}
    yield Series("SmolLM2-135M at 4096", torch.bfloat16, reference, unchanged, changes, LATE_FACTOR * TOLERANCE)


SOURCES: dict[str, Callable[[float], Iterator[Series]]] = {
    "transformers": from_transformers,
    "vllm": from_vllm,
    "vllm-late": from_vllm_late,
}


def table(*rows: Sequence[object]) -> None:
    print()
    for row in (rows[0], ["---"] * len(rows[0]), *rows[1:]):
        print("|", " | ".join(map(str, row)), "|")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("sources", nargs="*", metavar="SOURCE", help=f"default: {' '.join(SOURCES)}")
    parser.add_argument("--share", type=float, default=1, help="fraction of the comparisons, at least 0.05")
    arguments = parser.parse_args()
    noise = []
    changes: dict[str, dict[str, str]] = {}
    titles = []
    for source in arguments.sources or SOURCES:
        for series in SOURCES[source](arguments.share):
            stored = series.reference
            tolerance = series.tolerance or tolerance_of(series.dtype)
            distances = [sketch.distance(stored) for sketch in series.unchanged]
            titles.append(title := f"{source}, {series.name}, {str(series.dtype).removeprefix('torch.')}")
            figures = (f"{each:.2g}" for each in (statistics.median(distances), max(distances), tolerance))
            noise.append([title, len(distances), *figures, sum(each > tolerance for each in distances)])
            for change, sketch in series.changed.items():
                distance = sketch.distance(stored)
                changes.setdefault(change, {})[title] = f"{distance:.2g}" + " (missed)" * (distance <= tolerance)
    table(["unchanged", "comparisons", "median", "largest", "tolerance", "false alarms"], *noise)
    table(["change", *titles], *([change, *(row.get(t, "") for t in titles)] for change, row in changes.items()))


if __name__ == "__main__":
    main()
