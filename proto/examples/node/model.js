// Stands in for a model. Its KV cache has the size of an 8B model's, and any other program can predict its bytes.
"use strict";

const { createHash } = require("node:crypto");
const { HASH_ALGORITHM, u32, weightsId } = require("./keys");

const MODEL = "example-8b";
const DTYPE = "bf16";
const MEMORY_LAYOUT = "example-LKHTD-32x2x8xTx128";
const TOKENS_PER_BLOCK = 16;
const BLOCK_BYTES = 32 * 2 * 8 * TOKENS_PER_BLOCK * 128 * 2;
const PAGE_BYTES = 4096;

const WEIGHTS_ID = weightsId(
  { "model.safetensors": createHash("sha256").update("example weights").digest("hex") },
  { dtype: DTYPE, rope_theta: "500000" },
);
const NAMESPACE = `${MODEL}/${DTYPE}/${MEMORY_LAYOUT}/${TOKENS_PER_BLOCK}/${WEIGHTS_ID.slice(0, 16)}`;
const LAYOUT = {
  model: MODEL,
  dtype: DTYPE,
  memoryLayout: MEMORY_LAYOUT,
  hashAlgorithm: HASH_ALGORITHM,
  tokensPerBlock: TOKENS_PER_BLOCK,
  topology: { canonical: true, tp: 1, pp: 1, cp: 1 },
  groups: [{ all: {}, tokensPerPart: TOKENS_PER_BLOCK, ranks: 1, size: { exact: BLOCK_BYTES } }],
};

function tokenize(text) {
  return [...Buffer.from(text)];
}

/** Returns the KV cache of the block with this key. */
function compute(key) {
  const block = Buffer.alloc(BLOCK_BYTES);
  for (let page = 0; page < BLOCK_BYTES / PAGE_BYTES; page++) {
    const digest = createHash("sha256").update(key).update(u32([page])).digest();
    block.fill(digest, page * PAGE_BYTES, (page + 1) * PAGE_BYTES);
  }
  return block;
}

module.exports = { LAYOUT, NAMESPACE, TOKENS_PER_BLOCK, WEIGHTS_ID, compute, tokenize };
