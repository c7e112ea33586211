// Makes calls with grpc-js for libraries.py. Commands and events are lines of JSON, with encoded messages in base64.
const readline = require("node:readline");
const grpc = require("@grpc/grpc-js");

const channels = new Map();
const calls = new Map();
const fromBase64 = (text) => Buffer.from(text, "base64");
const toBase64 = (bytes) => bytes.toString("base64");
const report = (event) => process.stdout.write(JSON.stringify(event) + "\n");

const commands = {
  open({ channel, target, options }) {
    channels.set(channel, new grpc.Client(target, grpc.credentials.createInsecure(), options));
  },

  close({ channel }) {
    channels.get(channel).close();
    channels.delete(channel);
  },

  start({ channel, call, path, streamsRequests, streamsReplies, requests, metadata, seconds }) {
    const client = channels.get(channel);
    const method = [path, fromBase64, toBase64];
    const options = [grpc.Metadata.fromHttp2Headers(metadata), { deadline: Date.now() + 1000 * seconds }];
    const onReply = (reply) => report({ call, reply });
    const onEnd = (error) => {
      if (calls.delete(call)) report({ call, code: grpc.status[error?.code ?? 0], details: error?.details ?? "" });
    };
    const onResult = (error, reply) => {
      if (!error) onReply(reply);
      onEnd(error);
    };
    if (streamsRequests) {
      calls.set(call, client.makeClientStreamRequest(...method, ...options, onResult));
      for (const request of requests) calls.get(call).write(request);
    } else if (streamsReplies) {
      calls.set(call, client.makeServerStreamRequest(...method, requests[0], ...options));
      calls.get(call).on("data", onReply).on("error", onEnd).on("end", onEnd);
    } else {
      calls.set(call, client.makeUnaryRequest(...method, requests[0], ...options, onResult));
    }
  },

  finish({ call, request }) {
    calls.get(call)?.end(request);
  },

  cancel({ call }) {
    calls.get(call)?.cancel();
  },
};

readline
  .createInterface({ input: process.stdin })
  .on("line", (line) => {
    const [name, parameters] = JSON.parse(line);
    commands[name](parameters);
  })
  .on("close", () => process.exit());
