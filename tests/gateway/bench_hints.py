"""Measures the gain of the gateway's hints: replays the public trace of coding agents through kvkeep-gateway and kvkeepd, with and without
`prompt_cache_key`, and prints the token hits.

    KVKEEP_TRACES=FOLDER PROFILE=release ops/dev/run --script tests/gateway/bench_hints.py

No model runs. The engine looks up and stores blocks as vLLM's connector does, and answers at once: with a tool call if the session's next
request does not come from its user. Eight hours pass in a minute, so the server's policy takes its clock from the engine's calls, and the
gateway takes its wall clock from libfaketime.
"""

import argparse
import glob
import http.client
import json
import logging
import os
import random
import subprocess
import sys
import tempfile
import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import kvkeep
from kvkeep.connectors.hints import HintReader
from programs import REPOSITORY, Gateway, Server, own_host

sys.path.append(str(REPOSITORY / "tests/engines"))
from public_traces import public_trace

TOKENS, BLOCK_BYTES = 512, 16 << 10
MIN_DRAM = 64 << 20
FIRST_SECOND = 1_700_000_000
FAKETIME = "/usr/lib/*/faketime/libfaketimeMT.so.1"
CALL = {"id": "1", "type": "function", "function": {"name": "tool", "arguments": "{}"}}


