"""What the trials do inside of a `QuickEngine`. Functions with the argument `llm` are for `QuickEngine.call`."""

import sys
import time

from harness import prompt

LENGTH, NEW_TOKENS = 530, 12
"""The prompt fills two chunks of LMCache."""
IMAGE_AT = 40
LONG = 1500
"""Tokens of a prompt that one engine hands over to another."""


def ask(llm, seed=1, *, adapter=None, image=None, image_id=None, session=None, length=LENGTH):
    """Returns the number of cached tokens, and the generated tokens. `adapter`: the arguments of a `LoRARequest`."""
    from vllm.lora.request import LoRARequest

    request = {"prompt_token_ids": prompt(seed, length)}
    if image is not None:
        from PIL import Image

        from .variants import IMAGE_TOKEN

        request["prompt_token_ids"][IMAGE_AT] = IMAGE_TOKEN
        request["multi_modal_data"] = {"image": Image.new("RGB", (64, 64), image)}
        if image_id is not None:
            request["multi_modal_uuids"] = {"image": [image_id]}
    more = {"kv_transfer_params": {"kvkeep": {"session": session}}} if session else None
    (out,) = llm.generate(
        [request], params(extra_args=more), lora_request=adapter and LoRARequest(*adapter), use_tqdm=False
    )
    return out.num_cached_tokens, list(out.outputs[0].token_ids)


def prefill(llm, seed):
    """Returns the `kv_transfer_params` for `decode`."""
    return _generate(llm, seed, {"do_remote_decode": True}, 1).kv_transfer_params


def decode(llm, seed, handover):
    out = _generate(llm, seed, handover, NEW_TOKENS)
    return out.num_cached_tokens, list(out.outputs[0].token_ids)


def _generate(llm, seed, transfer, tokens):
    sampling = params(tokens, extra_args={"kv_transfer_params": transfer})
    return llm.generate([{"prompt_token_ids": prompt(seed, LONG)}], sampling, use_tqdm=False)[0]


def settle(llm):
    """Lets the engine finish its saves. The tier saves with the next requests, which are too short to be stored."""
    for _ in range(3):
        llm.generate([{"prompt_token_ids": prompt(0, 4)}], params(2), use_tqdm=False)
        time.sleep(0.1)


def counters(llm):
    settle(llm)
    return {
        m.name.removeprefix("vllm:kvkeep_"): m.value
        for m in llm.get_metrics()
        if m.name.startswith("vllm:kvkeep_") and hasattr(m, "value")
    }


def empty_own_cache(llm, connector=False):
    assert llm.reset_prefix_cache(reset_connector=connector)


def change_attention(model):
    """Negates the input of the attention in all layers. vLLM's kernels for CPUs hide the matrices themselves."""
    for name, parameter in model.named_parameters():
        if "input_layernorm" in name:
            parameter.data.neg_()


def change_weights(llm):
    llm.apply_model(change_attention)


def change_weights_while_a_request_waits(llm):
    """Follows the procedure for reinforcement learning."""
    llm.llm_engine.add_request("waiting", {"prompt_token_ids": prompt(1, LENGTH)}, params())
    change_weights(llm)
    llm.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
    while llm.llm_engine.has_unfinished_requests():
        llm.llm_engine.step()


def load_changed_weights():
    """For `before`: changes the keys of the last layer between the file and the model."""
    from vllm.model_executor.model_loader.default_loader import DefaultModelLoader

    read = DefaultModelLoader.get_all_weights

    def changed(*arguments):
        return ((name, -tensor if "layers.3.self_attn.k_proj" in name else tensor) for name, tensor in read(*arguments))

    DefaultModelLoader.get_all_weights = changed


def use_mirrored_backend():
    """For `before`. vLLM has one attention backend for CPUs, so this adds one that stores the heads in reverse order."""
    from vllm.v1.attention.backends import cpu_attn
    from vllm.v1.attention.backends.registry import AttentionBackendEnum, register_backend

    class MirroredImpl(cpu_attn.CPUAttentionBackendImpl):
        def do_kv_cache_update(self, layer, key, value, *arguments, **more):
            super().do_kv_cache_update(layer, key.flip(1), value.flip(1), *arguments, **more)

        def forward(self, layer, query, key, value, kv_cache, attn_metadata, output, *arguments, **more):
            mirrored = (None if tensor is None else tensor.flip(1) for tensor in (query, key, value))
            super().forward(layer, *mirrored, kv_cache, attn_metadata, output, *arguments, **more)
            return output.copy_(output.flip(1))

    class MirroredBackend(cpu_attn.CPUAttentionBackend):
        @staticmethod
        def get_impl_cls():
            return MirroredImpl

    globals()["MirroredBackend"] = MirroredBackend
    register_backend(AttentionBackendEnum.CPU_ATTN, f"{__name__}.MirroredBackend")


def add_quantization():
    """For `before`. vLLM's own methods for load time have no kernels for CPUs, so this adds one that rounds to 3 bits."""
    import torch
    from vllm.model_executor.layers.linear import LinearBase, UnquantizedLinearMethod
    from vllm.model_executor.layers.quantization import register_quantization_config
    from vllm.model_executor.layers.quantization.base_config import QuantizationConfig

    class RoundedMethod(UnquantizedLinearMethod):
        def process_weights_after_loading(self, layer):
            step = layer.weight.abs().max() / 4
            layer.weight.data = (layer.weight / step).round() * step
            super().process_weights_after_loading(layer)

    @register_quantization_config("rounded")
    class Rounded(QuantizationConfig):
        get_name = staticmethod(lambda: "rounded")
        get_supported_act_dtypes = staticmethod(lambda: [torch.float32])
        get_min_capability = staticmethod(lambda: 0)
        get_config_filenames = staticmethod(list)
        from_config = classmethod(lambda cls, _: cls())

        def get_quant_method(self, layer, prefix):
            return RoundedMethod() if isinstance(layer, LinearBase) else None


def add_packages(folders):
    """For `before`."""
    sys.path += map(str, folders)


def use_hub_cache(folder):
    """For `before`. Without a network, vLLM would replace the model's name with the folder of its revision."""
    import huggingface_hub.constants
    from vllm.engine import arg_utils

    arg_utils.get_model_path = lambda model, revision=None: model
    huggingface_hub.constants.HF_HUB_CACHE = str(folder)


def params(tokens=NEW_TOKENS, **more):
    from vllm import SamplingParams

    return SamplingParams(temperature=0.0, max_tokens=tokens, ignore_eos=True, detokenize=False, **more)
