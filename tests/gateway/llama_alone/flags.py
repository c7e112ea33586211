"""Every flag in the help of llama-server: the values that are drawn, or the reason why none is.

A value may be followed by further flags without which it has no effect. Files are those of `engine.write_files`.
"""

ADAPTERS = {"--lora", "--lora-scaled"}
YARN = "--rope-scaling yarn --rope-scale 4"
DRAFT = "--spec-type draft-simple --spec-draft-p-min 0 --spec-draft-n-max 4"

# These decide what the engine keeps, and where.
CACHING = {
    "--parallel": ["1", "1", "2", "3"],
    "--ubatch-size": ["64", "128"],
    "--swa-full": [""],
    "--cache-ram": ["0", "1"],
    "--ctx-checkpoints": ["0", "1", "3"],
    "--sleep-idle-seconds": ["3000"],
    "--flash-attn": ["off", "off", "on"],
}
# These change which requests it serves, or how it uses its slots.
SERVING = {
    "--ctx-size": ["512 --parallel 1", "6144"],
    "--batch-size": ["64", "256"],
    "--kv-unified": [""],
    "--kv-unified-per-slot": ["1024"],
    "--no-cache-idle-slots": [""],
    "--checkpoint-every-n-tokens": ["128 --batch-size 128", "-1"],
    "--checkpoint-min-step": ["0", "128"],
    "--context-shift": ["--ctx-size 512 --parallel 1", "--ctx-size 256 --parallel 1"],
    "--cache-reuse": ["16"],
    "--no-cache-prompt": [""],
    "--slot-prompt-similarity": ["0", "0.5", "0.9"],
    "--no-slots": [""],
    "--spec-draft-model": [f"plain-0.gguf {DRAFT}", f"window-0.gguf {DRAFT}"],
    "--spec-type": [
        "ngram-simple --spec-ngram-simple-size-n 2 --spec-ngram-simple-size-m 4",
        "ngram-map-k",
        "ngram-mod",
    ],
    "--embeddings": ["--pooling last", "--pooling mean"],
    "--mmproj": ["projector.gguf"],
    "--lora": ["KIND.lora", "KIND.lora --lora-init-without-apply"],
    "--chat-template-file": ["reasoning.jinja"],
    "--models-max": ["1", "1", "2"],
}
# These change the values in the KV cache.
COMPUTING = {
    "--rope-scaling": ["none", "linear --rope-scale 2", "yarn --rope-scale 2"],
    "--rope-scale": ["2", "4"],
    "--rope-freq-base": ["11000", "500000"],
    "--rope-freq-scale": ["0.5", "0.9"],
    "--yarn-orig-ctx": [f"{value} {YARN}" for value in (1024, 4096, 32768)],
    "--yarn-ext-factor": [f"{value} {YARN}" for value in (0, 0.5)],
    "--yarn-attn-factor": [f"{value} {YARN}" for value in (0.8, 1.2)],
    "--yarn-beta-slow": [f"{value} {YARN}" for value in (0.5, 2)],
    "--yarn-beta-fast": [f"{value} {YARN}" for value in (16, 64)],
    "--cache-type-k": ["f32", "bf16", "q8_0"],
    "--cache-type-v": ["f32", "q8_0 --flash-attn on"],
    "--override-kv": [f"gemma3.attention.sliding_window=int:{value}" for value in (24, 96)],
    "--lora-scaled": ["KIND.lora:0.5", "KIND.lora:2"],
    "--control-vector": ["vector.gguf"],
    "--control-vector-scaled": ["vector.gguf:0.5", "vector.gguf:2 --control-vector-layer-range 1 1"],
    "--rerank": [""],
}
# These also apply to the requests that the gateway sends of its own accord.
SAMPLING = {
    "--predict": ["3"], "--samplers": ["top_k;temperature"], "--sampler-seq": ["kt"], "--seed": ["5"],
    "--ignore-eos": [""], "--temp": ["1.5"], "--top-k": ["3"], "--top-p": ["0.5"], "--min-p": ["0.2"],
    "--top-nsigma": ["1"], "--xtc-probability": ["0.5 --xtc-threshold 0.05"], "--typical": ["0.5"],
    "--repeat-penalty": ["1.5 --repeat-last-n 16"], "--presence-penalty": ["1"], "--frequency-penalty": ["0.2"],
    "--dry-multiplier": ["1 --dry-base 2 --dry-allowed-length 1 --dry-penalty-last-n 64 --dry-sequence-breaker a"],
    "--adaptive-target": ["0.3 --adaptive-decay 0.5"], "--dynatemp-range": ["0.5 --dynatemp-exp 2"],
    "--mirostat": ["2 --mirostat-lr 0.2 --mirostat-ent 3"], "--logit-bias": ["101+2"], "--grammar": ["root::=[a-m]+"],
    "--json-schema": ['{"const":"ab"}'], "--backend-sampling": [""], "--reverse-prompt": ["e"],
}  # fmt: skip
# These leave the KV cache of given tokens as it is, so they must not cost a stored hit.
NEUTRAL = SAMPLING | {
    "--keep": ["20", "-1"], "--perf": [""], "--no-escape": [""], "--no-repack": [""], "--no-mmap": [""],
    "--check-tensors": [""], "--special": [""], "--warmup": [""], "--spm-infill": [""], "--no-cont-batching": [""],
    "--alias": ["other"], "--tags": ["a,b"], "--embd-normalize": ["-1"], "--api-key": ["engine-key"], "--metrics": [""],
    "--props": [""], "--no-jinja": [""], "--chat-template": ["chatml"], "--chat-template-kwargs": ['{"topic":"cats"}'],
    "--reasoning": ["on", "off"], "--reasoning-format": ["none"], "--reasoning-effort": ["low"],
    "--reasoning-budget": ["2 --reasoning-budget-message enough"], "--reasoning-preserve": [""],
    "--skip-chat-parsing": [""], "--no-prefill-assistant": [""], "--sse-ping-interval": ["1"],
}  # fmt: skip
DRAWN = CACHING | SERVING | COMPUTING | NEUTRAL

