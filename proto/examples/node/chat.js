// Adds each line of the standard input to a session, and computes only the blocks that KVKeep lacks.
"use strict";

const readline = require("node:readline");
const { parseArgs } = require("node:util");
const { Connector } = require("./connector");
const { blockKeys } = require("./keys");
const model = require("./model");

async function takeTurn(connector, sessionId, text) {
  const tokenIds = (await connector.history(sessionId)).concat(model.tokenize(text));
  const keys = blockKeys(tokenIds, model.TOKENS_PER_BLOCK);

  const loaded = await connector.load(keys);
  // Only an example can afford this check.
  if (loaded.some((block, index) => !block.equals(model.compute(keys[index])))) {
    throw new Error("a loaded block differs from what the model computes");
  }
  const computed = keys.slice(loaded.length).map(model.compute);

  const blocks = loaded.concat(computed);
  await connector.store(keys, blocks, loaded.length);
  const missing = await connector.save(sessionId, tokenIds, keys);
  if (missing > 0) {
    // The blocks were evicted after the put, or their node has failed.
    await connector.store(keys, blocks, keys.length - missing);
    await connector.save(sessionId, tokenIds, keys);
  }
  console.log(`${tokenIds.length} tokens: ${loaded.length} blocks loaded, ${computed.length} computed`);
}

async function main() {
  const { values, positionals } = parseArgs({ options: { authority: { type: "string" } }, allowPositionals: true });
  if (positionals.length !== 2) {
    throw new Error("usage: node chat.js [--authority NAME] TARGET SESSION");
  }
  const [target, sessionId] = positionals;
  const connector = new Connector(target, values.authority);
  await connector.register(model.NAMESPACE, model.LAYOUT, model.WEIGHTS_ID);
  for await (const line of readline.createInterface({ input: process.stdin })) {
    await takeTurn(connector, sessionId, line);
  }
  connector.close();
}

main().catch((error) => {
  console.error(error.message);
  process.exit(1);
});
