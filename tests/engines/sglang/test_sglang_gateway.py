"""The gateway in front of SGLang's HTTP server, which this file starts when it runs as a program."""

import runpy
import sys
import types

import openai
import pytest
import quick_sglang
from behind_gateway import Gateway, Server, eventually, rooms
from download import download
from harness import free_port
from services import Services


def test_the_start_names_the_cache_and_errors_within_a_stream_are_recognized(tmp_path):
    port = free_port()
    with Server() as server, Services(tmp_path) as services, Gateway(f"127.0.0.1:{port}", server.endpoint) as gateway:
        settings = quick_sglang.SETTINGS | {"model_path": download(), "port": port, "max_total_tokens": 256}
        settings |= {"skip_tokenizer_init": False, "skip_server_warmup": True, "hicache_storage_backend": "dynamic"}
        settings["hicache_storage_backend_extra_config"] = quick_sglang.extra_config(server.endpoint)
        flags = [
            f"--{name.replace('_', '-')}={value}".removesuffix("=True") for name, value in settings.items() if value
        ]
        meeting = {"SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE": f"file://{tmp_path}/store"}
        services.start([__file__, *flags], f"{port}/v1/models", **quick_sglang.ENVIRONMENT | meeting)
        services.wait()
        eventually(lambda: "the engine is SGLang, whose KV cache is stored in KVKeep" in gateway.log(), 90)

        # The tokenizer accepts this length, whereas the scheduler needs a further page.
        texts = {"user": rooms(19), "assistant": "Good."}
        history = [{"role": role, "content": text} for role, text in [*texts.items(), ("user", "Hello")]]
        client = gateway.client()
        request = {"input": history, "max_output_tokens": 2, "stream": True}
        alone = client.with_options(base_url=f"http://127.0.0.1:{port}/v1")
        accepted = alone.chat.completions.create(model="default", messages=history, max_tokens=2, stream=True)
        with pytest.raises(openai.APIError, match="KV memory budget"):
            list(accepted)
        with pytest.raises(openai.BadRequestError, check=lambda e: e.code == "context_length_exceeded"):
            client.responses.create(**request)
        *_, last = client.responses.create(**request, truncation="auto")
        assert last.response.output_text and last.response.usage.input_tokens < 64


def substitute():
    import sglang.srt.managers.scheduler  # noqa: F401 (its libraries must see that soundfile is missing)
    from sglang.srt.mem_cache.allocator import BaseTokenToKVPoolAllocator as Allocator

    quick_sglang._substitute()
    # Only transcriptions need it.
    sys.modules["soundfile"] = types.ModuleType("soundfile")
    # This model's pool answers 0 where the shared pools of hybrid models refuse a prompt.
    fitting = Allocator.max_new_tokens_for_memory
    Allocator.max_new_tokens_for_memory = lambda *given, **named: fitting(*given, **named) or None


if __name__ in ("__main__", "__mp_main__"):
    substitute()
if __name__ == "__main__":
    runpy.run_module("sglang.launch_server", run_name="__main__")