NOT_DRAWN = {
    "the test sets it": "model models-dir host port offline threads threads-http slot-save-path fit",
    "prints something and exits": "help version license cache-list completion-bash list-devices",
    "removed, or without effect": """defrag-thold draft draft-min spec-ngram-size-n spec-ngram-size-m
        spec-ngram-min-hits""",
    "schedules threads": """threads-batch cpu-mask cpu-range cpu-strict prio poll cpu-mask-batch cpu-range-batch
        cpu-strict-batch prio-batch poll-batch numa threads-draft threads-batch-draft cpu-mask-draft cpu-range-draft
        cpu-strict-draft prio-draft poll-draft cpu-mask-batch-draft cpu-strict-batch-draft prio-batch-draft
        poll-batch-draft""",
    "places tensors in memory or on a GPU": """kv-offload no-host mlock direct-io load-mode lazy-mode device rpc
        override-tensor cpu-moe n-cpu-moe n-cpu-ffn moe-cache-mib gpu-layers split-mode tensor-split main-gpu fit-target
        fit-ctx op-offload override-tensor-draft cpu-moe-draft n-cpu-moe-draft device-draft gpu-layers-draft
        mmproj-offload mmproj-device""",
    "downloads a model": """model-url docker-repo hf-repo hf-file hf-repo-v hf-file-v hf-token hf-repo-draft mmproj-url
        mmproj-auto embd-gemma-default fim-qwen-1.5b-default fim-qwen-3b-default fim-qwen-7b-default fim-qwen-7b-spec
        fim-qwen-14b-spec fim-qwen-30b-default gpt-oss-20b-default gpt-oss-120b-default vision-gemma-4b-default
        vision-gemma-12b-default""",
    "changes only the log": """log-disable log-file log-colors verbose verbosity log-prefix log-timestamps log-jsonl
        log-prompts-dir""",
    "another form of a flag that is drawn": "grammar-file json-schema-file api-key-file models-preset spec-default",
    "changes only which tokens a draft proposes": """cache-type-k-draft cache-type-v-draft spec-draft-n-min draft-p-split
        spec-draft-sampling spec-draft-backend-sampling spec-ngram-mod-n-min spec-ngram-mod-n-max spec-ngram-mod-n-match
        spec-ngram-simple-min-hits spec-ngram-map-k-size-n spec-ngram-map-k-size-m spec-ngram-map-k-min-hits
        spec-ngram-map-k4v-size-n spec-ngram-map-k4v-size-m spec-ngram-map-k4v-min-hits lookup-cache-static
        lookup-cache-dynamic""",
    "accepts drafts at random, so that no answer is right": "spec-synth-len spec-synth-rates",
    "needs a model for audio, video or images of any size": """model-vocoder tts-use-guide-tokens image-min-tokens
        image-max-tokens mtmd-batch-max-tokens media-path video-fps video-ffmpeg-dir video-timestamp-interval""",
    "decides whether a request reaches a model": """reuse-port api-prefix ssl-key-file ssl-cert-file timeout
        models-autoload cors-origins cors-methods cors-headers cors-credentials""",
    "belongs to the web interface": """path ui webui ui-config webui-config ui-config-file webui-config-file ui-mcp-proxy
        webui-mcp-proxy tools tools-runtime agent mcp-servers-config mcp-servers-json""",
}


def words(settings):
    return [word for flag, value in settings.items() if flag.startswith("--") for word in (flag, *value.split())]


def classified():
    drawn = {word for flag, values in DRAWN.items() for value in values for word in words({flag: value})}
    return drawn | {f"--{name}" for names in NOT_DRAWN.values() for name in names.split()}
