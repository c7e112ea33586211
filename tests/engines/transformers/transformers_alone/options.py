"""Classifies every option of `generate`, `forward` and the pipeline: the values to draw, or why there are none.

A value of the class `Made` is computed from the model's kind, the model and the prompt.
"""

import inspect
import re
from collections.abc import Callable
from typing import NamedTuple

import torch
import transformers
from transformers import GenerationMixin
from transformers.pipelines.text_generation import ReturnType

from . import models


class Made(NamedTuple):
    make: Callable


class _Streamer:
    def put(self, _):
        pass

    def end(self):
        pass


def _own_loop(model, input_ids, logits_processor, stopping_criteria, generation_config, **more):
    return model._sample(input_ids, logits_processor, stopping_criteria, generation_config, **more)


def _positions(ids):
    return torch.arange(ids.shape[1]).expand_as(ids)


_MASK = Made(lambda kind, model, ids: (ids != models.PAD).long())
_POSITIONS = Made(lambda kind, model, ids: _positions(ids))

CHOICE_OF_TOKENS = {
    "max_length": [Made(lambda kind, model, ids: ids.shape[1] + 2)],
    "max_new_tokens": [1, 9],
    "min_length": [40],
    "min_new_tokens": [2],
    "early_stopping": [True, "never"],
    "max_time": [1e9],
    "stop_strings": [["e", "fg"]],
    "temperature": [0.5],
    "top_k": [3],
    "top_p": [0.7],
    "min_p": [0.2],
    "top_h": [0.5],
    "typical_p": [0.7],
    "epsilon_cutoff": [0.01],
    "eta_cutoff": [0.01],
    "repetition_penalty": [1.5],
    "encoder_repetition_penalty": [1.5],
    "length_penalty": [-1.0],
    "no_repeat_ngram_size": [2],
    "encoder_no_repeat_ngram_size": [2],
    "bad_words_ids": [[[9], [10, 11]]],
    "renormalize_logits": [True],
    "forced_bos_token_id": [9],
    "forced_eos_token_id": [models.EOS],
    "remove_invalid_values": [True],
    "exponential_decay_length_penalty": [(1, 2.0)],
    "suppress_tokens": [list(range(20))],
    "begin_suppress_tokens": [list(range(30))],
    "sequence_bias": [[[[9], 4.0]]],
    "watermarking_config": [transformers.WatermarkingConfig()],
    "bos_token_id": [9],
    "eos_token_id": [list(range(10, 30))],
    "decoder_start_token_id": [9],
    "output_scores": [True],
    "output_logits": [False],
    "return_dict_in_generate": [False],
    "logits_processor": [transformers.LogitsProcessorList([lambda ids, scores: scores * 2])],
    "stopping_criteria": [transformers.StoppingCriteriaList([lambda ids, scores: ids[:, -1] % 3 == 0])],
    "prefix_allowed_tokens_fn": [lambda row, ids: list(models.TEXT[len(ids) % 2 :: 2])],
    "streamer": [_Streamer()],
    "synced_gpus": [False],
    "tokenizer": [Made(lambda *_: models.tokenizer())],
}
COMPUTATION = {
    "do_sample": [True],
    "num_beams": [2, 3],
    "num_return_sequences": [2],
    "use_cache": [False],
    "cache_implementation": ["dynamic", "static"],
    "cache_config": [{}],
    "max_cache_len": [300],
    "prefill_chunk_size": [7, 16, 200],
    "compile_config": [transformers.CompileConfig()],
    "disable_compile": [True],
    "token_healing": [True],
    "guidance_scale": [1.5],
    "negative_prompt_ids": [torch.tensor([[9, 10]])],
    "negative_prompt_attention_mask": [torch.tensor([[0, 1]])],
    "output_attentions": [True],
    "output_hidden_states": [True],
    "pad_token_id": [models.EOS, Made(lambda kind, model, ids: max(9, int(ids[0, ids.shape[1] // 2])))],
    "assistant_model": [Made(lambda kind, *_: models.assistant(kind))],
    "num_assistant_tokens": [1],
    "num_assistant_tokens_schedule": ["heuristic_transient"],
    "assistant_confidence_threshold": [0.1],
    "assistant_ensemble_weight": [0.5],
    "assistant_early_exit": [1],
    "prompt_lookup_num_tokens": [1, 4],
    "max_matching_ngram_size": [1],
    "custom_generate": [_own_loop],
    "generation_config": ["argument", "of the model"],
    "logits_to_keep": [0],
    "attention_mask": [_MASK, Made(lambda kind, model, ids: (_positions(ids) != 10).long())],
    "position_ids": [_POSITIONS, Made(lambda kind, model, ids: _positions(ids) * 2)],
    "token_type_ids": [Made(lambda kind, model, ids: torch.ones_like(ids))],
    "inputs_embeds": [Made(lambda kind, model, ids, k=k: model.get_input_embeddings()(ids) * k) for k in (1, -1)],
}
GENERATE = CHOICE_OF_TOKENS | COMPUTATION
FORWARD = {
    "attention_mask": [_MASK],
    "position_ids": [_POSITIONS],
    "labels": [Made(lambda kind, model, ids: ids)],
    "logits_to_keep": [1, 12],
    "use_cache": [True],
    "output_attentions": [True],
    "output_hidden_states": [True],
    "return_dict": [True],
}
PIPELINE = {
    "return_full_text": [False],
    "return_tensors": [True],
    "return_text": [True],
    "return_type": [ReturnType.NEW_TEXT],
    "clean_up_tokenization_spaces": [True],
    "skip_special_tokens": [False],
    "stop_sequence": ["e"],
    "prefix": ["xyz"],
    "handle_long_generation": ["hole"],
    "truncation": [True],
    "padding": [True],
    "add_special_tokens": [True],
    "continue_final_message": [True],
    "tokenizer_encode_kwargs": [{"truncation": True, "max_length": 20}],
    "tools": [[]],
    "documents": [[]],
    "batch_size": [2],
}
OF_EACH_TOKEN = frozenset(["attention_mask", "position_ids", "token_type_ids", "inputs_embeds"])
"""A pipeline makes these itself."""
MAY_ALTER_THE_CACHE = OF_EACH_TOKEN | {"pad_token_id", "token_healing", "output_attentions", "prefix"}
"""With these, the cache need not follow from the prompt's ids, although it can resemble one that does."""
NEEDS = {
    name: needed
    for needed, names in {
        "do_sample": "temperature top_k top_p min_p top_h typical_p epsilon_cutoff eta_cutoff num_return_sequences",
        "num_beams": "early_stopping length_penalty",
        "tokenizer": "stop_strings token_healing",
        "guidance_scale": "negative_prompt_ids",
        "negative_prompt_ids": "negative_prompt_attention_mask",
        "prompt_lookup_num_tokens": "max_matching_ngram_size",
        "assistant_model": """num_assistant_tokens num_assistant_tokens_schedule assistant_confidence_threshold
            assistant_ensemble_weight""",
    }.items()
    for name in names.split()
}
"""Options without effect, or invalid, unless another one is set."""
NOT_DRAWN = {
    "the request itself": "inputs input_ids past_key_values cache pixel_values image_grid_thw mm_token_type_ids",
    "set by transformers": "is_assistant _from_model_config transformers_version mm_encoder_outputs rope_deltas",
    "transformers downloads the code for them": """trust_remote_code low_memory penalty_alpha dola_layers
        diversity_penalty num_beam_groups constraints force_words_ids""",
    "continuous batching takes no cache": "continuous_batching_config",
    "they need special drafts, and feed the model as `assistant_model` does, with or without hidden states": """use_mtp
        speculation_type assistant_tokenizer assistant_lookbehind target_lookbehind""",
    "for cross-attention, which a store refuses": "encoder_hidden_states encoder_attention_mask",
    "further inputs and outputs of single models": """pixel_values_videos video_grid_thw image_sizes
        vision_feature_layer vision_feature_select_strategy output_router_logits""",
}
FIELDS = frozenset(vars(transformers.GenerationConfig()))


def of_transformers(model_classes):
    """Returns the names that transformers itself lists."""
    names = set(FIELDS)
    pipeline = transformers.TextGenerationPipeline._sanitize_parameters
    for function in (GenerationMixin.generate, pipeline, *(each.forward for each in model_classes)):
        names.update(name for name, p in inspect.signature(function).parameters.items() if p.kind != p.VAR_KEYWORD)
    for function in (GenerationMixin.generate, GenerationMixin._extract_generation_mode_kwargs, pipeline):
        names.update(re.findall(r'kwargs\.pop\("(\w+)"', inspect.getsource(function)))
    return names - {"self"}
