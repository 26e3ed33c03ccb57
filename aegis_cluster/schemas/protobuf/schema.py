"""Protobuf schemas: a `.proto` file, or its descriptor in base64, as some clients send it.

The idea: both become the descriptor that protoc makes, so they are the same schema. protoc decides
whether a file is valid, and `descriptor_pool` whether a descriptor is.
"""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import DecodeError

from aegis_cluster.schemas.model import InvalidSchema
from aegis_cluster.schemas.protobuf import protoc
from aegis_cluster.schemas.protobuf.comparison import problems_reading
from aegis_cluster.schemas.protobuf.text import imports_in, read_proto
from aegis_cluster.schemas.protobuf.types import link, messages_of, types_of
from aegis_cluster.schemas.protobuf.writer import json_name, write_proto

_DESCRIPTOR: Final = "google/protobuf/descriptor.proto"


class ProtobufSchema:
    """A parsed schema.

    references: the texts of imported files, by the names in `import`, those first that others need.

    Raises `InvalidSchema`.
    """

    def __init__(self, text: str, references: Mapping[str, str]) -> None:
        self._known: dict[str, Any] = {}
        for name, each in references.items():
            self._known[name] = _without_uninterpreted(self._read(each)[0])
        self._file, self._faults = self._read(text)
        self._imported = self._needed(self._file.dependency)
        self._types = types_of([*self._imported.values(), self._file])
        self._given = text

    @cached_property
    def text(self) -> str:
        return self.normal() if _is_descriptor(self._given) else self._given.strip()

    def faults(self) -> list[str]:
        """The reasons why the schema is invalid, although it could be parsed."""
        if _is_descriptor(self._given):
            try:
                self._pool()
            except TypeError as error:
                return [f"The descriptor is not valid: {error}"]
        return self._faults

    def normal(self) -> str:
        """The text without comments, with the full names of types; the descriptor if a text would
        lack something."""
        file = self._interpreted(self._file)
        with suppress(InvalidSchema, LookupError):
            written = write_proto(file)
            again, faults = self._read(written)
            is_as_good = not faults or self.faults()
            if is_as_good and _canonical_bytes(self._interpreted(again)) == _canonical_bytes(file):
                return written
        return b64encode(_canonical_bytes(file)).decode()

    def serialized(self) -> str:
        """The descriptor in base64, for clients that do not read `.proto` files."""
        file = _without_uninterpreted(self._file)
        if not _is_descriptor(self._given):
            _forget_defaults(file)
        return b64encode(file.SerializeToString(deterministic=True)).decode()

    def message_class(self, path: Sequence[int]) -> Any:
        """The class of the message at these positions: in the file, in that message, and so on."""
        names = [self._file.package]
        inner = self._file.message_type
        for position in path:
            names.append(inner[position].name)
            inner = inner[position].nested_type
        known = self._pool().FindMessageTypeByName(".".join(filter(None, names)))
        return message_factory.GetMessageClass(known)

    def problems_reading(self, written: ProtobufSchema) -> list[str]:
        """The reasons why this schema cannot read messages of another one; none if it can."""
        file_package = self._file.package
        theirs = written._file.package
        if file_package != theirs:
            return [f"The package was {theirs!r:.200}, and is {file_package!r:.200} now."]
        names = [name for name, proto in messages_of(written._file) if not proto.options.map_entry]
        return problems_reading(self._types, written._types, names)

    # ---- parsing

    def _read(self, text: str) -> tuple[Any, list[str]]:
        """The linked descriptor of a file, and why protoc refuses its text."""
        faults = []
        if _is_descriptor(text):
            file = _decoded(text)
        else:
            try:
                return protoc.compiled(text, self._needed(x for _, x in imports_in(text))), []
            except InvalidSchema as refusal:
                faults.append(str(refusal))
                try:
                    file = read_proto(text)
                except InvalidSchema:
                    raise refusal from None
        link(file, types_of([*self._needed(file.dependency).values(), file]))
        return file, faults

    def _needed(self, names: Iterable[str]) -> dict[str, Any]:
        """Return these files and those that they import, which come first. Raises
        `InvalidSchema`."""
        files: dict[str, Any] = {}
        seen: set[str] = set()

        def add(name: str) -> None:
            if name in seen:
                return
            seen.add(name)
            file = self._known[name] if name in self._known else protoc.built_in(name)
            if file is not None:
                for other in file.dependency:
                    add(other)
                files[name] = file
            elif not name.startswith(("google/type/", "confluent/")):  # newer clients have more
                raise InvalidSchema(f"The import {name!r} needs a reference with this name.")

        for needed in names:
            add(needed)
        return files

    def _pool(self) -> Any:
        """A pool with the file and its imports. Raises `TypeError` if they are not valid."""
        pool = descriptor_pool.DescriptorPool()
        files = self._needed([_DESCRIPTOR]) | self._imported | {"": self._file}
        for name, descriptor in files.items():
            file = _without_uninterpreted(descriptor)
            file.name = name or "aegis.schema"
            pool.AddSerializedFile(file.SerializeToString())
        return pool

    def _interpreted(self, file: Any) -> Any:
        """A descriptor as a message of a class that knows the options of the imported files."""
        if self._file_class is not None:
            with suppress(DecodeError):
                return self._file_class.FromString(file.SerializeToString())
        return file

    @cached_property
    def _file_class(self) -> Any:
        if _DESCRIPTOR not in self._imported or _DESCRIPTOR in self._known:
            return None
        try:
            known = self._pool().FindMessageTypeByName(FileDescriptorProto.DESCRIPTOR.full_name)
        except TypeError:
            return None
        return message_factory.GetMessageClass(known)


