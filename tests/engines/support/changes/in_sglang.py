"""What the trials do inside of a `QuickSGLang`, apart from asking."""

import os
from array import array

from harness import prompt
from quick_sglang import LENGTH, backend, control, extra_config, finish, send, submit

from .in_vllm import IMAGE_AT, change_attention
from .variants import IMAGE_TOKEN


def load_changed_weights():
    """For `before`: changes the keys of the last layer between the file and the model."""
    from sglang.srt.models.llama import LlamaForCausalLM

    load = LlamaForCausalLM.load_weights

    def changed(model, weights):
        return load(model, ((name, -t if "layers.3.self_attn.k_proj" in name else t) for name, t in weights))

    LlamaForCausalLM.load_weights = changed


def use_mirrored_backend():
    """For `before`. Only one attention backend runs on this CPU, so this adds one that stores the heads in reverse."""
    from sglang.srt.arg_groups.choices import add_attention_backend_choices
    from sglang.srt.layers.attention.attention_registry import register_attention_backend
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend

    def mirrored(forward):
        def call(backend, q, k, v, layer, *arguments, **more):
            def flip(tensor):
                return tensor.reshape(len(tensor), -1, layer.head_dim).flip(1).reshape(tensor.shape)

            return flip(forward(backend, flip(q), flip(k), flip(v), layer, *arguments, **more))

        return call

    class MirroredBackend(TorchNativeAttnBackend):
        forward_extend = mirrored(TorchNativeAttnBackend.forward_extend)
        forward_decode = mirrored(TorchNativeAttnBackend.forward_decode)

    add_attention_backend_choices(["mirrored"])
    register_attention_backend("mirrored")(MirroredBackend)


def use_rounding_as_quantization():
    """For `before`. SGLang's quantizations have no kernels for this CPU, so `w8a8_int8` only rounds the weights."""
    import torch
    from sglang.srt.layers.linear import LinearBase
    from sglang.srt.layers.quantization import QUANTIZATION_METHODS
    from sglang.srt.layers.quantization.unquant import UnquantizedLinearMethod

    class Rounding(UnquantizedLinearMethod):
        def process_weights_after_loading(self, layer):
            step = layer.weight.abs().max() / 3
            layer.weight.data = torch.round(layer.weight / step) * step
            super().process_weights_after_loading(layer)

    class RoundingConfig(QUANTIZATION_METHODS["w8a8_int8"]):
        get_supported_act_dtypes = classmethod(lambda _: [torch.float32])

        def get_quant_method(self, layer, prefix):
            return Rounding() if isinstance(layer, LinearBase) else None

    QUANTIZATION_METHODS["w8a8_int8"] = RoundingConfig


def use_tree_in_python():
    """For `before`. The tree in Rust hashes the placeholders of images in a way that the substitute does not follow."""
    os.environ["SGLANG_UNIFIED_RADIX_TREE_CORE_BACKEND"] = "python"


def ask_about_image(scheduler, seed):
    """Asks with the pixels that SGLang's processor for LLaVA would pass on."""
    import torch
    from sglang.srt.managers.req_types import Modality, MultimodalDataItem, MultimodalProcessorOutput

    pixels = torch.randn(1, 3, 64, 64, generator=torch.Generator().manual_seed(seed))
    about = {"image_sizes": [(64, 64)], "image_aspect_ratio": "pad"}
    image = MultimodalDataItem(modality=Modality.IMAGE, feature=pixels.numpy(), model_specific_data=about)
    ids = array("q", prompt(1, LENGTH))
    ids[IMAGE_AT] = IMAGE_TOKEN
    return finish(scheduler, submit(scheduler, input_ids=ids, mm_inputs=MultimodalProcessorOutput(mm_items=[image])))


def update_from_disk(scheduler, model, flush_cache=True):
    control(
        scheduler, "UpdateWeightFromDiskReqInput", model_path=str(model), load_format="auto", flush_cache=flush_cache
    )


def update_while_a_request_waits(scheduler, model):
    """Follows the procedure for reinforcement learning."""
    send(scheduler, "PauseGenerationReqInput", mode="retract")
    request = submit(scheduler)
    update_from_disk(scheduler, model, flush_cache=False)
    control(scheduler, "ClearHiCacheReqInput")
    send(scheduler, "ContinueGenerationReqInput")
    return finish(scheduler, request)


def reload_adapter(scheduler, name, path, new_id):
    """Unloads an adapter of `lora_paths` and loads it again. SGLang's tokenizer gives each load a random id."""
    from sglang.srt.runtime_context import get_lora

    [old_id] = (each.lora_id for each in get_lora().lora_paths if each.lora_name == name)
    control(scheduler, "UnloadLoRAAdapterReqInput", lora_name=name, lora_id=old_id)
    control(scheduler, "LoadLoRAAdapterReqInput", lora_name=name, lora_path=str(path), lora_id=new_id or old_id)


def negate_in_place(scheduler):
    change_attention(scheduler.tp_worker.model_runner.model)


def attach(scheduler, endpoint):
    fields = {"hicache_storage_backend_extra_config_json": extra_config(endpoint)}
    control(scheduler, "AttachHiCacheStorageReqInput", hicache_storage_backend="dynamic", **fields)
    assert backend(scheduler).wait_ready(30)
