"""`PrefixStore` shares blocks only between equal computations: changes, adapters, media, forks and the probe.

ops/dev/run tests/engines/transformers/test_transformers_identity.py        -k NAME selects a test
"""

from __future__ import annotations

import copy
import gc
import inspect
import os
import re
import signal
import subprocess
import sys
import threading
import warnings
import weakref

import kvkeep
import peft
import pytest
import torch
import transformers
from changes import HIT, RELEASE_0_3, Bench, released_package, with_transformers
from harness import HERE, Server, wait_until
from kvkeep.connectors.transformers import PrefixStore, Unsupported
from kvkeep.connectors.transformers import digest as transformers_digest
from kvkeep.connectors.transformers import probe as transformers_probe
from kvkeep.connectors.transformers import state as transformers_state
from kvkeep.connectors.transformers.digest import digests_of
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedConfig, PreTrainedModel

TINY = {
    "vocab_size": 512,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "initializer_range": 0.15,
    "bos_token_id": None,
    "eos_token_id": None,
}
IMAGE = 511
GREEDY = {"max_new_tokens": 6, "do_sample": False, "return_dict_in_generate": True, "output_logits": True}
MISMATCH = "computes another KV cache"


def llama(**changes):
    torch.manual_seed(1)
    return LlamaForCausalLM(LlamaConfig(**TINY | changes)).eval()


def text(tokens, seed=1):
    return torch.randint(10, 500, (tokens,), generator=torch.Generator().manual_seed(seed)).tolist()


IDS = torch.tensor([text(140)])


@torch.no_grad()
def computed(model, ids=IDS, **more):
    return model(ids, use_cache=True, **more).past_key_values


def ask(model, store, ids=IDS, **media):
    """Generates with the store, checks the logits against the model without it, and returns the restored tokens."""
    inputs = {"input_ids": ids, "attention_mask": torch.ones_like(ids), **media}
    cache, tokens = store.restore(ids, inputs=inputs)
    out = model.generate(**store.remaining_inputs(inputs, tokens), past_key_values=cache, **GREEDY)
    store.save(out.sequences, out.past_key_values, inputs=inputs)
    torch.testing.assert_close(out.logits, model.generate(**inputs, **GREEDY).logits, atol=1e-3, rtol=0)
    return tokens


def said(caplog, words):
    return sum(words in record.getMessage() for record in caplog.records)


@pytest.fixture(scope="module", autouse=True)
def one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="module")
def server(folder):
    server = Server(folder / "kvkeep", dram="256MiB", nvme="off").start()
    yield server
    server.close()


@pytest.fixture
def made(server, request, caplog):
    """Makes stores with a namespace for this test. It does not wait for the server."""
    stores = []
    caplog.set_level("INFO", "kvkeep")

    def make(model, at=server, **how):
        stores.append(PrefixStore(model, at.endpoint, namespace=request.node.name, liveness_timeout=2.0, **how))
        return stores[-1]

    yield make
    for store in stores:
        store.close()


# The identity.


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.int8, torch.bool])
def test_every_byte_of_a_tensor_counts_but_not_its_place_in_memory(dtype):
    def digest(data, shape=(99, -1)):
        return digests_of([data.view(dtype).view(shape)])[0]

    data = torch.randint(0, 2, (99 * 400,), dtype=torch.uint8)
    found = {digest(data), digest(data, (-1, 99))}
    places = [0, 1, 2, 3, 7, 8191, 8192, 20001, 32767, 32768, len(data) - 1]
    for place in places:
        changed = data.clone()
        changed[place] ^= 1
        found.add(digest(changed))
    assert len(found) == len(places) + 2
    tensor = data.view(dtype).view(99, -1)
    shifted = torch.cat([data[: dtype.itemsize], data]).view(dtype)[1:].view(99, -1)
    assert set(digests_of([tensor, tensor.t().contiguous().t(), shifted])) == {digest(data)}


def test_two_flipped_signs_do_not_cancel():
    tensors = [torch.ones(4096) for _ in range(3)]
    tensors[1][[1, 3]], tensors[2][[0, 2]] = -1, -1
    assert len(set(digests_of(tensors))) == 3


