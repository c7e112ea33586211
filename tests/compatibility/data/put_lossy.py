"""Puts a block with FIDELITY_NEAR into a server of release 0.1.0, whose Python package cannot. write.py runs this.

The arguments are the address, the token, the two numbers of the handle, the key and the class.
"""

import os
import sys

import grpc
from kvkeep_stubs import blocks_pb2 as messages
from kvkeep_stubs import blocks_pb2_grpc

address, token, namespace, revision, key, durability = sys.argv[1:]
server = blocks_pb2_grpc.BlocksStub(grpc.insecure_channel(address))
metadata = [("authorization", f"Bearer {token}")]
server.Hello(messages.HelloRequest(major=1, instance_id=os.urandom(16)), metadata=metadata)
reserve = messages.ReserveRequest(
    handle={"namespace_id": int(namespace), "revision": int(revision)},
    positions=[{"key": key.encode(), "parts": [{"length": 500}]}],
    fidelity="FIDELITY_NEAR",
    **{"class": durability},
)
slot = server.Reserve(reserve, metadata=metadata).answers[0].slot.reservation_id
data = (f"{key}/0.0;".encode() * 500)[:500]
server.Write(iter([messages.WriteRequest(reservation_id=slot, data=data)]), metadata=metadata)
result = server.Commit(messages.CommitRequest(parts=[{"reservation_id": slot}]), metadata=metadata).results[0]
assert not result.HasField("error"), result
