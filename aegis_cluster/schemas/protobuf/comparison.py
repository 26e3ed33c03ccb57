"""Whether one Protobuf schema can read what another has written.

Fields are compared by their numbers, as the Protobuf documentation says ("Updating A Message
Type"). A field may come, go and change its name. Its type and label may change only so that every
written value arrives as it was. Messages are found by their names, so they may move, but not go.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from google.protobuf.descriptor_pb2 import DescriptorProto

from aegis_cluster.schemas.comparison import SchemaComparison, at, first_distinct
from aegis_cluster.schemas.protobuf.text import FieldProto

if TYPE_CHECKING:
    from aegis_cluster.schemas.protobuf.types import DeclaredType

READ_AS: Final = {
    "bool": {"int32", "int64", "uint32", "uint64", "enum"},
    "enum": {"int32", "int64"},
    "int32": {"int64", "enum"},
    "uint32": {"int64", "uint64"},
    "sint32": {"sint64"},
    "string": {"bytes"},
}
"""For each written type, the others that read all its values. Further ones have the same encoding,
but cut numbers short, or fail on bytes that are no text."""


class Message(NamedTuple):
    """A message.

    scope: its full name.
    types: all types of its file and the imported ones.
    """

    scope: str
    types: Mapping[str, DeclaredType]

    @property
    def proto(self) -> Any:
        return self.types[self.scope].proto

    @property
    def file(self) -> Any:
        return self.types[self.scope].file


def problems_reading(
    readers: Mapping[str, DeclaredType], writers: Mapping[str, DeclaredType], names: list[str]
) -> list[str]:
    """The problems with the messages of these names."""

    def compare(
        compared: SchemaComparison[Message], reader: Message, writer: Message, path: str
    ) -> Iterator[str]:
        if reader.scope:
            yield from _compare(compared, reader, writer)
            return
        for name in names:
            if name in readers and isinstance(readers[name].proto, DescriptorProto):
                yield from compared.inner(Message(name, readers), Message(name, writers), path)
            else:
                yield f"{name[1:]}: the message was removed."

    whole = Message("", readers), Message("", writers)
    return first_distinct(SchemaComparison(compare, attrgetter("scope")).problems(*whole))


def _compare(
    compared: SchemaComparison[Message], reader: Message, writer: Message
) -> Iterator[str]:
    path = reader.scope[1:]
    mine = {field.number: field for field in reader.proto.field}
    theirs = {field.number: field for field in writer.proto.field}
    kept = {_oneof(writer, field) for number, field in theirs.items() if number in mine}
    kept = (kept | _oneofs(reader).keys()) - {None}
    for number in sorted(mine.keys() | theirs.keys()):
        expected = mine.get(number)
        written = theirs.get(number)
        if expected is not None and written is not None:
            here = f"{at(path)}the field {expected.name!r} (number {number})"
            yield from (f"{here} {why}." for why in _changes(reader, writer, expected, written))
            yield from _compare_types(compared, reader, writer, expected, written, here)
        elif expected is not None and _is_required(expected):
            yield f"{at(path)}the required field {expected.name!r} was added."
        elif written is not None and _is_required(written):
            yield f"{at(path)}the required field {written.name!r} was removed."
        elif written is not None and _oneof(writer, written) in kept:
            yield f"{at(path)}the field {written.name!r} was removed from its oneof."
    for name, fields in _oneofs(reader).items():
        # A reader keeps only the last field of a oneof, so two that could be set together before
        # must not meet in one.
        before = [theirs[field.number] for field in fields if field.number in theirs]
        if len({_oneof(writer, field) or field.number for field in before}) > 1:
            yield f"{at(path)}several fields were moved into the oneof {name!r}."


def _changes(reader: Message, writer: Message, expected: Any, written: Any) -> Iterator[str]:
    """Yield the changes that keep a remaining field from being read, apart from the messages in
    it."""
    mine = _kind(expected)
    theirs = _kind(written)
    if mine != theirs and mine not in READ_AS.get(theirs, ()):
        yield f"was of type {theirs}, and {mine} does not read all its values"
    if _is_required(expected) and not _is_required(written):
        yield "has become required"
    is_list, was_list = (field.label == FieldProto.LABEL_REPEATED for field in (expected, written))
    if is_list != was_list and (was_list or mine not in ("string", "bytes", "message")):
        yield "was changed between a single value and a list"
    if _features(reader, expected) != _features(writer, written):
        yield "has another edition, or other features"
    enum = reader.types.get(expected.type_name)
    was = writer.types.get(written.type_name)
    if mine == "enum" and enum is not None and enum.file.syntax != "proto3":
        # Such an enum drops the numbers that it does not know.
        is_closed = was is not None and theirs == "enum" and was.file.syntax != "proto3"
        if not (is_closed and was is not None and _numbers(was) <= _numbers(enum)):
            yield "may have a number that its enum lacks"


def _compare_types(
    compared: SchemaComparison[Message],
    reader: Message,
    writer: Message,
    expected: Any,
    written: Any,
    here: str,
) -> Iterator[str]:
    if not {_kind(expected), _kind(written)} <= {"message", "group"}:
        return
    mine = reader.types.get(expected.type_name)
    theirs = writer.types.get(written.type_name)
    if mine is None or theirs is None:
        is_same = expected.type_name == written.type_name
    else:
        is_map = mine.proto.options.map_entry
        was_map = theirs.proto.options.map_entry
        is_same = is_map == was_map and (is_map or mine.proto.name == theirs.proto.name)
    if not is_same:
        yield f"{here} was a {written.type_name[1:]}, and is a {expected.type_name[1:]} now."
    elif mine is not None and theirs is not None:
        inner = Message(expected.type_name, reader.types), Message(written.type_name, writer.types)
        yield from compared.inner(*inner, "")


def _kind(field: Any) -> str:
    return str(FieldProto.Type.Name(field.type)).removeprefix("TYPE_").lower()


def _is_required(field: Any) -> bool:
    features = field.options.features
    is_legacy = features.field_presence == features.LEGACY_REQUIRED
    return bool(field.label == FieldProto.LABEL_REQUIRED or is_legacy)


def _features(message: Message, field: Any) -> list[Any]:
    """In an edition, these decide about labels and encodings."""
    return [message.file.edition, *(part.options.features for part in (message.file, field))]


def _numbers(enum: DeclaredType) -> set[int]:
    return {value.number for value in enum.proto.value}


def _oneof(message: Message, field: Any) -> str | None:
    """The name of the oneof to which a field belongs."""
    if not field.HasField("oneof_index") or field.proto3_optional:
        return None
    return str(message.proto.oneof_decl[field.oneof_index].name)


def _oneofs(message: Message) -> dict[str, list[Any]]:
    """The fields of each oneof."""
    oneofs: dict[str, list[Any]] = {}
    for field in message.proto.field:
        if name := _oneof(message, field):
            oneofs.setdefault(name, []).append(field)
    return oneofs
