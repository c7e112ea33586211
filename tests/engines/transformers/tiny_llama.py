"""A tiny random model, and the fixtures that give it stores."""

from __future__ import annotations

import pytest
import torch
from harness import Server
from kvkeep.connectors.transformers import PrefixStore
from transformers import LlamaConfig, LlamaForCausalLM

TINY = {
    "vocab_size": 512,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "initializer_range": 0.15,
    "bos_token_id": None,
    "eos_token_id": None,
}
IMAGE = 511
GREEDY = {"max_new_tokens": 6, "do_sample": False, "return_dict_in_generate": True, "output_logits": True}
MISMATCH = "computes another KV cache"


def llama(**changes):
    torch.manual_seed(1)
    return LlamaForCausalLM(LlamaConfig(**TINY | changes)).eval()


def text(tokens, seed=1):
    return torch.randint(10, 500, (tokens,), generator=torch.Generator().manual_seed(seed)).tolist()


IDS = torch.tensor([text(140)])


@torch.no_grad()
def computed(model, ids=IDS, **more):
    return model(ids, use_cache=True, **more).past_key_values


def ask(model, store, ids=IDS, **media):
    """Generates with the store, checks the logits against the model without it, and returns the restored tokens."""
    inputs = {"input_ids": ids, "attention_mask": torch.ones_like(ids), **media}
    cache, tokens = store.restore(ids, inputs=inputs)
    out = model.generate(**store.remaining_inputs(inputs, tokens), past_key_values=cache, **GREEDY)
    store.save(out.sequences, out.past_key_values, inputs=inputs)
    torch.testing.assert_close(out.logits, model.generate(**inputs, **GREEDY).logits, atol=1e-3, rtol=0)
    return tokens


def said(caplog, words):
    return sum(words in record.getMessage() for record in caplog.records)


@pytest.fixture(scope="module", autouse=True)
def one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="module")
def server(folder):
    server = Server(folder / "kvkeep", dram="256MiB", nvme="off").start()
    yield server
    server.close()


@pytest.fixture
def made(server, request, caplog):
    """Makes stores with a namespace for this test. It does not wait for the server."""
    stores = []
    caplog.set_level("INFO", "kvkeep")

    def make(model, at=server, **how):
        stores.append(PrefixStore(model, at.endpoint, namespace=request.node.name, liveness_timeout=2.0, **how))
        return stores[-1]

    yield make
    for store in stores:
        store.close()


def values(model):
    return model.model.layers[0].self_attn.v_proj


@torch.no_grad()
def change_one_row(model):
    model.model.embed_tokens.weight[IDS[0, 5]] *= -4
