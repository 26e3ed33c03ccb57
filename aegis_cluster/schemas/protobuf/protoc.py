"""Compiles the text of a `.proto` file with protoc, and knows the files that all clients have.

The rule it protects: a schema cannot make protoc read a file. It gets the imported ones as
descriptors. It would look for their names in the system's include folder first, so each name is
moved into a folder that is not there.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from google.protobuf import descriptor_pb2
from grpc_tools import protoc

from aegis_cluster.schemas.model import InvalidSchema
from aegis_cluster.schemas.protobuf.text import imports_in

_FOLDER: Final = "aegis.imported/"
_NAME: Final = "schema.proto"
_GOOGLE: Final = re.compile(r"(google/(?:protobuf|type)/[a-z_]+)\.proto")
_OPTIONS: Final = {"File": "file", "Message": "message", "Field": "field", "Enum": "enum",
                   "EnumValue": "enum_value"}  # fmt: skip
_CONFLUENT: Final = {
    "confluent/meta.proto": """package confluent; import "google/protobuf/descriptor.proto";
        message Meta {
            string doc = 1; map<string, string> params = 2; repeated string tags = 3;
            repeated Rule rules = 4;
        }
        message Rule { string name = 1; string doc = 2; string expr = 3; string sql = 4; }"""
    + "".join(
        f"extend google.protobuf.{kind}Options {{ Meta {name}_meta = 1088; }}"
        for kind, name in _OPTIONS.items()
    ),
    "confluent/type/decimal.proto": """package confluent.type;
        message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }""",
    "confluent/type/variant.proto": """package confluent.type;
        message Variant { bytes metadata = 1; bytes value = 2; }""",
}
"""The types that Confluent's serializers import without a reference."""


def built_in(name: str) -> Any:
    """The descriptor of a file that all clients have; None for any other."""
    if name in _CONFLUENT:
        return _of_confluent(name)
    if google := _GOOGLE.fullmatch(name):
        try:
            module = import_module(f"{google[1].replace('/', '.')}_pb2")
        except ImportError:
            return None
        return descriptor_pb2.FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
    return None


@cache
def _of_confluent(name: str) -> Any:
    options = "google/protobuf/descriptor.proto"
    return compiled(f'syntax = "proto3"; {_CONFLUENT[name]}', {options: built_in(options)})


def compiled(text: str, imported: Mapping[str, Any]) -> Any:
    """The descriptor of a file.

    imported: those of all that it needs, by name.

    Raises `InvalidSchema` with protoc's words.
    """
    files = descriptor_pb2.FileDescriptorSet()
    for name, dependency in imported.items():
        file = files.file.add()
        file.CopyFrom(dependency)
        file.name = _FOLDER + name
        file.dependency[:] = [_FOLDER + each for each in dependency.dependency]
    starts = [start for start, _ in imports_in(text)]
    fragments = (text[start:end] for start, end in zip([0, *starts], [*starts, None], strict=True))
    with TemporaryDirectory(prefix="aegis-") as temporary:
        source, given, compiled, error_file = (
            Path(temporary, name) for name in (_NAME, "in", "out", "said")
        )
        source.write_bytes(f'"{_FOLDER}" '.join(fragments).encode())
        given.write_bytes(files.SerializeToString())
        options = (
            f"--descriptor_set_in={given}",
            f"--descriptor_set_out={compiled}",
            "--retain_options",
        )
        with _errors_to(error_file):
            code = protoc.main(["protoc", f"-I{_NAME}={source}", *options, _NAME])
        if code:
            lines = error_file.read_text(errors="replace").replace(_FOLDER, "").splitlines()
            errors = [row.replace(str(source), "line") for row in lines if "warning: " not in row]
            raise InvalidSchema(f"protoc rejects the schema: {' '.join(errors[:3])}")
        (file,) = descriptor_pb2.FileDescriptorSet.FromString(compiled.read_bytes()).file
    file.ClearField("name")
    file.dependency[:] = [name.removeprefix(_FOLDER) for name in file.dependency]
    return file


@contextmanager
def _errors_to(file: Path) -> Iterator[None]:
    """protoc writes to the standard error of the process."""
    with file.open("wb") as opened:
        before = os.dup(2)
        os.dup2(opened.fileno(), 2)
        try:
            yield
        finally:
            os.dup2(before, 2)
            os.close(before)