def read_trace(last_calls):
    """`last_calls`: share of the sessions whose last reply calls a tool. The trace does not say how they end."""
    text = subprocess.run(["zstd", "-dc", public_trace("agentic_coding")], capture_output=True, check=True).stdout
    rows, keys = [json.loads(line) for line in text.splitlines()], {}
    for row in rows:
        # vLLM gives a key to whole blocks only.
        whole = row.pop("hash_ids")[: row["input_length"] // TOKENS]
        row["keys"] = [keys.setdefault(block, block.to_bytes(32, "little")) for block in whole]
    rows, draws, following = [row for row in rows if row["keys"]], random.Random(1), {}
    for row in reversed(rows):
        kind = following.get(row["session"])
        row["calls"] = kind != "user" if kind else draws.random() < last_calls
        following[row["session"]] = row["type"]
    return rows, len(keys)


class Engine(ThreadingHTTPServer):
    """The last message of a request is the number of its row."""

    def __init__(self, endpoint, rows, longest):
        super().__init__((own_host(), 8000), Handler)
        self.url, self.rows, self.hits = f"http://{self.server_address[0]}:8000", rows, 0
        layout = kvkeep.KvLayout(
            "a model",
            [kvkeep.Group(TOKENS, BLOCK_BYTES)],
            dtype="bf16",
            memory_layout="test",
            hash_algorithm="test",
            tokens_per_block=TOKENS,
        )
        self.namespace = kvkeep.Client(endpoint, liveness_timeout=60).namespace("engine", layout, "weights")
        self.namespace.ready(60)
        self.region = kvkeep.Region(longest * BLOCK_BYTES)
        self.memory = kvkeep.Geometry([(self.region.slice(0, BLOCK_BYTES), BLOCK_BYTES)], longest)
        self.reader = HintReader(logging.getLogger())
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def answer(self, request):
        number = request["messages"][-1]["content"]
        row, hints = self.rows[int(number)], self.reader.read(request.get("kv_transfer_params", {}).get("kvkeep"))
        keys, now = row["keys"], 1 + row["timestamp"] / 1000
        call = kvkeep.Call(number, deadline=60, info=hints.info(len(keys) * TOKENS + 1), policy_clock=now)
        found = self.namespace.lookup(keys, lease=60, promote=True, call=call).prefix_blocks
        self.namespace.release(requests=[number])
        self.hits += found
        if new := keys[found:]:
            parent = keys[found - 1] if found else None
            self.namespace.put_from(new, self.memory, range(len(new)), parent=parent, first_block=found, call=call)
        return {"role": "assistant", "content": "", "tool_calls": [CALL] if row["calls"] else []}

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()
        self.namespace.close()


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm, wbufsize = "HTTP/1.1", True, -1

    def log_message(self, *_):
        pass

    def do_POST(self):
        message = self.server.answer(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        body = json.dumps({"choices": [{"index": 0, "message": message}]}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def sizes(blocks, longest):
    """Returns the DRAM of a server that keeps this number of blocks, and the percentage that stays free for the next prompt."""
    kept = blocks * BLOCK_BYTES + (64 << 10)
    for free in range(1, 74):
        # Each slot has an entry of 256 bytes in a table.
        dram = int(kept / (1 - free / 100 - 256 / (BLOCK_BYTES + 256)))
        if dram >= MIN_DRAM and dram * free / 100 >= min(longest * BLOCK_BYTES * 5 / 4, kept):
            return dram + -dram % 4096, free
    sys.exit(f"{blocks} blocks of {BLOCK_BYTES} bytes are too few for a server: choose a larger capacity")


def faketime():
    if (
        not glob.glob(FAKETIME)
        and subprocess.run([REPOSITORY / "ops/deps/install", "libfaketime"], check=False).returncode
    ):
        sys.exit("the benchmark needs the package libfaketime")
    return glob.glob(FAKETIME)[0]


def set_clock(path, milliseconds):
    now = datetime.fromtimestamp(FIRST_SECOND + milliseconds / 1000, UTC)
    path.with_suffix(".next").write_text(now.strftime("%Y-%m-%d %H:%M:%S.%f\n"))
    os.replace(path.with_suffix(".next"), path)


def replay(folder, rows, blocks, with_keys):
    """Returns the token hits in percent."""
    longest, clock, config = max(len(row["keys"]) for row in rows), folder / "clock", folder / "kvkeep.toml"
    dram, free = sizes(blocks, longest)
    config.write_text(f"[dram]\nlow_watermark_percent = {free}\nhigh_watermark_percent = {free + 1}\n")
    set_clock(clock, 0)
    faked = {"LD_PRELOAD": faketime(), "FAKETIME_TIMESTAMP_FILE": str(clock), "TZ": "UTC"}
    faked |= {"FAKETIME_NO_CACHE": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    with (
        Server("--config", config, "--policy-clock", "request", dram=dram, nvme=None) as server,
        Engine(server.endpoint, rows, longest) as engine,
        Gateway(engine.url, server.endpoint, environment=faked) as gateway,
    ):
        connection = http.client.HTTPConnection(gateway.host, 8100)
        for number, row in enumerate(rows):
            set_clock(clock, row["timestamp"])
            message = {"role": "user" if row["type"] == "user" else "tool", "content": str(number)}
            body = {"model": "a model", "messages": [message], "tools": [CALL]}
            if with_keys:
                body["prompt_cache_key"] = f"agent-{row['session']}"
            connection.request("POST", "/v1/chat/completions", json.dumps(body).encode())
            reply = connection.getresponse()
            text = reply.read()
            assert reply.status == 200, text
        assert "WARN" not in gateway.log(), gateway.log()
        # libfaketime removes its shared memory only at an orderly exit.
        gateway.stop()
    return 100 * engine.hits / sum(len(row["keys"]) for row in rows)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--capacities", type=float, nargs="+", default=[1, 2], help="percent of the different blocks")
    parser.add_argument("--rounds", type=int, default=3, help="eviction runs in the background, so the hits vary")
    parser.add_argument("--last-calls", type=float, default=0, help="share of sessions that end with a tool call")
    flags = parser.parse_args()
    rows, different = read_trace(flags.last_calls)
    print(f"{len(rows)} requests, {different} different blocks\n")
    print("| capacity | round | without hints | derived hints | gain |\n|---:|---:|---:|---:|---:|", flush=True)
    with tempfile.TemporaryDirectory(prefix="kvk-", dir="/dev/shm") as folder:
        for number in range(1, flags.rounds + 1):
            for percent in flags.capacities:
                blocks = round(different * percent / 100)
                plain, hinted = (replay(Path(folder), rows, blocks, with_keys) for with_keys in (False, True))
                print(f"| {percent:g} % | {number} | {plain:.2f} | {hinted:.2f} | {hinted - plain:+.2f} |", flush=True)


if __name__ == "__main__":
    main()
