"""Measures the server's CPU time for a GB of gets by grpcio, against the Python SDK over TCP.

PROFILE=release ops/dev/run --script bench/server/bench_get.py [--chunk-bytes 0 262144]
"""

import argparse
import functools
import os
import statistics
from collections.abc import Callable
from pathlib import Path

import grpc
import kvkeep
from stock.messages import Fields, Message, method
from testbed import Kvkeepd, sizes

BLOCK_BYTES = 2 << 20
KEYS = [b"block %d" % n for n in range(32)]
GET_BYTES = len(KEYS) * BLOCK_BYTES
SDK = "SDK over TCP"


def call(channel: grpc.Channel, name: str, request: Fields) -> Message:
    called = method(name)
    stub = channel.unary_stream if called.streams_replies else channel.unary_unary
    return stub(called.path, called.encode, called.reply.FromString)(request)


def get_with_grpcio(channel: grpc.Channel, handle: Fields, chunk_bytes: int) -> None:
    request = {"handle": handle, "items": [{"key": key} for key in KEYS], "chunk_bytes": chunk_bytes}
    assert sum(len(reply.data) for reply in call(channel, "Blocks.Get", request)) == GET_BYTES


def get_with_sdk(namespace: kvkeep.Namespace, buffers: list[bytearray]) -> None:
    assert namespace.get_into(KEYS, buffers).all_hit


def connect(address: str, chunk_sizes: list[int]) -> dict[str, Callable[[], None]]:
    """Stores the blocks, and returns a function for each client that gets them all."""
    groups = [kvkeep.Group(16, BLOCK_BYTES)]
    layout = kvkeep.KvLayout("m", groups, dtype="bf16", memory_layout="x", hash_algorithm="sha256", tokens_per_block=16)
    client = kvkeep.Client(f"http://{address}", transport="port", liveness_timeout=10)
    namespace = client.namespace("bench", layout, weights_id="w")
    assert namespace.ready(30)
    buffers = [bytearray(os.urandom(BLOCK_BYTES)) for _ in KEYS]
    namespace.put_from(KEYS, buffers)
    gets: dict[str, Callable[[], None]] = {SDK: functools.partial(get_with_sdk, namespace, buffers)}

    channel = grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
    # Servers up to 0.4 require it.
    call(channel, "Blocks.Hello", {"major": 1, "instance_id": os.urandom(16)})
    [listed] = [each for each in call(channel, "Admin.ListNamespaces", {}).namespaces if each.name == "bench"]
    handle = {"namespace_id": listed.namespace_id, "weights_version": listed.weights_version}
    for size in chunk_sizes:
        gets[f"grpcio, chunk_bytes={size}"] = functools.partial(get_with_grpcio, channel, handle, size)
    return gets


def cpu_seconds(server: Kvkeepd) -> float:
    fields = Path(f"/proc/{server.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def seconds_per_gb(server: Kvkeepd, get: Callable[[], None], count: int) -> float:
    get()
    before = cpu_seconds(server)
    for _ in range(count):
        get()
    return (cpu_seconds(server) - before) / (count * GET_BYTES / 1e9)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--gets", type=int, default=32, help="of 64 MiB, for each client and round")
    parser.add_argument("--chunk-bytes", type=int, nargs="+", default=[0], help="0 is the server's default")
    options = parser.parse_args()
    with Kvkeepd("--listen", "127.0.0.1:0", *sizes("512MiB", None)) as server:
        gets = connect(server.start().address, options.chunk_bytes)
        rounds = [
            {name: seconds_per_gb(server, get, options.gets) for name, get in gets.items()}
            for _ in range(options.rounds)
        ]
    for name in gets:
        seconds = statistics.median(each[name] for each in rounds)
        ratios = [each[name] / each[SDK] for each in rounds]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"{name:<30}{seconds:5.2f} CPU s/GB, {statistics.median(ratios):.2f} times the SDK ({spread})")


if __name__ == "__main__":
    main()
