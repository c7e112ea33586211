"""Writes the services, messages and enums that protoc finds in the .proto files as Markdown, with their comments."""

import re
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet

FILES = [f"kvkeep/v1/{name}.proto" for name in ("blocks", "sessions", "admin", "types")]
"""The other files describe the block protocol, which is not gRPC."""

Location = tuple[int, ...]
"""protoc addresses a comment by the field numbers and indices that lead to its declaration."""


def _children(parent: Any, kind: str, location: Location = ()) -> Iterator[tuple[Any, Location]]:
    for index, child in enumerate(getattr(parent, kind)):
        yield child, (*location, parent.DESCRIPTOR.fields_by_name[kind].number, index)


def _link(type_name: str, is_stream: bool = False) -> str:
    name = type_name.removeprefix(".kvkeep.v1.")
    return f"{'stream ' if is_stream else ''}[{name}](#{name.lower().replace('.', '')})"


def _type(field: Any, message: Any) -> str:
    for entry in message.nested_type:
        if entry.options.map_entry and field.type_name.endswith(f".{entry.name}"):
            return "map from " + " to ".join(_type(each, entry) for each in entry.field)
    scalar: str = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    name = _link(field.type_name) if field.type_name else scalar
    if field.proto3_optional:
        return f"optional {name}"
    if field.HasField("oneof_index"):
        return f"{name}, in oneof `{message.oneof_decl[field.oneof_index].name}`"
    return f"repeated {name}" if field.label == field.LABEL_REPEATED else name


class ProtoFile:
    def __init__(self, descriptor: Any) -> None:
        self._file = descriptor
        self._comments = {
            tuple(each.path): textwrap.dedent(each.leading_comments + each.trailing_comments)
            for each in descriptor.source_code_info.location
        }

    def lines(self) -> Iterator[str]:
        yield f"\n## {Path(self._file.name).name}\n"
        yield self._paragraphs((self._file.SYNTAX_FIELD_NUMBER,))
        for service, location in _children(self._file, "service"):
            yield f"\n### Service {service.name}\n\n{self._paragraphs(location)}"
            yield "| method | request | reply | description |\n|---|---|---|---|"
            for method, at in _children(service, "method", location):
                request = _link(method.input_type, method.client_streaming)
                reply = _link(method.output_type, method.server_streaming)
                yield self._row(at, f"`{method.name}`", request, reply)
        for message, location in _children(self._file, "message_type"):
            yield from self._message(message.name, message, location)
        for enum, location in _children(self._file, "enum_type"):
            yield from self._enum(enum.name, enum, location)

    def _message(self, name: str, message: Any, location: Location) -> Iterator[str]:
        yield f"\n### {name}\n\n{self._paragraphs(location)}"
        for oneof, at in _children(message, "oneof_decl", location):
            if self._comments.get(at):
                yield f"`{oneof.name}`: {self._paragraphs(at)}"
        yield "| field | number | type | description |\n|---|---|---|---|" if message.field else "It has no fields."
        for field, at in _children(message, "field", location):
            yield self._row(at, f"`{field.name}`", str(field.number), _type(field, message))
        for nested, at in _children(message, "nested_type", location):
            if not nested.options.map_entry:
                yield from self._message(f"{name}.{nested.name}", nested, at)
        for enum, at in _children(message, "enum_type", location):
            yield from self._enum(f"{name}.{enum.name}", enum, at)

    def _enum(self, name: str, enum: Any, location: Location) -> Iterator[str]:
        yield f"\n### {name}\n\n{self._paragraphs(location)}"
        yield "| value | number | description |\n|---|---|---|"
        for value, at in _children(enum, "value", location):
            yield self._row(at, f"`{value.name}`", str(value.number))

    def _paragraphs(self, location: Location) -> str:
        """Indented lines become a block of code."""
        return re.sub(r"(?m)^  ", "    ", self._comments.get(location, ""))

    def _row(self, location: Location, *cells: str) -> str:
        comment = " ".join(self._comments[location].split()).replace("|", r"\|")
        return f"| {' | '.join(cells)} | {comment} |"


def markdown(folder: Path) -> str:
    with tempfile.NamedTemporaryFile() as output:
        flags = ["--proto_path=.", "--include_source_info", f"--descriptor_set_out={output.name}"]
        subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *flags, *FILES], cwd=folder, check=True)
        files = {file.name: file for file in FileDescriptorSet.FromString(output.read()).file}
    text = "\n".join(line for name in FILES for line in ProtoFile(files[name]).lines())
    return re.sub(r"\n{3,}", "\n\n", text)
