"""Variants of the model `small`, adapters for it, and a model that reads images. All have random weights."""

import functools
import json
import shutil
from pathlib import Path

import torch
from harness import MODELS, VOCABULARY
from models import MODELS as CONFIGURATIONS
from safetensors.torch import load_file, save_file

SMALL = MODELS / "small"
YARN = {"rope_type": "yarn", "rope_theta": 500000.0, "factor": 4.0, "original_max_position_embeddings": 16384}
IMAGE_TOKEN = 2


def copy_of_small(folder: Path) -> Path:
    return Path(shutil.copytree(SMALL, folder))


def change_rows(model: Path, token_ids: list[int]) -> None:
    """Changes the embeddings of a few tokens, as training only new tokens does."""
    weights = load_file(model / "model.safetensors")
    weights["model.embed_tokens.weight"][token_ids] *= -4
    save_file(weights, model / "model.safetensors", metadata={"format": "pt"})


def write_adapter(folder: Path, seed: int, small: dict = CONFIGURATIONS["small"]) -> Path:
    """Writes a LoRA adapter for the keys and values of `small`, in PEFT's format."""
    folder.mkdir(exist_ok=True)
    rank = 8
    numbers = torch.Generator().manual_seed(seed)
    width = small["hidden_size"]
    targets = ["k_proj", "v_proj"]
    weights = {}
    for layer in range(small["num_hidden_layers"]):
        for target in targets:
            module = f"base_model.model.model.layers.{layer}.self_attn.{target}"
            weights[f"{module}.lora_A.weight"] = torch.randn(rank, width, generator=numbers) * width**-0.5
            weights[f"{module}.lora_B.weight"] = torch.randn(width, rank, generator=numbers) * 0.5
    save_file(weights, folder / "adapter_model.safetensors")
    settings = {"peft_type": "LORA", "r": rank, "lora_alpha": rank, "target_modules": targets}
    (folder / "adapter_config.json").write_text(json.dumps(settings))
    return folder


def write_hub(cache: Path, name: str, revisions: dict[str, Path]) -> None:
    """Writes model folders into a cache of huggingface_hub, as branches of one repository."""
    repository = cache / f"models--{name.replace('/', '--')}"
    (repository / "refs").mkdir(parents=True)
    for number, (branch, model) in enumerate(revisions.items(), start=1):
        commit = f"{number:040x}"
        shutil.copytree(model, repository / "snapshots" / commit)
        (repository / "refs" / branch).write_text(commit)


@functools.cache
def vision_model(shared: Path, small: Path | str = SMALL) -> Path:
    """Writes a LLaVA whose language model is `small`. An image has 64 tokens."""
    import transformers

    folder = shared / "vision"
    torch.manual_seed(4)
    encoder = transformers.CLIPVisionConfig(
        hidden_size=64, intermediate_size=64, num_hidden_layers=2, num_attention_heads=2, image_size=64, patch_size=8
    )
    language = transformers.AutoModelForCausalLM.from_pretrained(small, dtype=torch.float32)
    config = transformers.LlavaConfig(
        vision_config=encoder, text_config=language.config, image_token_index=IMAGE_TOKEN, image_seq_length=64
    )
    model = transformers.LlavaForConditionalGeneration(config)
    model.model.language_model.load_state_dict(language.model.state_dict())
    model.lm_head.load_state_dict(language.lm_head.state_dict())
    for parameter in model.model.multi_modal_projector.parameters():
        # As large as the embeddings of tokens, so that the image affects the answer.
        parameter.data.normal_(0, 0.2)
    model.save_pretrained(folder)
    # vLLM expects the names of the published checkpoints.
    weights = load_file(folder / "model.safetensors")
    renamed = {name.replace("vision_tower.", "vision_tower.vision_model."): t.clone() for name, t in weights.items()}
    save_file(renamed, folder / "model.safetensors", metadata={"format": "pt"})
    _write_processor(folder)
    return folder


def _write_processor(folder: Path) -> None:
    import tokenizers
    import transformers

    words = {f"t{n}" if n != IMAGE_TOKEN else "<image>": n for n in range(VOCABULARY)}
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, unk_token="t3"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    transformers.LlavaProcessor(
        image_processor=transformers.CLIPImageProcessor(size={"shortest_edge": 64}, crop_size=64),
        tokenizer=transformers.PreTrainedTokenizerFast(
            tokenizer_object=inner, extra_special_tokens={"image_token": "<image>"}
        ),
        patch_size=8,
        vision_feature_select_strategy="default",
        num_additional_image_tokens=1,
    ).save_pretrained(folder)
