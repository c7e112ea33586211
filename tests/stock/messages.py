"""The methods of the .proto files. Generated modules would be named `kvkeep`, and collide with the SDK."""

import functools
import tempfile
from dataclasses import dataclass
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc_tools import protoc
from testbed import ROOT

Fields = dict[str, Any]
Message = Any


@dataclass(frozen=True)
class Method:
    path: str
    request: type[Message]
    reply: type[Message]
    streams_requests: bool
    streams_replies: bool

    def encode(self, fields: Fields) -> bytes:
        return self.request(**fields).SerializeToString()


@functools.cache
def _pool() -> descriptor_pool.DescriptorPool:
    pool = descriptor_pool.DescriptorPool()
    sources = map(str, ROOT.glob("proto/kvkeep/v1/*.proto"))
    with tempfile.NamedTemporaryFile() as output:
        if protoc.main(["protoc", f"-I{ROOT}/proto", "--include_imports", f"-o{output.name}", *sources]):
            raise RuntimeError("protoc has failed on proto/kvkeep/v1")
        for file in descriptor_pb2.FileDescriptorSet.FromString(output.read()).file:
            pool.Add(file)
    return pool


@functools.cache
def method(name: str) -> Method:
    """Returns a method by a name such as `Blocks.Get`."""
    found = _pool().FindMethodByName(f"kvkeep.v1.{name}")
    return Method(
        f"/{found.containing_service.full_name}/{found.name}",
        message_factory.GetMessageClass(found.input_type),
        message_factory.GetMessageClass(found.output_type),
        found.client_streaming,
        found.server_streaming,
    )


def message_class(name: str) -> type[Message]:
    return message_factory.GetMessageClass(_pool().FindMessageTypeByName(f"kvkeep.v1.{name}"))


def enum_name(enum: str, number: int) -> str:
    return _pool().FindEnumTypeByName(f"kvkeep.v1.{enum}").values_by_number[number].name
