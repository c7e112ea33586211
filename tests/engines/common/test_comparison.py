"""A sketch estimates the difference between two KV caches, and fits into a note."""

import math
from types import SimpleNamespace

import pytest
import torch
from kvkeep.connectors.comparison import Sketch, sample_of
from kvkeep.connectors.vllm import values

MAX_NOTE_BYTES = 960


def cache(seed, layers=80, scale=1.0):
    return list(torch.randn(layers, 2048, generator=torch.Generator().manual_seed(seed)) * scale)


@pytest.mark.parametrize("scale", [1e-6, 1.0, 1e6])
@pytest.mark.parametrize("difference", [0.003, 0.03, 0.3])
def test_the_distance_is_the_relative_difference(scale, difference):
    stored = Sketch.of(cache(0, scale=scale))
    for seed in range(1, 11):
        noisy = [a + difference * b for a, b in zip(cache(0, scale=scale), cache(seed, scale=scale), strict=True)]
        assert difference / 2 < Sketch.of(noisy).distance(stored) < difference * 2


@pytest.mark.parametrize("change", [torch.neg, torch.zeros_like, lambda t: t.flip(0), lambda t: t * math.nan])
def test_a_change_of_one_layer_is_far_above_rounding(change):
    changed = cache(0)
    changed[57] = change(changed[57])
    assert Sketch.of(changed).distance(Sketch.of(cache(0))) > 0.25


def test_extreme_values_equal_their_own_note():
    extreme = Sketch.of([torch.tensor([3e38, -3e38, math.inf, math.nan] * 64)])
    assert extreme.distance(Sketch(extreme.text)) < 0.001


def test_pages_that_mix_values_and_scales_are_left_out():
    """Sparse attention keeps such an index beside its plain KV cache."""
    caches = {"plain": torch.ones(4, 8, dtype=torch.bfloat16)}
    caches |= {name: torch.full((4, 8), 0x38, dtype=torch.uint8) for name in ("index", "packed", "fp8")}
    layers = {name: SimpleNamespace(get_attn_backend=None, kv_cache=cache) for name, cache in caches.items()}
    layers["packed"].kv_cache_dtype = "fp8_ds_mla"
    layers["fp8"].kv_cache_dtype = "fp8"
    config = SimpleNamespace(compilation_config=SimpleNamespace(static_forward_context=layers))
    placed = SimpleNamespace(kv_cache_groups=[SimpleNamespace(layer_names=list(caches))], num_blocks=4)
    placed.kv_cache_tensors = [SimpleNamespace(layers=[n], block_stride=each[0].nbytes) for n, each in caches.items()]
    found = values.pages(config, placed, caches, {0: 2})
    assert [(page.dtype, page.float().sum()) for page in found] == [(torch.bfloat16, 8), (torch.float8_e4m3fn, 8)]


def test_a_note_of_release_0_3_matches_the_same_values():
    layers = torch.arange(200.0).sin().chunk(2)
    released = "=ma1^OR?cVUom4isxbzqak9j&00000p0I1Jdn^yO*%%ut)ix<GNvw4_xiKRz@1g;(xG_30#i*XA+B2)O%Pg<0`Z+JI"
    assert (Sketch.of(layers) + Sketch.of(layers[:1], 1)).distance(Sketch(released)) < 0.001


def test_exchanged_ranks_differ():
    one = cache(1)
    other = cache(2)
    assert (Sketch.of(one, 0) + Sketch.of(other, 1)).distance(Sketch.of(other, 0) + Sketch.of(one, 1)) > 0.25


def test_the_sketch_of_any_model_fits_into_a_note():
    assert len(Sketch.of(cache(0, layers=300)).text) <= MAX_NOTE_BYTES


def test_a_sample_takes_tensors_of_every_shape():
    tensors = [torch.ones(()), torch.ones(0, 4), torch.ones(6, 5).t(), torch.ones(2, 3, 4).to(torch.float8_e4m3fn)]
    before = sample_of(tensors)
    assert sample_of(tensors) == before
    tensors[2].mul_(2)
    assert sample_of(tensors) != before
