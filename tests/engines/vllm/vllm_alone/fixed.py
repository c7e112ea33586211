"""Sequences that the generator once drew, as far as the step that broke a rule."""

_STOP = list(range(16, 8000, 100))
SKIPPED_CHECKPOINT_ENGINE = (
    "only windows",
    [
        ("disable_chunked_mm_input", True),
        ("enable_mamba_shared_prefix_checkpoint", True),
        ("max_num_active_seqs", 1),
        ("max_num_batched_tokens", 256),
        ("prefix_cache_retention_interval", 256),
        ("scheduling_policy", "priority"),
    ],
)
SKIPPED_CHECKPOINTS = {
    8240129: [
        ("serve", [{"follows": (0, 0), "text": (216826787, 208)}]),
        (
            "interrupt",
            {"follows": (-1, 128), "text": (3299261442, 365), "params": {"max_tokens": 4, "stop": ["ka", "x"]}},
            "abort",
            1,
        ),
        (
            "serve",
            [
                {
                    "follows": (-1, "answer"),
                    "text": (3357036233, 245),
                    "params": {"max_tokens": 40, "repetition_penalty": 1.3, "stop": ["ka", "x"]},
                },
                {
                    "prompt_is_token_ids": 70,
                    "resumable": 5,
                    "follows": (13, 397),
                    "text": (3569105727, 224),
                    "params": {"max_tokens": 2, "min_p": 0.1, "presence_penalty": 0.5, "top_k": 3},
                },
                {
                    "cache_salt": "bob",
                    "prompt_is_token_ids": 70,
                    "follows": (87, 0),
                    "text": (1063040837, 241),
                    "params": {
                        "max_tokens": 2,
                        "bad_words": ["ba"],
                        "min_tokens": 1,
                        "n": 3,
                        "skip_reading_prefix_cache": True,
                        "temperature": 0.8,
                    },
                },
            ],
        ),
        (
            "serve",
            [
                {
                    "follows": (47, "answer"),
                    "text": (1439375659, 385),
                    "params": {"max_tokens": 4, "allowed_token_ids": [20, 21, 22], "stop_token_ids": _STOP},
                }
            ],
        ),
        ("fault", {"follows": (-1, 300), "text": (3503818285, 300)}, "input", 196),
        (
            "serve",
            [
                {
                    "priority": -1,
                    "follows": (20, 128),
                    "text": (2457054820, 0),
                    "params": {"max_tokens": 12, "logit_bias": {1: 3.0}},
                }
            ],
        ),
        (
            "serve",
            [
                {
                    "session_id": "eve",
                    "follows": (22, 288),
                    "text": (3159608938, 0),
                    "params": {
                        "max_tokens": 1,
                        "repetition_detection": {"max_pattern_size": 2, "min_count": 2},
                        "extra_args": {"kv_transfer_params": {"kv_load_tiers": []}},
                    },
                }
            ],
        ),
    ],
    8240130: [
        ("serve", [{"follows": (0, 0), "text": (2422360844, 349)}]),
        ("control", "reset_prefix_cache", {}),
        ("control", "reset_prefix_cache", {}),
        (
            "serve",
            [
                {
                    "follows": (-1, "answer"),
                    "text": (2768940483, 0),
                    "params": {"max_tokens": 2, "presence_penalty": 0.5},
                }
            ],
        ),
        ("control", "reset_prefix_cache", {}),
        ("control", "reset_prefix_cache", {}),
        ("control", "reset_prefix_cache", {}),
        (
            "serve",
            [
                {
                    "prompt_is_token_ids": 70,
                    "session_id": "eve",
                    "follows": (-1, -3),
                    "text": (1212125709, 89),
                    "params": {"max_tokens": 2},
                }
            ],
        ),
        (
            "serve",
            [
                {
                    "follows": (57, 640),
                    "text": (4073297155, 269),
                    "params": {
                        "max_tokens": 12,
                        "stop_token_ids": _STOP,
                        "extra_args": {"kv_transfer_params": {"kv_load_tiers": [{"medium": "cpu"}]}},
                    },
                },
                {
                    "priority": 1,
                    "follows": (58, -3),
                    "text": (1033607709, 0),
                    "params": {"max_tokens": 1, "allowed_token_ids": [20, 21, 22], "top_k": 3},
                },
                {"follows": (94, "answer"), "text": (2705870723, 87), "params": {"max_tokens": 4}},
            ],
        ),
    ],
}
"""By seed. The last step has a request that forbids loads, and whose checkpoint an earlier load has skipped."""