def _is_descriptor(text: str) -> bool:
    return re.fullmatch(r"[A-Za-z0-9+/\s]++={0,2}\s*", text) is not None


def _decoded(text: str) -> Any:
    try:
        file = FileDescriptorProto.FromString(b64decode(text))
    except ValueError, DecodeError:
        raise InvalidSchema("The text is neither a .proto file nor a descriptor.") from None
    for part in _parts(file):
        for known, value in part.ListFields():
            values = value if known.is_repeated else [value]
            if known.type == known.TYPE_STRING and any(isinstance(item, bytes) for item in values):
                raise InvalidSchema(f"A {known.name} in the descriptor is not UTF-8.")
    return file


def _parts(proto: Any) -> Iterator[Any]:
    """A descriptor and all that are in it. Each may be changed before those in it come."""
    yield proto
    for known, value in proto.ListFields():
        if known.message_type is not None and not known.is_extension:
            for item in value if known.is_repeated else [value]:
                yield from _parts(item)


def _copy(file: Any) -> Any:
    return type(file).FromString(file.SerializeToString())


def _without_uninterpreted(file: Any) -> Any:
    """A copy without the options that nobody has defined."""
    plain = _copy(file)
    for part in _parts(plain):
        if hasattr(part, "uninterpreted_option"):
            part.ClearField("uninterpreted_option")
    return plain


def _forget_defaults(file: Any) -> None:
    """Remove what some makers of descriptors write out, and others do not."""
    for part in _parts(file):
        if hasattr(part, "json_name") and part.json_name == json_name(part.name):
            part.ClearField("json_name")
        for flag in ("client_streaming", "server_streaming", "proto3_optional"):
            if not getattr(part, flag, True):
                part.ClearField(flag)
        if hasattr(part, "options") and not part.options.ByteSize():
            part.ClearField("options")


def _canonical_bytes(file: Any) -> bytes:
    """The descriptor without what has no meaning for messages."""
    plain = _copy(file)
    for key in ("name", "source_code_info", *["syntax"] * (plain.syntax == "proto2")):
        plain.ClearField(key)
    _forget_defaults(plain)
    for part in _parts(plain):
        if hasattr(part, "nested_type"):  # the types of maps stand where their fields were written
            part.nested_type.sort(key=lambda kind: kind.name if kind.options.map_entry else "")
    return bytes(plain.SerializeToString(deterministic=True))
