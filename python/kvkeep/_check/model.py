"""A decoder like Llama with 8 billion random parameters, which needs nothing but PyTorch."""

import torch
from torch.nn import functional

from .device import DEVICE, TOKENS
from .job import GIB, TEST_DRIVER, scaled

_VOCABULARY = 32000
_WIDTH = scaled(4096, 256)
_INNER = scaled(14336, 512)
_HEADS = scaled(32, 4)
_KV_HEADS = scaled(8, 2)
_HEAD_WIDTH = _WIDTH // _HEADS
_LAYERS = 32
_ACTIVATION_GIB = 8


def random_tokens(count: int) -> torch.Tensor:
    return torch.randint(0, _VOCABULARY, (count,), device=DEVICE)


def _weights(rows: int, columns: int) -> torch.Tensor:
    return torch.randn(rows, columns, dtype=torch.bfloat16, device=DEVICE) * rows**-0.5


def _normalized(x: torch.Tensor) -> torch.Tensor:
    return functional.rms_norm(x, x.shape[-1:])


class Model:
    """Its KV cache consists of contiguous blocks. On a small GPU, it has fewer layers."""

    def __init__(self, max_tokens: int) -> None:
        # With its KV cache and a copy of that, a layer takes less than 1 GiB.
        fitting = 2 if TEST_DRIVER else torch.cuda.mem_get_info()[0] // GIB - _ACTIVATION_GIB
        self.layers = max(2, min(_LAYERS, fitting))
        torch.manual_seed(1)
        shapes = [
            (_WIDTH, _WIDTH + 2 * _KV_HEADS * _HEAD_WIDTH),
            (_WIDTH, _WIDTH),
            (_WIDTH, 2 * _INNER),
            (_INNER, _WIDTH),
        ]
        self._embedding = _weights(_VOCABULARY, _WIDTH)
        self._weights = [[_weights(*shape) for shape in shapes] for _ in range(self.layers)]
        angles = torch.outer(torch.arange(max_tokens), 500000.0 ** -(torch.arange(0, _HEAD_WIDTH, 2) / _HEAD_WIDTH))
        self._rope = torch.polar(torch.ones_like(angles), angles).to(DEVICE)[:, None]
        size = (max_tokens // TOKENS, self.layers, 2, TOKENS, _KV_HEADS, _HEAD_WIDTH)
        self.kv = torch.zeros(size, dtype=torch.bfloat16, device=DEVICE)

    def _rotated(self, x: torch.Tensor, past: int) -> torch.Tensor:
        pairs = torch.view_as_complex(x.float().unflatten(-1, (-1, 2)))
        return torch.view_as_real(pairs * self._rope[past : past + len(x)]).flatten(-2).to(x.dtype)

    @torch.inference_mode()
    def next_token(self, ids: torch.Tensor, past: int) -> int:
        """Computes tokens after `past` tokens whose KV is in the cache, and returns the most likely next one."""
        x = self._embedding[ids]
        total = past + len(ids)
        at = torch.arange(past, total, device=DEVICE)
        # One new token attends to all. Without a past, the mask is the usual one.
        has_mask = past and len(ids) > 1
        mask = torch.ones(len(ids), total, dtype=torch.bool, device=DEVICE).tril(past) if has_mask else None
        for layer, (qkv, out, up, down) in enumerate(self._weights):
            projected = (_normalized(x) @ qkv).unflatten(-1, (-1, _HEAD_WIDTH))
            q, k, v = projected.split([_HEADS, _KV_HEADS, _KV_HEADS], dim=1)
            self.kv[at // TOKENS, layer, 0, at % TOKENS] = self._rotated(k, past)
            self.kv[at // TOKENS, layer, 1, at % TOKENS] = v
            # Keys and values with the dimensions heads, tokens, width.
            cached = self.kv[: -(-total // TOKENS), layer].transpose(0, 1).flatten(1, 2)[:, :total].transpose(1, 2)
            k, v = cached.repeat_interleave(_HEADS // _KV_HEADS, dim=1)[:, None]
            q = self._rotated(q, past).transpose(0, 1)[None]
            is_causal = not past and len(ids) > 1
            attended = functional.scaled_dot_product_attention(q, k, v, attn_mask=mask, is_causal=is_causal)
            x = x + attended[0].transpose(0, 1).flatten(1) @ out
            gate, value = (_normalized(x) @ up).chunk(2, dim=-1)
            x = x + (functional.silu(gate) * value) @ down
        return int((_normalized(x[-1]) @ self._embedding.T).argmax())


class Decoder:
    """Repeats one step of a sequence."""

    def __init__(self) -> None:
        self._past = scaled(2048, 64)
        self._model = Model(self._past + TOKENS)
        self._model.next_token(random_tokens(self._past), 0)
        self._ids = random_tokens(1)
        self.step()

    def step(self) -> None:
        self._model.next_token(self._ids, self._past)