def test_a_device_computes_the_same_sums_as_the_host():
    rows = torch.randint(-(2**31), 2**31, (4100, 2048), dtype=torch.int32)
    assert (transformers_digest.sums_on_device(rows) == transformers_digest.sums_on_host(rows)).all()


def test_weights_outside_of_parameters_count(made):
    def quantized(factor):
        model = llama()
        model.model.layers[1].mlp.up_proj.weight.data[3] *= factor
        with warnings.catch_warnings(action="ignore"):
            return torch.ao.quantization.quantize_dynamic(model, inplace=True)

    model = quantized(1)
    assert made(model).save(IDS, computed(model)) == 128
    assert [made(quantized(factor)).restore(IDS)[1] for factor in (1, -1)] == [128, 0]


def test_the_contents_of_a_wrapped_tensor_count(made):
    from torch.testing._internal.two_tensor import TwoTensor

    model = llama()
    model.register_buffer("wrapped", TwoTensor(torch.ones(8), torch.ones(8)))
    store = made(model)
    assert [ask(model, store) for _ in range(2)] == [0, 128]
    model.wrapped.b.add_(1)
    assert [ask(model, store) for _ in range(2)] == [0, 128]


def test_with_named_weights_the_configuration_still_counts(made):
    model = llama()
    assert made(model, weights_id="v1").save(IDS, computed(model)) == 128
    other = llama(rope_parameters={"rope_type": "default", "rope_theta": 500.0})
    for given, tokens in ((llama(), 128), (LlamaConfig(**TINY), 128), (other, 0), (other.config, 0)):
        store = made(given, weights_id="v1", dtype=torch.float32)
        assert (store.restore(IDS)[1], store.mismatches) == (tokens, 0)


def test_offloaded_weights_need_a_name(made, tmp_path, caplog):
    llama().save_pretrained(tmp_path / "model")
    places = {"model.layers.1": "disk"} | dict.fromkeys(
        ["model.embed_tokens", "model.layers.0", "model.norm", "model.rotary_emb", "lm_head"], "cpu"
    )
    model = LlamaForCausalLM.from_pretrained(tmp_path / "model", device_map=places, offload_folder=tmp_path / "disk")
    store = made(model)
    assert [ask(model, store) for _ in range(2)] == [0, 0]
    assert not store.namespace.ready(30)
    assert said(caplog, '"weights_id" names them') == 1
    store = made(model, weights_id="v1")
    assert [ask(model, store) for _ in range(2)] == [0, 128]


ARGUMENTS = {
    "their effect is in the configuration": "config model_args fusion_config quantization_config dtype torch_dtype",
    "their effect is in the tensors and the classes of the modules": """pretrained_model_name_or_path revision subfolder
        variant state_dict gguf_file key_mapping use_safetensors ignore_mismatched_sizes trust_remote_code
        adapter_kwargs adapter_name distributed_config device_mesh tp_plan tp_size""",
    "harmless: where files come from, and what the call returns": """cache_dir force_download local_files_only token
        proxies tqdm_class weights_only disable_mmap output_loading_info generation_config _from_pipeline _from_auto
        _commit_hash""",
    "harmless: where and with which kernel a token is computed": """device_map max_memory offload_folder
        offload_buffers attn_implementation experts_implementation use_kernels allow_all_kernels kernel_config""",
}
HARMLESS_ATTRIBUTES = """_name_or_path transformers_version architectures dtype use_cache return_dict _output_attentions
    output_hidden_states id2label label2id _attn_implementation_internal _experts_implementation_internal"""


def test_every_argument_of_from_pretrained_is_in_the_identity_or_harmless():
    function = PreTrainedModel.from_pretrained
    names = {*inspect.signature(function).parameters} - {"kwargs"}
    names.update(re.findall(r'\bkwargs\.(?:pop|get)\("(\w+)"', inspect.getsource(function)))
    assert names == set(" ".join(ARGUMENTS.values()).split())


@pytest.mark.parametrize("kind", ["llama", "qwen3_moe", "llava", "qwen2_5_vl"])
def test_every_attribute_of_a_configuration_is_in_the_identity_or_harmless(kind):
    config = transformers.AutoConfig.for_model(kind, quantization_config={"bits": 4}, unheard_of=1)

    def identity():
        return transformers_state.State(config, None, None).configuration

    first, ignored = identity(), set()
    for each in [config, *(value for value in vars(config).values() if isinstance(value, PreTrainedConfig))]:
        for name, value in list(vars(each).items()):
            vars(each)[name] = {"other": 1} if isinstance(value, dict) else "other"
            if identity() == first:
                ignored.add(name)
            vars(each)[name] = value
    harmless = set(HARMLESS_ATTRIBUTES.split())
    assert harmless & set(vars(config)) <= ignored <= harmless


