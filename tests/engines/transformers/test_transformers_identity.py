"""`PrefixStore` shares blocks only between equal models, also while their weights and adapters change."""

from __future__ import annotations

import copy
import gc
import inspect
import re
import warnings
import weakref

import kvkeep
import peft
import pytest
import tiny_llama
import torch
import transformers
from kvkeep.connectors.transformers import Unsupported
from kvkeep.connectors.transformers import digest as transformers_digest
from kvkeep.connectors.transformers import state as transformers_state
from kvkeep.connectors.transformers.digest import digests_of
from tiny_llama import IDS, TINY, ask, change_one_row, computed, llama, said, text, values
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedConfig, PreTrainedModel

one_thread = tiny_llama.one_thread
server = tiny_llama.server
made = tiny_llama.made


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
    tensors[1][[1, 3]] = -1
    tensors[2][[0, 2]] = -1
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

    first = identity()
    ignored = set()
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
    sizes = []
    digest = transformers_digest._digest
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
        add = model.add_adapter
        disable = model.base_model.disable_adapter_layers
    else:
        model.add_adapter(lora(), "one")
        add = lambda name, config: model.add_adapter(config, name)
        disable = model.disable_adapters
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
