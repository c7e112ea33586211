"""`cache_salt` separates prompts in KVKeep as in vLLM's own cache. kvkeep-gateway relies on that to keep tenants apart."""

import pytest
from changes import in_vllm
from changes.ways_of_vllm import tier
from harness import connector, prompt
from quick_engine import QuickEngine


def cached_tokens(llm, salt):
    request = {"prompt_token_ids": prompt(1, in_vllm.LENGTH)} | ({"cache_salt": salt} if salt else {})
    (out,) = llm.generate([request], in_vllm.params(), use_tqdm=False)
    in_vllm.settle(llm)
    return out.num_cached_tokens


@pytest.mark.parametrize("transfer", [connector, tier])
def test_a_prompt_is_found_only_with_its_own_salt(folder, server, transfer):
    settings = transfer(server.endpoint, namespace=transfer.__name__)
    with QuickEngine(folder / "engine.log", settings) as engine:
        engine.call(in_vllm.settle)
        assert engine.call(cached_tokens, "ada") == 0
        server.wait_quiet()
    with QuickEngine(folder / "engine.log", settings) as engine:
        engine.call(in_vllm.settle)
        assert [engine.call(cached_tokens, salt) for salt in ("bob", None, "ada")] == [0, 0, 512]
