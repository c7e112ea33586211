// A connector for a model with one part per block. It needs only grpc-js and the .proto files.
"use strict";

const fs = require("node:fs");
const path = require("node:path");
const { Readable } = require("node:stream");
const { setTimeout: sleep } = require("node:timers/promises");
const { isDeepStrictEqual, promisify } = require("node:util");
const zlib = require("node:zlib");
const grpc = require("@grpc/grpc-js");
const protoLoader = require("@grpc/proto-loader");

const SERVICE_CONFIG = path.join(__dirname, "../service-config.json");
const TRANSIENT = [grpc.status.UNAVAILABLE, grpc.status.RESOURCE_EXHAUSTED, grpc.status.DEADLINE_EXCEEDED];
const RETRY_MS = 120_000;
const BLOCKS_PER_CALL = 16;
const CHUNK_BYTES = 1 << 20;
const CHECKSUM_BYTES = 64 << 10;

// Ids of leases and versions need all their 64 bits, which a Number lacks.
const definition = protoLoader.loadSync("kvkeep/v1/sessions.proto", {
  includeDirs: [path.join(__dirname, "../..")],
  longs: String,
  enums: String,
  defaults: true,
});
const { Blocks, Sessions, ErrorDetail } = grpc.loadPackageDefinition(definition).kvkeep.v1;

/** Repeats a whole call, because gRPC's own retries cover neither a large put nor a stream that has begun. */
async function retry(call) {
  const deadline = performance.now() + RETRY_MS;
  for (;;) {
    try {
      return await call();
    } catch (error) {
      if (!isTransient(error) || performance.now() > deadline) {
        throw error;
      }
      console.error(`retrying after ${grpc.status[error.code]}`);
    }
    await sleep(500 + 500 * Math.random());
  }
}

function isTransient(error) {
  // A proxy resets a stream whose node has failed, which gRPC reports as INTERNAL.
  return TRANSIENT.includes(error.code) || (error.code === grpc.status.INTERNAL && !errorKind(error));
}

/** Returns undefined if the error comes from gRPC or a proxy. */
function errorKind(error) {
  const trailer = error.metadata?.get("kvkeep-error-bin")[0];
  return trailer && ErrorDetail.deserialize(trailer).kind;
}

function* split(bytes, size) {
  for (let start = 0; start < bytes.length; start += size) {
    yield bytes.subarray(start, start + size);
  }
}

function checksums(part) {
  return Array.from(split(part, CHECKSUM_BYTES), (piece) => zlib.crc32(piece));
}

function assemble(chunks) {
  if (chunks.at(-1).status !== "PART_STATUS_HIT") {
    return null;
  }
  const part = Buffer.concat(chunks.map((chunk) => chunk.data));
  return isDeepStrictEqual(checksums(part), chunks[0].crc32) ? part : null;
}

function* putMessages(reserve, parts) {
  yield { reserve, crc32: parts.flatMap(checksums) };
  for (const part of parts) {
    for (const data of split(part, CHUNK_BYTES)) {
      yield { data };
    }
  }
}

class Connector {
  #metadata = new grpc.Metadata();
  #blocks;
  #sessions;
  #handle;

  /** Uses TLS if KVKEEP_CA names a certificate file. Every call carries the access token in KVKEEP_TOKEN, if any. */
  constructor(target, authority) {
    const { KVKEEP_CA: caFile, KVKEEP_TOKEN: token } = process.env;
    if (token) {
      this.#metadata.set("authorization", `Bearer ${token}`);
    }
    const options = {
      "grpc.service_config": fs.readFileSync(SERVICE_CONFIG, "utf8"),
      "grpc.max_reconnect_backoff_ms": 2000,
      "grpc.keepalive_time_ms": 10_000,
    };
    if (authority) {
      options["grpc.default_authority"] = authority;
      options["grpc.ssl_target_name_override"] = authority;
    }
    const { createSsl, createInsecure } = grpc.credentials;
    const credentials = caFile ? createSsl(fs.readFileSync(caFile)) : createInsecure();
    this.#blocks = new Blocks(target, credentials, options);
    this.#sessions = new Sessions(target, credentials, { channelOverride: this.#blocks.getChannel() });
  }

