"""Dynamo's relay for the KV events of one engine: dynamo_relay.py ZMQ_ENDPOINT BLOCK_TOKENS METRICS_PORT

It finds its peers in memory, and listens only on loopback.
"""

import asyncio
import os
import sys

endpoint, block_tokens, port = sys.argv[1:]
hosts = ("SYSTEM", "TCP_RPC", "TCP_RESPONSE_STREAM", "EVENT_PLANE")
os.environ |= {f"DYN_{name}_HOST": "127.0.0.1" for name in hosts} | {"DYN_SYSTEM_PORT": port}


async def relay():
    from dynamo._core import DistributedRuntime, KvEventPublisher

    runtime = DistributedRuntime(asyncio.get_running_loop(), "mem", "tcp", event_plane="zmq")
    served = runtime.endpoint("kvkeep.vllm.generate")
    _running = KvEventPublisher(served, kv_block_size=int(block_tokens), zmq_endpoint=endpoint)
    await asyncio.Event().wait()


asyncio.run(relay())