# Changes of a running model.


def step(model):
    model(IDS, labels=IDS).loss.backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()


def values(model):
    return model.model.layers[0].self_attn.v_proj


@torch.no_grad()
def change_one_row(model):
    model.model.embed_tokens.weight[IDS[0, 5]] *= -4


def replace_twice(model):
    """The second tensor can get the address of the original."""
    for _ in range(2):
        weight = values(model).weight.data.clone()
        weight[0] += 1
        values(model).weight.data = weight


CHANGES = {
    "optimizer": step,
    "row": change_one_row,
    "data": lambda model: values(model).weight.data.neg_(),
    "replaced": replace_twice,
    "state_dict": lambda model: model.load_state_dict(llama(initializer_range=0.1).state_dict(), assign=True),
    "buffer": lambda model: model.model.rotary_emb.inv_freq.mul_(2),
    "module": lambda model: setattr(model.model.layers[0].mlp, "act_fn", torch.nn.Tanh()),
    "configuration": lambda model: setattr(model.config, "unheard_of", 1),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_model_continues_with_blocks_of_its_own(made, server, caplog, change):
    model = llama()
    store = made(model)
    assert [ask(model, store) for _ in range(2)] == [0, 128]
    namespaces = kvkeep.Client(server.endpoint).namespaces()
    other = torch.tensor([text(140, seed=2)])
    early = computed(model, other)
    CHANGES[change](model)
    assert [ask(model, store) for _ in range(2)] == [0, 128]
    assert [store.save(other, cache) for cache in (early, copy.deepcopy(early))] == [0, 0]
    assert ask(model, store, other) == 0
    assert said(caplog, "continues with blocks of its own") == said(caplog, "that cache is not saved") == 1
    assert kvkeep.Client(server.endpoint).namespaces() == namespaces
    first = llama()
    store = made(first)
    assert (ask(first, store), ask(first, store, other)) == (128, 0)


def test_a_cache_from_before_the_store_is_saved_only_until_the_model_changes(made):
    model = llama()
    early = computed(model)
    store = made(model)
    change_one_row(model)
    assert store.save(IDS, early) == 0
    assert store.save(IDS, computed(model)) == 128


def test_only_the_tokens_before_a_change_are_saved(made):
    model = llama()
    store = made(model)
    cache = computed(model, IDS[:, :70])
    with torch.autocast("cpu", torch.bfloat16):
        computed(model, IDS[:, 70:], past_key_values=cache)
    assert store.save(IDS, cache) == 64


def test_autocast_has_blocks_of_its_own(made):
    model = llama()
    store = made(model)
    with torch.autocast("cpu", torch.bfloat16):
        assert store.save(IDS, computed(model, past_key_values=store.restore(IDS)[0])) == 128
    assert ask(model, store) == 0
    with torch.autocast("cpu", torch.bfloat16):
        other = made(llama())
        assert (other.restore(IDS)[1], other.mismatches) == (128, 0)


def test_a_new_store_reads_all_weights_again(made):
    model = llama()
    ask(model, made(model))
    model.model.embed_tokens.weight.data[IDS[0, 5]] *= -4
    assert ask(model, made(model)) == 0


@pytest.mark.parametrize("is_used", [True, False])
def test_named_weights_that_change_share_nothing(made, caplog, is_used):
    model = llama()
    ask(model, made(model, weights_id="v1"))
    store = made(model, weights_id="v1")
    assert not is_used or ask(model, store) == 128
    change_one_row(model)
    assert [ask(model, store) for _ in range(2)] == [0, 0]
    assert said(caplog, "no longer those that weights_id names") == 1


def test_dropout_shares_nothing_but_training_mode_alone_does(made, caplog):
    model = llama().train()
    store = made(model)
    assert [ask(model, store) for _ in range(2)] == [0, 128]
    model = llama(attention_dropout=0.5).train()
    store = made(model)
    assert store.namespace.ready(30)
    random = computed(model)
    assert store.save(IDS, random) == 0
    model.eval()
    assert store.save(IDS, random) == 0
    assert [ask(model, store) for _ in range(2)] == [0, 128]
    assert store.restore(IDS)[1] == 128 and model.train() and store.restore(IDS)[1] == 0
    assert said(caplog, "call model.eval()")


def test_a_compiled_model_has_hits_and_one_graph(made):
    model = llama()
    store = made(model)
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    assert store.save(IDS, computed(compiled, past_key_values=store.restore(IDS)[0])) == 128
    assert ask(model, store) == 128


def test_a_closed_store_leaves_nothing_on_the_model(made):
    model = llama()
    store = made(model)
    ask(model, store)
    store.close()
    assert not any(module._forward_hooks or module._forward_pre_hooks for module in model.modules())
    alive = weakref.ref(model)
    del model
    gc.collect()
    assert alive() is None
    with pytest.raises(kvkeep.Error):
        store.restore(IDS)


# Adapters.


def lora(**more):
    return peft.LoraConfig(**{"r": 4, "target_modules": ["k_proj", "v_proj"], "init_lora_weights": False} | more)


@pytest.fixture
def read(monkeypatch):
    """The sizes of the tensors that were digested."""
    sizes, digest = [], transformers_digest._digest
    monkeypatch.setattr(transformers_digest, "_digest", lambda value: sizes.append(value.numel()) or digest(value))
    return sizes


@pytest.mark.parametrize("way", ["peft", "transformers"])
def test_switching_adapters_back_finds_the_first_blocks_without_reading_the_model(made, read, way):
    model = llama()
    store = made(model)
    assert ask(model, store) == 0
    read.clear()
    if way == "peft":
        model = peft.get_peft_model(model, lora(), "one")
        add, disable = model.add_adapter, model.base_model.disable_adapter_layers
    else:
        model.add_adapter(lora(), "one")
        add, disable = (lambda name, config: model.add_adapter(config, name)), model.disable_adapters
    assert ask(model, store) == 0
    add("two", lora(target_modules=["q_proj", "v_proj"]))
    found = []
    for name in ["two", "one"] * 2:
        model.set_adapter(name)
        found.append(ask(model, store))
    disable()
    assert [*found, ask(model, store)] == [0, 128, 128, 128, 128]
    assert read == [4 * 64] * 16, "each matrix of the adapters once"


def scale(model):
    for module in model.modules():
        if isinstance(module, peft.tuners.lora.LoraLayer):
            module.set_scale("default", 0.5)


@pytest.mark.parametrize(
    ("config", "change"),
    [
        (lora(), scale),
        (lora(), lambda model: model.merge_adapter()),
        (lora(), lambda model: model.merge_and_unload()),
        (lora(use_dora=True), lambda model: model.base_model.disable_adapter_layers()),
        (lora(modules_to_save=["embed_tokens"]), lambda model: model.base_model.disable_adapter_layers()),
        (lora(trainable_token_indices=[20, 21]), lambda model: model.merge_adapter()),
        (
            peft.IA3Config(target_modules=["v_proj"], feedforward_modules=[], init_ia3_weights=False),
            lambda model: model.base_model.disable_adapter_layers(),
        ),
    ],
    ids=["scaled", "merged", "unloaded", "dora", "modules_to_save", "trainable_tokens", "ia3"],
)
def test_the_state_of_an_adapter_counts(made, config, change):
    model = peft.get_peft_model(llama(), config).eval()
    store = made(model)
    assert [ask(model, store) for _ in range(2)] == [0, 128]
    change(model)
    assert [ask(model, store) for _ in range(2)] == [0, 128]


def test_a_cache_of_another_adapter_is_not_saved_although_the_store_was_not_called_in_between(made):
    model = peft.get_peft_model(llama(), lora()).eval()
    store = made(model)
    cache, _ = store.restore(IDS)
    with model.disable_adapter():
        computed(model, past_key_values=cache)
    assert store.save(IDS, cache) == 0
    assert store.save(IDS, computed(model, adapter_names=["__base__"])) == 0
    with model.disable_adapter():
        assert store.save(IDS, cache) == 128


@pytest.mark.parametrize("kind", [peft.PromptTuningConfig, peft.PrefixTuningConfig])
def test_virtual_tokens_are_refused(made, kind):
    with pytest.raises(Unsupported, match="does not consist of the prompt's tokens"):
        made(peft.get_peft_model(llama(), kind(task_type="CAUSAL_LM", num_virtual_tokens=4)))


def test_an_activated_lora_shares_nothing(made, caplog):
    model = peft.get_peft_model(llama(), lora(task_type="CAUSAL_LM", alora_invocation_tokens=[7, 8])).eval()
    assert made(model).save(IDS, computed(model)) == 0
    assert said(caplog, "activated LoRA") == 1


# Inputs other than token ids.


def llava():
    torch.manual_seed(1)
    shape = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    vision = transformers.CLIPVisionConfig(image_size=64, patch_size=8, **shape)
    config = transformers.LlavaConfig(vision_config=vision, text_config=LlamaConfig(**TINY), image_token_index=IMAGE)
    return transformers.LlavaForConditionalGeneration(config).eval()


def with_image(before, after, seed=2):
    return torch.tensor([text(before) + [IMAGE] * 64 + text(after, seed)])


def pixels(seed, *shape):
    return torch.randn(*shape or (1, 3, 64, 64), generator=torch.Generator().manual_seed(seed))


def test_a_prefix_has_the_same_image_or_ends_before_it(made):
    model = llava()
    store = made(model)
    ids = with_image(70, 70)
    assert [ask(model, store, ids, pixel_values=pixels(seed)) for seed in (1, 1, 2, 2, 1)] == [0, 192, 64, 192, 192]
    # The second block is stored too, but ends inside the image.
    assert ask(model, store, with_image(70, 70, seed=3), pixel_values=pixels(1)) == 64
    assert ask(model, store, torch.tensor([text(70) + text(70, 4)])) == 64


def test_a_prefix_never_ends_between_two_images(made):
    model = llava()
    store = made(model)
    ids, images = torch.cat([with_image(0, 70), with_image(0, 20)], dim=1), pixels(1, 2, 3, 64, 64)
    assert [ask(model, store, ids, pixel_values=images) for _ in range(2)] == [0, 0]
    ids = torch.cat([ids, torch.tensor([text(60)])], dim=1)
    assert [ask(model, store, ids, pixel_values=images) for _ in range(2)] == [0, 256]
    assert ask(model, store, ids, pixel_values=images.flip(0)) == 0


def test_without_inputs_sharing_stops_before_the_first_placeholder(made, caplog):
    model, ids = llava(), with_image(70, 70)
    store = made(model)
    ask(model, store, ids, pixel_values=pixels(1))
    assert store.save(ids, computed(model, ids, pixel_values=pixels(2))) == 64
    assert store.restore(ids)[1] == 64
    assert said(caplog, "`inputs=`") == 1


def test_placeholders_that_were_computed_without_their_image_are_not_saved(made):
    model, ids = llava(), with_image(70, 70)
    assert made(model).save(ids, computed(model, ids), inputs={"pixel_values": pixels(1)}) == 64, "the text before"


def test_inputs_of_another_prompt_are_refused(made):
    with pytest.raises(ValueError, match="from its start"):
        made(llava()).restore(with_image(70, 70), inputs={"input_ids": with_image(0, 5), "pixel_values": pixels(1)})


def test_positions_after_an_image_are_restored_with_the_cache(made):
    torch.manual_seed(1)
    rope = {"rope_type": "default", "rope_theta": 10000.0, "mrope_section": [4, 6, 6]}
    config = transformers.Qwen2VLConfig(
        text_config=TINY | {"rope_parameters": rope},
        vision_config={"depth": 1, "embed_dim": 32, "hidden_size": 64, "num_heads": 2, "patch_size": 2},
        image_token_id=IMAGE,
    )
    model = transformers.Qwen2VLForConditionalGeneration(config).eval()
    store, ids = made(model), with_image(70, 70)

    def look(seed, grid=(1, 16, 16)):
        image = {"pixel_values": pixels(seed, 256, 24), "image_grid_thw": torch.tensor([grid])}
        return ask(model, store, ids, mm_token_type_ids=(ids == IMAGE).int(), **image)

    # Each request finds the positions that the one before it has left in the model.
    found = [look(1), ask(model, store), look(1), ask(model, store), look(2), look(1, (1, 8, 32)), look(1)]
    assert found == [0, 64, 192, 128, 0, 0, 192]


def irregular(model):
    mask = torch.ones_like(IDS)
    mask[0, :3] = 0
    return {
        "attention_mask": mask,
        "position_ids": torch.arange(5, 145)[None],
        "token_type_ids": torch.ones_like(IDS),
        "inputs_embeds": model.get_input_embeddings()(IDS).detach() * 2,
    }


@pytest.mark.parametrize("name", ["attention_mask", "position_ids", "token_type_ids", "inputs_embeds"])
def test_a_cache_that_does_not_follow_from_its_token_ids_is_not_shared(made, caplog, name):
    torch.manual_seed(1)
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(vocab_size=512, n_embd=32, n_layer=2, n_head=2)).eval()
    store, further = made(model), {name: irregular(model)[name]}
    assert store.save(IDS, computed(model, None if name == "inputs_embeds" else IDS, **further)) == 0
    assert said(caplog, f"{name} are not saved") == 1
    with pytest.raises(Unsupported, match=name):
        store.restore(IDS, inputs=further)
    assert [ask(model, store) for _ in range(2)] == [0, 128]