  async register(name, layout, weightsId) {
    const reply = await this.#call(this.#blocks, "RegisterNamespace", { name, layout, weightsId });
    if (!reply.weightsCurrent) {
      throw new Error(`${name} has the weights ${reply.weightsId}: call UpdateWeights, or choose another name`);
    }
    this.#handle = reply.handle;
  }

  /** Returns the blocks of the longest stored prefix. */
  async load(keys) {
    const { results } = await this.#call(this.#blocks, "Lookup", { queries: [{ handle: this.#handle, keys }] });
    const { error, prefixBlocks } = results[0];
    if (error) {
      throw new Error(`${error.kind}: ${error.message}`);
    }
    const found = keys.slice(0, prefixBlocks);
    const blocks = [];
    for (let first = 0; first < found.length; first += BLOCKS_PER_CALL) {
      for (const block of await retry(() => this.#get(found.slice(first, first + BLOCKS_PER_CALL)))) {
        if (block === null) {
          return blocks;
        }
        blocks.push(block);
      }
    }
    return blocks;
  }

  /** Takes all blocks of a prompt, and puts those from `firstBlock` on. */
  async store(keys, blocks, firstBlock) {
    for (let first = firstBlock; first < keys.length; first += BLOCKS_PER_CALL) {
      await retry(() => this.#put(keys, blocks, first));
    }
  }

  /** Saves a whole conversation durably, and returns the number of blocks that are missing at its end. */
  async save(sessionId, tokenIds, keys) {
    const request = { name: { handle: this.#handle, sessionId }, tokenIds, keys, durability: "DURABILITY_DURABLE" };
    const reply = await this.#call(this.#sessions, "Save", request);
    return Number(reply.missingBlocks);
  }

  /** Returns the token ids of a session, or none if it does not exist. */
  async history(sessionId) {
    const name = { handle: this.#handle, sessionId };
    let tokenIds = [];
    for (;;) {
      let reply;
      try {
        reply = await this.#call(this.#sessions, "Tokens", { name, firstToken: tokenIds.length });
      } catch (error) {
        if (errorKind(error) === "unknown_session") {
          return [];
        }
        throw error;
      }
      if (reply.damaged) {
        throw new Error(`the session ${sessionId} has lost token ids: save the whole conversation again`);
      }
      tokenIds = tokenIds.concat(reply.tokenIds);
      if (tokenIds.length >= Number(reply.total)) {
        return tokenIds;
      }
    }
  }

  close() {
    this.#blocks.close();
  }

  #call(client, method, request) {
    return retry(() => promisify(client[method]).call(client, request, this.#metadata));
  }

  /** Returns null for a miss: without a lease, a block can be evicted after its lookup. */
  async #get(keys) {
    const request = { handle: this.#handle, items: keys.map((key) => ({ key })) };
    const replies = keys.map(() => []);
    for await (const reply of this.#blocks.Get(request, this.#metadata)) {
      replies[reply.item].push(reply);
    }
    return replies.map(assemble);
  }

  #put(keys, blocks, first) {
    const parts = blocks.slice(first, first + BLOCKS_PER_CALL);
    const reserve = {
      handle: this.#handle,
      parentKey: keys[first - 1],
      firstBlock: first,
      blocks: parts.map((part, index) => ({ key: keys[first + index], parts: [{ length: part.length }] })),
    };
    return new Promise((resolve, reject) => {
      const call = this.#blocks.Put(this.#metadata, (error) => (error ? reject(error) : resolve()));
      Readable.from(putMessages(reserve, parts)).pipe(call);
    });
  }
}

module.exports = { Connector };
