"""Converts Protobuf messages to their standard JSON form, and back.

The data begins with Confluent's message indexes, which select a message type in the `.proto` file.
`DeclaredTypes` is a tree of type names with the shape of the JSON value.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from copy import deepcopy
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict, ParseDict
from msgspec import json

from aegis_cluster.schemas.avro.codec import ByteCursor
from aegis_cluster.schemas.declared import ANY, DEPTH_MAX, with_limited_depth
from aegis_cluster.schemas.protobuf.schema import ProtobufSchema
from aegis_cluster.wire.exact_json import decimal_of, number

if TYPE_CHECKING:
    from aegis_cluster.schemas.declared import DeclaredTypes
    from aegis_cluster.schemas.jobs import SchemaSource

_FIRST_MESSAGE: Final = b"\0"
_SCALARS: Final = {
    FieldDescriptor.TYPE_BOOL: "boolean",
    FieldDescriptor.TYPE_BYTES: "bytes",
    FieldDescriptor.TYPE_DOUBLE: "float",
    FieldDescriptor.TYPE_FLOAT: "float",
    FieldDescriptor.TYPE_ENUM: "string",
    FieldDescriptor.TYPE_STRING: "string",
}
_WELL_KNOWN: Final = {
    "google.protobuf.Timestamp": "timestamptz",
    "google.protobuf.Duration": "duration",
    "google.protobuf.FieldMask": "string",
    "google.type.Decimal": "decimal",
    "confluent.type.Decimal": "decimal",
    **{f"google.protobuf.{name}": ANY for name in ("Any", "Struct", "Value", "ListValue")},
}


class ProtobufCodec:
    """See `decoder.Codec`."""

    def __init__(self, source: SchemaSource) -> None:
        self._class_at = cache(ProtobufSchema(source.text, dict(source.references)).message_class)
        self._declared = cache(lambda kind: with_limited_depth(partial(_declared, kind.DESCRIPTOR)))

    def _class_of(self, data: bytes) -> tuple[Any, int]:
        """The first numbers lead to a message in the file. Returns its class, and their end."""
        cursor = ByteCursor(data)
        try:
            path = tuple(cursor.count() for _ in range(cursor.count()))
            return self._class_at(path or (0,)), cursor.at
        except IndexError:
            raise ValueError("It does not say which message of its schema it is.") from None

    def read(self, data: bytes, *, unwrap_unions: bool = False) -> Any:
        kind, start = self._class_of(data)
        return MessageToDict(
            kind.FromString(data[start:]),
            always_print_fields_with_no_presence=True,
            preserving_proto_field_name=True,
            descriptor_pool=kind.DESCRIPTOR.file.pool,
            unquote_int64_if_possible=True,
        )

    def json(self, data: bytes, *, unwrap_unions: bool = False) -> bytes:
        return json.encode(self.read(data))

    def write(self, text: bytes, like: bytes | None) -> bytes:
        like = like or _FIRST_MESSAGE
        kind, start = self._class_of(like)
        value = json.Decoder(float_hook=_number).decode(text)
        if not isinstance(value, dict) and isinstance(self._declared(kind), dict):
            raise TypeError("a message is a JSON object")
        # Protobuf reads both alphabets of Base64 with Python's function for one, which warns.
        with warnings.catch_warnings(action="ignore", category=FutureWarning):
            message = ParseDict(value, kind(), descriptor_pool=kind.DESCRIPTOR.file.pool)
        _keep_unknown(kind.FromString(like[start:]), message)
        return like[:start] + bytes(message.SerializeToString())

    def name(self, data: bytes) -> str:
        return str(self._class_of(data)[0].DESCRIPTOR.full_name)

    def declared(self, data: bytes) -> DeclaredTypes:
        return self._declared(self._class_of(data or _FIRST_MESSAGE)[0])


def _number(text: str) -> float:
    """A long integer keeps its digits, also if it is written with a point."""
    value = float(text)
    return int(decimal_of(number(text))) if 2**53 <= abs(value) <= 2**64 else value


def _keep_unknown(old: Any, new: Any) -> None:
    """Copy the fields that the schema lacks, and that JSON therefore has not shown."""
    if _known(old) == old.SerializePartialToString(deterministic=True):
        return
    unknown = deepcopy(old)
    present = dict(new.ListFields())
    for field, value in old.ListFields():
        unknown.ClearField(field.name)
        if field.message_type is not None and field in present:
            for pair in _pairs(field, value, present[field]):
                _keep_unknown(*pair)
    new.MergeFrom(unknown)


def _pairs(field: Any, old: Any, new: Any) -> list[tuple[Any, Any]]:
    """The messages in a field before and after an edit: equal items, and the others in order."""
    if not field.is_repeated:
        return [(old, new)]
    if field.message_type.GetOptions().map_entry:
        has_messages = field.message_type.fields_by_name["value"].message_type is not None
        return [(old[key], new[key]) for key in old if has_messages and key in new]
    left: dict[bytes, list[Any]] = {}
    for item in old:
        left.setdefault(_known(item), []).append(item)
    pairs = []
    edited = []
    for item in new:
        if equal := left.get(_known(item)):
            pairs.append((equal.pop(0), item))
        else:
            edited.append(item)
    return [*pairs, *zip((item for some in left.values() for item in some), edited, strict=False)]


def _known(message: Any) -> bytes:
    """Serialize a message without its unknown fields."""
    known = deepcopy(message)
    known.DiscardUnknownFields()
    return bytes(known.SerializePartialToString(deterministic=True))


def _declared(message: Any, depth: int, budget: Iterator[int]) -> DeclaredTypes:
    if message.full_name in _WELL_KNOWN:
        return _WELL_KNOWN[message.full_name]
    if depth > DEPTH_MAX or next(budget, None) is None:
        return None
    fields = {}
    for field in message.fields:
        inner = field.message_type
        kind = _SCALARS.get(field.type, "integer")
        item = kind if inner is None else _declared(inner, depth + 1, budget)
        fields[field.name] = [item] if field.is_repeated and type(item) is not tuple else item
    if message.GetOptions().map_entry:
        return (fields["value"],)
    return fields["value"] if message.file.name == "google/protobuf/wrappers.proto" else fields