@pytest.mark.parametrize("kind", ["paligemma", "git", "mllama", "whisper"])
def test_models_whose_tokens_see_more_than_their_prefix_are_refused(made, kind):
    with pytest.raises(Unsupported, match="tokens after it|cross-attention"):
        made(transformers.AutoConfig.for_model(kind), weights_id="v1", dtype=torch.float32)


# The probe.


def negate_values(model):
    return values(model).register_forward_hook(lambda module, args, output: -output)


def test_after_a_mismatch_nothing_is_loaded_or_saved(made, caplog):
    model, hooked, other = llama(), llama(), torch.tensor([text(140, seed=2)])
    store = made(model)
    ask(model, store)
    negate_values(hooked)
    suspect = made(hooked)
    assert [ask(hooked, suspect, ids) for ids in (other, IDS, IDS)] == [0, 0, 0]
    assert suspect.mismatches == said(caplog, MISMATCH) == 1
    assert (ask(model, store, other), ask(model, store), store.mismatches) == (0, 128, 0)
    assert made(hooked, tolerance=10).restore(IDS)[1] == 128


def test_an_unchanged_model_keeps_the_namespace_and_the_hits_of_0_3(server, tmp_path):
    released = released_package(tmp_path, RELEASE_0_3)
    assert with_transformers.after_another_process(Bench(server, tmp_path, tmp_path), released) == HIT


