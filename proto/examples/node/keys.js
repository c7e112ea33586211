// The keys and the weights id that docs/getting-started/connectors.md recommends.
"use strict";

const { createHash } = require("node:crypto");

const HASH_ALGORITHM = "kvkeep-keys-v1";

function u32(numbers) {
  const bytes = Buffer.alloc(4 * numbers.length);
  numbers.forEach((number, index) => bytes.writeUInt32LE(number, 4 * index));
  return bytes;
}

function hash(...fields) {
  const sha256 = createHash("sha256");
  for (const field of fields) {
    sha256.update(u32([Buffer.byteLength(field)])).update(field);
  }
  return sha256.digest();
}

function hashMap(entries) {
  // JavaScript's own order of strings is that of UTF-16.
  const pairs = Object.entries(entries).sort(([a], [b]) => Buffer.compare(Buffer.from(a), Buffer.from(b)));
  return hash(...pairs.flat());
}

/** Returns the key of each complete block. `media` is a list of `{firstToken, tokens, sha256}`. */
function blockKeys(tokenIds, tokensPerBlock, { salt = "", adapter = "", media = [] } = {}) {
  const keys = [];
  let key = hash(HASH_ALGORITHM, salt, adapter);
  for (let end = tokensPerBlock; end <= tokenIds.length; end += tokensPerBlock) {
    const start = end - tokensPerBlock;
    const mediaFields = media
      .filter(({ firstToken }) => start <= firstToken && firstToken < end)
      .sort((a, b) => a.firstToken - b.firstToken)
      .map(({ firstToken, tokens, sha256 }) => Buffer.concat([u32([firstToken, tokens]), sha256]));
    key = hash(key, u32(tokenIds.slice(start, end)), ...mediaFields);
    keys.push(key);
  }
  return keys;
}

/** Identifies a model or an adapter. `files` maps the name of each file to its SHA-256 in lowercase hexadecimal. */
function weightsId(files, settings) {
  return hash("kvkeep-weights-v1", hashMap(files), hashMap(settings)).toString("hex");
}

module.exports = { HASH_ALGORITHM, blockKeys, u32, weightsId };
