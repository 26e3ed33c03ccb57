"""Decodes Avro to JSON values from which the same record can be written again.

A record beside other records in a union names its branch. So does any value that `AvroWriter`
would take for another branch.

The rule it protects: the size of a record limits the work. Null takes no byte, and an array can
claim 2**62 of them; a type that contains itself could overflow the stack.

A branch is named in the JSON field `UNION_BRANCH_FIELD` ("@type"). With `unwrap_unions`, only
records name theirs. `DeclaredTypes` is a tree of type names with the shape of the decoded value.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, partial, reduce
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.schemas import declared
from aegis_cluster.schemas.avro.logical_types import logical_of
from aegis_cluster.schemas.avro.schema import AvroSchema
from aegis_cluster.schemas.avro.writer import (
    FLOATS,
    AvroWriter,
    branch_for,
    branch_name,
    has_choice,
)
from aegis_cluster.schemas.declared import UNION_BRANCH_FIELD
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.types import TYPES

if TYPE_CHECKING:
    from aegis_cluster.schemas.avro.schema import Type
    from aegis_cluster.schemas.declared import DeclaredTypes
    from aegis_cluster.schemas.jobs import SchemaSource

type Read = Callable[[ByteCursor], Any]

DEPTH_MAX: Final = 100
VALUES_PER_BYTE: Final = 8
FREE_VALUES: Final = 10_000
_NAMES: Final = {
    "null": None, "boolean": "boolean", "int": "integer", "long": "integer", "float": "float",
    "double": "float", "string": "string", "enum": "string",
}  # fmt: skip


class AvroCodec:
    """See `decoder.Codec`."""

    def __init__(self, source: SchemaSource) -> None:
        self._type = AvroSchema(source.text, dict(source.references)).type
        self._is_bytes = self._type.kind == "bytes" and not self._type.logical
        """Serializers write these without their length."""
        self._reads = [
            _ReaderFactory(unwrap_unions=unwrap_unions).of(self._type)
            for unwrap_unions in (False, True)
        ]

    def read(self, data: bytes, *, unwrap_unions: bool = False) -> Any:
        if self._is_bytes:
            return TYPES["bytes"].to_text(data)
        cursor = ByteCursor(data)
        try:
            value = self._reads[unwrap_unions](cursor)
        except IndexError:
            raise ValueError("It ends early, or has an unknown branch or symbol.") from None
        if cursor.at != len(data):
            raise ValueError("It has more bytes than its schema explains.")
        return value

    def json(self, data: bytes, *, unwrap_unions: bool = False) -> bytes:
        return exact_json.write(self.read(data, unwrap_unions=unwrap_unions))

    def write(self, text: bytes, like: bytes | None) -> bytes:
        value = exact_json.read(text)
        writer = AvroWriter()
        if self._is_bytes:
            return bytes(TYPES["bytes"].from_text(value))
        try:
            writer.write(self._type, value)
        except ValueError as error:
            where = f"field `{'.'.join(writer.path)}`: " if writer.path else ""
            raise ValueError(f"{where}{error}") from None
        return bytes(writer.data)

    def name(self, data: bytes) -> str:
        return self._type.name

    def declared(self, data: bytes) -> DeclaredTypes:
        return self._declared

    @cached_property
    def _declared(self) -> DeclaredTypes:
        return declared.with_limited_depth(partial(_declared, self._type))


def _declared(kind: Type, depth: int, budget: Iterator[int]) -> DeclaredTypes:
    if logical := logical_of(kind):
        return logical.declared
    if kind.kind in _NAMES:
        return _NAMES[kind.kind]
    if kind.kind != "union" and (depth > declared.DEPTH_MAX or next(budget, None) is None):
        return None
    if kind.kind == "record":
        return {field.name: _declared(field.type, depth + 1, budget) for field in kind.fields}
    if kind.kind == "union":
        parts = (_declared(part, depth, budget) for part in kind.parts)
        return reduce(
            declared.merged, parts, {UNION_BRANCH_FIELD: "string"} if _has_objects(kind) else None
        )
    items = _declared(kind.parts[0], depth + 1, budget)
    return [items] if kind.kind == "array" else (items,)


def _has_objects(union: Type) -> bool:
    return sum(part.kind in ("record", "map") for part in union.parts) > 1


class ByteCursor:
    """A position in Avro's bytes. Raises `IndexError` at their end, and `ValueError`."""

    __slots__ = ("at", "data", "depth", "values_left")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = self.depth = 0
        self.values_left = FREE_VALUES + VALUES_PER_BYTE * len(data)

    def long(self) -> int:
        data = self.data
        at = self.at
        byte = data[at]
        number = byte & 0x7F
        shift = 0
        while byte >= 0x80:
            at = at + 1
            shift = shift + 7
            byte = data[at]
            if shift == 63 and byte > 1:
                raise ValueError("It has a number of over 64 bits.")
            number |= (byte & 0x7F) << shift
        self.at = at + 1
        return (number >> 1) ^ -(number & 1)

    def count(self) -> int:
        if not (byte := self.data[self.at]) & 0x81:  # most have one byte
            self.at += 1
            return byte >> 1
        if (number := self.long()) < 0:
            raise ValueError("It has a negative size or branch.")
        return number

    def take(self, size: int) -> bytes:
        data = self.data[self.at : self.at + size]
        if len(data) < size:
            raise IndexError
        self.at += size
        return data

    def text(self) -> str:
        return self.take(self.count()).decode()

    def spend(self, values: int) -> None:
        """Count values against the record's budget. Raises `ValueError` beyond it, or if they are
        nested too deeply.
        """
        self.values_left -= values
        if self.values_left < 0 or self.depth > DEPTH_MAX:
            raise ValueError("It has far more values than bytes, or is nested too deeply.")

    def items(self) -> Iterator[int]:
        """A step for each item of an array or a map."""
        while count := self.long():
            if count < 0:
                self.long()  # the size of the block
            self.spend(abs(count))
            yield from range(abs(count))


