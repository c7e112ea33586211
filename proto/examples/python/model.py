"""Stands in for a model. Its KV cache has the size of an 8B model's, and any other program can predict its bytes."""

import hashlib

from keys import HASH_ALGORITHM, weights_id

MODEL = "example-8b"
DTYPE = "bf16"
MEMORY_LAYOUT = "example-LKHTD-32x2x8xTx128"
TOKENS_PER_BLOCK = 16
BLOCK_BYTES = 32 * 2 * 8 * TOKENS_PER_BLOCK * 128 * 2
PAGE_BYTES = 4096

WEIGHTS_ID = weights_id(
    files={"model.safetensors": hashlib.sha256(b"example weights").hexdigest()},
    settings={"dtype": DTYPE, "rope_theta": "500000"},
)
NAMESPACE = f"{MODEL}/{DTYPE}/{MEMORY_LAYOUT}/{TOKENS_PER_BLOCK}/{WEIGHTS_ID[:16]}"
LAYOUT = {
    "model": MODEL,
    "dtype": DTYPE,
    "memory_layout": MEMORY_LAYOUT,
    "hash_algorithm": HASH_ALGORITHM,
    "tokens_per_block": TOKENS_PER_BLOCK,
    "topology": {"canonical": True, "tp": 1, "pp": 1, "cp": 1},
    "groups": [{"all": {}, "tokens_per_part": TOKENS_PER_BLOCK, "ranks": 1, "size": {"exact": BLOCK_BYTES}}],
}


def tokenize(text: str) -> list[int]:
    return list(text.encode())


def compute(key: bytes) -> bytes:
    """Returns the KV cache of the block with this key."""
    digests = (hashlib.sha256(key + page.to_bytes(4, "little")).digest() for page in range(BLOCK_BYTES // PAGE_BYTES))
    return b"".join(digest * (PAGE_BYTES // len(digest)) for digest in digests)