def slow_down_rotations(model):
    model.model.rotary_emb.inv_freq[-2:] *= 0.8


def limit_positions(model):
    rotate = model.model.rotary_emb.forward
    model.model.rotary_emb.forward = lambda states, position_ids: rotate(states, position_ids.clamp(max=100))


@pytest.mark.parametrize("change", [slow_down_rotations, limit_positions])
def test_the_probe_notices_a_change_that_only_affects_late_positions(made, caplog, change):
    model, changed = llama(), llama()
    change(changed)
    ask(model, made(model, weights_id="v1"))
    suspect = made(changed, weights_id="v1")
    assert (ask(changed, suspect), suspect.mismatches, said(caplog, "near position 2048")) == (0, 1, 1)
    assert ask(model, made(model, weights_id="v1")) == 128


def test_a_new_hook_is_probed(made):
    model = llama()
    store = made(model)
    ask(model, store)
    model(IDS, output_hidden_states=True)
    values(model).register_forward_hook(lambda *args: None)
    assert ask(model, store) == 128
    negate_values(model)
    assert (ask(model, store), store.mismatches) == (0, 1)


def test_the_probe_vouches_for_a_model_that_changes_before_its_first_request(made):
    model, hooked = llama(), llama()
    ask(model, made(model))
    negate_values(hooked)
    store = made(hooked)
    assert store.namespace.ready(30)
    change_one_row(hooked)
    assert (store.save(IDS, computed(hooked)), store.mismatches) == (0, 1)