class _ReaderFactory:
    """Makes a function for each type.

    unwrap_unions: only records name their branch.
    """

    def __init__(self, *, unwrap_unions: bool) -> None:
        self._is_bare = unwrap_unions
        self._records: dict[Type, Read] = {}

    def of(self, kind: Type) -> Read:
        match kind.kind:
            case "record":
                return self._records.get(kind) or self._record(kind)
            case "union":
                is_plain = not has_choice(kind)
                is_named = _has_objects(kind)
                reads = [
                    self.of(part) if is_plain else self._branch(kind, part, is_named=is_named)
                    for part in kind.parts
                ]
                return lambda cursor: reads[cursor.count()](cursor)
            case "array":
                item = self.of(kind.parts[0])
                return lambda cursor: [item(cursor) for _ in cursor.items()]
            case "map":
                item = self.of(kind.parts[0])
                return lambda cursor: {cursor.text(): item(cursor) for _ in cursor.items()}
        read = _stored(kind)
        logical = logical_of(kind)
        return read if logical is None else lambda cursor: logical.shown(read(cursor))

    def _record(self, kind: Type) -> Read:
        def read(cursor: ByteCursor) -> dict[str, Any]:
            cursor.depth += 1
            cursor.spend(len(fields))
            value = {name: field(cursor) for name, field in fields}
            cursor.depth -= 1
            return value

        self._records[kind] = read
        fields = [(field.name, self.of(field.type)) for field in kind.fields]
        return read

    def _branch(self, union: Type, part: Type, *, is_named: bool) -> Read:
        read = self.of(part)
        name = branch_name(part)
        if part.kind == "record":
            return (lambda cursor: {UNION_BRANCH_FIELD: name, **read(cursor)}) if is_named else read

        def unmistakable(cursor: ByteCursor) -> Any:
            value = read(cursor)
            with suppress(ValueError):
                if branch_for(union, value) is part and not (
                    part.kind == "map" and UNION_BRANCH_FIELD in value
                ):
                    return value
            return {UNION_BRANCH_FIELD: name, "value": value}

        return read if self._is_bare else unmistakable


def _stored(kind: Type) -> Read:
    """Return the function that reads a scalar type, without regard to its logical type."""
    if form := FLOATS.get(kind.kind):
        return lambda cursor: _float(form.unpack(cursor.take(form.size))[0])
    reads: dict[str, Read] = {
        "null": lambda _: None,
        "boolean": lambda cursor: cursor.take(1) != b"\0",
        "int": ByteCursor.long,
        "long": ByteCursor.long,
        "string": ByteCursor.text,
        "enum": lambda cursor: kind.symbols[cursor.count()],
        "bytes": lambda cursor: cursor.take(cursor.count()),
        "fixed": lambda cursor: cursor.take(kind.size),
    }
    return reads[kind.kind]


def _float(value: float) -> float:
    return value if math.isfinite(value) else _NotFinite(json.dumps(value))


class _NotFinite(exact_json.Number):
    """JSON has it as text: "NaN"."""

    __slots__ = ()

    def __init__(self, name: str) -> None:
        super().__init__(f'"{name}"')

    def __reduce__(self) -> tuple[Any, ...]:
        return _float, (float(self),)
