"""A plug-in for router_events.py: an announcer with a real server, and vLLM's requests, publisher and decoder."""

import contextlib
import hashlib
import logging
import os
import uuid
from types import SimpleNamespace

import kvkeep
import msgspec
import pytest
import zmq
from harness import wait_until
from kvkeep.connectors.binding import Binding
from kvkeep.connectors.identity import Identity, Named, digest_of
from kvkeep.connectors.vllm.announcer import Announcer
from kvkeep.connectors.vllm.publisher import residence_of
from kvkeep.connectors.vllm.segments import Spacing, open_segments
from vllm import SamplingParams
from vllm.distributed.kv_events import KVEventBatch, ZmqEventPublisher
from vllm.v1.request import Request

PLAIN = Spacing(group=0, hash_tokens=16, event_tokens=16, block_tokens=16)


class Host(contextlib.ExitStack):
    """The parts of an engine around its announcer, and a router."""

    def __init__(self, spacing=PLAIN, tail=b""):
        super().__init__()
        self.spacing = spacing
        self.tail = tail
        self.has_ended = False
        name = uuid.uuid4().hex
        client = kvkeep.Client(os.environ["KVKEEP_TEST_ENDPOINT"])
        tokens = spacing.block_tokens
        layout = kvkeep.KvLayout(
            name,
            [kvkeep.Group(tokens, 8)],
            dtype="uint8",
            memory_layout="test",
            hash_algorithm="sha256",
            tokens_per_block=tokens,
        )
        identity = Identity(digest_of(None), (Named("weights"),))
        self.binding = Binding(client, name, layout, identity, logging.getLogger(), former_id=lambda: None)
        self.callback(self.binding.close)
        self.blocks = self.binding.wait(30)
        self.segments = self.enter_context(open_segments(client, name, spacing))
        assert self.segments.ready()
        self.publisher = ZmqEventPublisher(0, f"inproc://{name}")
        self.callback(self.publisher.shutdown)
        self.router = self.enter_context(zmq.Context.instance().socket(zmq.SUB))
        self.router.subscribe(b"")
        self.router.connect(f"inproc://{name}")
        self.batches = []

    def start(self, locality=None):
        engine = SimpleNamespace(event_publisher=lambda: self.publisher)
        residence = residence_of(locality)
        self.announcer = Announcer(engine, self.binding, self.spacing, 0, residence, lambda: self.has_ended)
        self.callback(self.announcer.close)

    def request(self, token_ids, adapter=None):
        """Returns a request that has computed these tokens."""
        request = Request("request", [*token_ids, 0], SamplingParams(), None, lora_request=adapter)
        request.num_computed_tokens = len(token_ids)
        digest = hashlib.sha256()
        step = self.spacing.hash_tokens
        for end in range(step, len(token_ids) + 1, step):
            digest.update(repr(list(token_ids[end - step : end])).encode())
            request.block_hashes.append(digest.digest())
        return request

    def keys(self, request):
        every = self.spacing.block_tokens // self.spacing.hash_tokens
        return [each + self.tail for each in request.block_hashes[every - 1 :: every]]

    def store(self, keys):
        stored = self.blocks.put_from(keys, [bytes(8)] * len(keys), unordered=True, call=kvkeep.Call(deadline=30))
        assert stored.kept == len(keys)

    def finish(self, request):
        self.announcer.add(request, self.tail)

    def receive(self, blocks):
        """Returns the next events, which must name this many stored blocks."""
        events = []
        left = blocks * self.spacing.hashes_per_block
        while left > 0:
            wait_until(lambda: self.router.poll(100), 30, f"the router receives {left} more hashes")
            payload = self.router.recv_multipart()[-1]
            batch = msgspec.msgpack.decode(payload, type=KVEventBatch)
            # vLLM's decoder would overlook a field that its encoder does not write.
            assert msgspec.msgpack.decode(msgspec.msgpack.encode(batch)) == msgspec.msgpack.decode(payload)
            self.batches.append(batch)
            events += batch.events
            left -= sum(len(event.block_hashes) for event in batch.events)
        assert left == 0
        return events


@pytest.fixture
def host():
    with Host() as host:
        yield host