def test_the_probe_leaves_the_model_and_the_random_generator_alone(made):
    model = llama().train()
    values(model).register_forward_hook(lambda *args: torch.rand(1) is None or None)
    before = torch.get_rng_state()
    assert made(model).namespace.ready(30)
    assert torch.equal(torch.get_rng_state(), before) and all(module.training for module in model.modules())


@pytest.mark.parametrize("tolerance", [0, -1, "0.1", float("nan")])
def test_a_wrong_tolerance_is_refused(made, tolerance):
    with pytest.raises(ValueError, match="tolerance"):
        made(llama(), tolerance=tolerance)


def test_without_a_model_blocks_are_compared_at_a_bounded_rate(made, caplog, monkeypatch):
    model, hooked = llama(), llama()
    negate_values(hooked)
    how = {"weights_id": "v1", "dtype": torch.float32}
    store = made(model.config, **how)
    assert [store.save(IDS, computed(each)) for each in (model, model, hooked)] == [128, 128, 128]
    monkeypatch.setattr(transformers_probe, "BLOCK_EVERY", 0)
    store = made(model.config, **how)
    assert [store.save(IDS, computed(each)) for each in (model, hooked, model)] == [128, 0, 0]
    assert store.restore(IDS)[1] == 0
    assert store.mismatches == said(caplog, MISMATCH) == 1


