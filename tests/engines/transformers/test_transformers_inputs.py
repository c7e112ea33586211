"""`PrefixStore` shares a prefix only if its images and other inputs are equal, as well as its token ids."""

from __future__ import annotations

import pytest
import tiny_llama
import torch
import transformers
from kvkeep.connectors.transformers import Unsupported
from tiny_llama import IDS, IMAGE, TINY, ask, computed, said, text
from transformers import LlamaConfig

one_thread = tiny_llama.one_thread
server = tiny_llama.server
made = tiny_llama.made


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
    ids = torch.cat([with_image(0, 70), with_image(0, 20)], dim=1)
    images = pixels(1, 2, 3, 64, 64)
    assert [ask(model, store, ids, pixel_values=images) for _ in range(2)] == [0, 0]
    ids = torch.cat([ids, torch.tensor([text(60)])], dim=1)
    assert [ask(model, store, ids, pixel_values=images) for _ in range(2)] == [0, 256]
    assert ask(model, store, ids, pixel_values=images.flip(0)) == 0


def test_without_inputs_sharing_stops_before_the_first_placeholder(made, caplog):
    model = llava()
    ids = with_image(70, 70)
    store = made(model)
    ask(model, store, ids, pixel_values=pixels(1))
    assert store.save(ids, computed(model, ids, pixel_values=pixels(2))) == 64
    assert store.restore(ids)[1] == 64
    assert said(caplog, "`inputs=`") == 1


def test_placeholders_that_were_computed_without_their_image_are_not_saved(made):
    model = llava()
    ids = with_image(70, 70)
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
    store = made(model)
    ids = with_image(70, 70)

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
    store = made(model)
    further = {name: irregular(model)[name]}
    assert store.save(IDS, computed(model, None if name == "inputs_embeds" else IDS, **further)) == 0
    assert said(caplog, f"{name} are not saved") == 1
    with pytest.raises(Unsupported, match=name):
        store.restore(IDS, inputs=further)
    assert [ask(model, store) for _ in range(2)] == [0, 128]


@pytest.mark.parametrize("kind", ["paligemma", "git", "mllama", "whisper"])
def test_models_whose_tokens_see_more_than_their_prefix_are_refused(made, kind):
    with pytest.raises(Unsupported, match="tokens after it|cross-attention"):
        made(transformers.AutoConfig.for_model(kind), weights_id="v1", dtype=torch.float32)
