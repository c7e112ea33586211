"""Every route and generation option of llama-server: how it is drawn, or the reason why it is not."""

CHAT = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"
RESPONSES = "/v1/responses"
EMBEDDINGS = "/v1/embeddings"
OFFERED = {CHAT: 14, COMPLETIONS: 3, RESPONSES: 3, EMBEDDINGS: 0.2, "/v1/models": 0.1}
"""The routes of the gateway, with their frequencies."""
DIRECT = {
    "/completion": 0.3, "/v1/messages": 0.2, "/infill": 0.2, "/embedding": 0.05, "/v1/rerank": 0.05,
    "/slots/:id_slot": 0.3, "/lora-adapters": 0.02, "/models/unload": 0.02,
}  # fmt: skip
"""A client sends these to the engine, where they change slots unannounced. See also test_llama_routes.py."""
ENABLED_BY = {
    EMBEDDINGS: "--embeddings", "/embedding": "--embeddings", "/v1/rerank": "--rerank", "/lora-adapters": "--lora",
    "/models/unload": "--models-max",
}  # fmt: skip
WITHOUT_CHAT = {"/v1/models", "/infill", "/v1/rerank", "/slots/:id_slot", "/lora-adapters", "/models/unload"}
OTHER_ROUTES = {
    "another name of a route that is drawn": """/completions /chat/completions /responses /embeddings /rerank /reranking
        /v1/reranking /models /predict""",
    "leaves the slots as they are": """/health /v1/health /metrics /props /slots /tokenize /detokenize /apply-template
        /v1/messages/count_tokens /chat/completions/input_tokens /v1/chat/completions/input_tokens /models/load
        /responses/input_tokens /v1/responses/input_tokens""",
    "needs a model for audio or decisions": "/v1/audio/transcriptions /audio/transcriptions /v1/systemone",
    "belongs to the web interface": "/cors-proxy /tools /v1/stream /v1/streams/lookup /v1/chat/completions/control",
}

TOOL = {"type": "function", "function": {"name": "look", "description": "Looks.", "parameters": {"type": "object"}}}
# These change the prompt, the slot, or what the slot holds afterwards.
CACHING = [
    {"cache_prompt": False}, {"cache_prompt": True}, {"n_cache_reuse": 16}, {"id_slot": 0}, {"n": 2}, {"n_cmpl": 2},
    {"max_tokens": 0}, {"max_tokens": 1}, {"max_tokens": 70}, {"n_predict": 70}, {"max_completion_tokens": 3},
    {"max_tokens": 150, "n_keep": 10, "n_discard": 40}, {"stop": ["e", "t", "ab"]}, {"logit_bias": [[258, 100_000]]},
    {"lora": [{"id": 0, "scale": 0.5}]}, {"tools": [TOOL], "tool_choice": "none", "parallel_tool_calls": False},
    {"chat_template_kwargs": {"topic": "dogs"}}, {"add_generation_prompt": False},
]  # fmt: skip
SAMPLING = [
    {"temperature": 0.8} | options
    for options in (
        {"seed": 9}, {"top_k": 3}, {"top_p": 0.5, "min_keep": 2}, {"min_p": 0.2}, {"top_n_sigma": 1}, {"typical_p": 0.5},
        {"dynatemp_range": 0.5, "dynatemp_exponent": 2}, {"xtc_probability": 0.5, "xtc_threshold": 0.05},
        {"repeat_penalty": 1.5, "repeat_last_n": 16}, {"presence_penalty": 1, "frequency_penalty": 0.2},
        {"dry_multiplier": 1, "dry_base": 2, "dry_allowed_length": 1, "dry_penalty_last_n": 64},
        {"dry_multiplier": 1, "dry_sequence_breakers": ["a"]}, {"mirostat": 2, "mirostat_tau": 3, "mirostat_eta": 0.2},
        {"samplers": ["top_k", "adaptive_p"], "adaptive_target": 0.3, "adaptive_decay": 0.5}, {"backend_sampling": True},
        {"ignore_eos": True}, {"grammar": "root ::= [a-m]+"}, {"json_schema": {"const": "ab"}}, {"n_indent": 2},
    )
]  # fmt: skip
REPORTING = [
    {"timings_per_token": True}, {"return_progress": True}, {"return_tokens": True}, {"verbose": True}, {"n_probs": 4},
    {"reasoning_format": "none"}, {"stream_options": {"include_usage": False}},
]  # fmt: skip
OTHER_OPTIONS = {
    "drawn for every request": "stream",
    "replaces the probabilities that the test compares": "post_sampling_probs",
    "follows from the template or the flags": """chat_format reasoning_in_content generation_prompt grammar_lazy
        grammar_triggers preserved_tokens speculative.types""",
}


def classified_routes():
    return {*OFFERED, *DIRECT, *" ".join(OTHER_ROUTES.values()).split()}


def classified_options():
    return set(" ".join(OTHER_OPTIONS.values()).split()).union(*CACHING, *SAMPLING, *REPORTING)