def test_the_probe_is_compared_when_the_server_is_back(made, tmp_path):
    server = Server(tmp_path / "data", dram="128MiB", nvme="512MiB").start()
    try:
        model, hooked = llama(), llama()
        assert made(model, server, durability="durable").save(IDS, computed(model)) == 128
        server.kill()
        negate_values(hooked)
        store, suspect = made(model, server), made(hooked, server)
        namespace = store.namespace
        assert not namespace.ready(0.2)
        assert namespace.lookup([b"k" * 32]).prefix_blocks == ask(model, store) == ask(hooked, suspect) == 0
        server.start()
        assert namespace.ready(30) and namespace.name == store.namespace.name
        wait_until(lambda: ask(model, store) == 128, 30, "hits again")
        wait_until(lambda: ask(hooked, suspect) == 0 and suspect.mismatches, 30, "the mismatch")
    finally:
        server.close()


# Forks.


def in_child(work):
    """Returns whether `work` returns a true value in a forked child."""
    if (child := os.fork()) == 0:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(60)
            os._exit(0 if work() else 1)
        finally:
            os._exit(2)
    return os.waitpid(child, 0)[1] == 0


def test_a_child_does_not_write_to_the_memory_of_its_parent(made):
    model = llama()
    store = made(model)
    ask(model, store)
    memory = store._staging_memory(torch.device("cpu"), 1)._bytes[: 1 << 20]
    before, other = memory.clone(), torch.tensor([text(140, seed=2)])
    assert in_child(lambda: [ask(model, store, ids) for ids in (IDS, other, other)] == [128, 0, 128])
    assert torch.equal(memory, before)
    assert ask(model, store, other) == 128


def test_a_fork_while_another_thread_runs_the_probe(made):
    model, parent, inside, leave = llama(), os.getpid(), threading.Event(), threading.Event()
    ask(model, made(model))

    def pause(*args):
        if os.getpid() == parent:
            inside.set()
            leave.wait(120)

    values(model).register_forward_hook(pause)
    store = made(model)
    thread = threading.Thread(target=store.restore, args=(IDS,))
    thread.start()
    try:
        assert inside.wait(60)
        assert in_child(lambda: ask(model, store) == 128)
    finally:
        leave.set()
        thread.join()


PRELOAD = """
import sys, torch
from test_transformers_identity import *
torch.set_num_threads(1)
model = llama(hidden_size=512, intermediate_size=2048, num_hidden_layers=12)
torch.set_num_threads(2)
store = PrefixStore(model, sys.argv[1], namespace="preload", liveness_timeout=2.0)
assert in_child(lambda: store.save(IDS, computed(model)) == 128)
assert store.namespace.ready(30)
assert in_child(lambda: ask(model, store) == 128)
"""


def test_a_child_can_use_openmp_after_the_constructor_and_after_waiting_for_the_server(server):
    environment = os.environ | {"OMP_NUM_THREADS": "2"}
    subprocess.run([sys.executable, "-c", PRELOAD, server.endpoint], check=True, env=environment, cwd=HERE, timeout=300)
