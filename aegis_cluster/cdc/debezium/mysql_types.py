"""Chooses Debezium's form for the columns of MySQL and MariaDB, by their declared type."""

from __future__ import annotations

import re
import struct as binary
from typing import Any, Final

from aegis_cluster.cdc.debezium import values
from aegis_cluster.cdc.debezium.values import Field, as_field, schema_of, struct
from aegis_cluster.cdc.mysql.values import shortest_float32

_DECLARED: Final = re.compile(r"(\w+)(?:\((.*)\))?(.*)")
_MEMBER: Final = re.compile(r"'((?:[^']|'')*)'")
_DAY: Final = re.compile(r"\d{4}-\d\d-\d\d")
_INTEGERS: Final = {
    # Kafka Connect's types for the signed and the unsigned column.
    "tinyint": ("int16", "int16"),
    "smallint": ("int16", "int32"),
    "mediumint": ("int32", "int32"),
    "int": ("int32", "int64"),
    "bigint": ("int64", "int64"),
}
_BYTES: Final = ("binary", "varbinary", "tinyblob", "blob", "mediumblob", "longblob")
_SHAPES: Final = (
    "geometry", "linestring", "polygon", "multipoint", "multilinestring", "multipolygon",
    "geometrycollection", "geomcollection",
)  # fmt: skip
_GEOMETRY: Final = struct(
    "io.debezium.data.geometry.Geometry",
    as_field({"type": "bytes"}, "wkb"),
    as_field({"type": "int32"}, "srid", optional=True),
) | {"version": 1, "doc": "Geometry"}


def mysql_field(declared: str, decimals: str, *, is_required: bool) -> Field:
    """Return the field of a column.

    declared: its type, as `information_schema` has it.
    is_required: whether it is NOT NULL.
    """
    match = _DECLARED.match(declared)
    name, arguments, rest = match.groups() if match else (declared, None, "")
    numbers = [int(argument) for argument in (arguments or "").split(",") if argument.isdigit()]
    precision = numbers[0] if numbers else 0
    if name == "bigint" and "unsigned" in rest:
        return Field(schema_of("int64"), _wrapped)
    if name in _INTEGERS:
        return values.integer_field(_INTEGERS[name]["unsigned" in rest])
    if name in _BYTES:
        return values.BYTES
    if name in _SHAPES:
        return Field(_GEOMETRY, _geometry)
    match name:
        case "decimal":
            return values.decimal_field(numbers, decimals)
        case "bit" if precision == 1:
            return Field(schema_of("boolean"), bool)
        case "bit":
            return _bits(precision)
        case "enum" | "set":
            members = _MEMBER.findall(arguments or "")
            members = [member.replace("''", "'").replace(",", "\\,") for member in members]
            return values.enum_field(members, "Enum" if name == "enum" else "EnumSet")
        case "datetime":
            return _or_zero(values.timestamp_field(precision), 0 if is_required else None)
        case "date":
            return _or_zero(values.DATE, 0 if is_required else None)
        case "timestamp":
            zero = "1970-01-01T00:00:00Z" if is_required else None
            return _or_zero(values.zoned_field(precision), zero)
        case "float" if len(numbers) == 2:
            return values.DOUBLE
        case "point":
            return Field(values.POINT, _point)
    return _FIELDS.get(name, values.TEXT)


_FIELDS: Final = {
    "float": values.FLOAT,
    "double": values.DOUBLE,
    "year": Field(schema_of("int32", "io.debezium.time.Year"), values.exactly(int)),
    "time": values.TIME,
    "json": values.JSON,
    "vector": Field(
        schema_of("array", "io.debezium.data.FloatVector")
        | {"items": {"type": "float", "optional": False}},
        lambda data: [shortest_float32(number) for (number,) in binary.iter_unpack("<f", data)],
    ),
}


def _or_zero(field: Field, zero: Any) -> Field:
    """Return a field that writes dates that do not exist, such as `1980-00-00`, as `zero`. The feed
    has only those as text."""

    def write(value: Any) -> Any:
        return zero if isinstance(value, str) and _DAY.match(value) else field.write(value)

    return field._replace(write=write)


def _wrapped(value: Any) -> int:
    """Return the signed number with the same 64 bits."""
    whole: int = values.exactly(int)(value)
    return whole - 2**64 if whole >= 2**63 else whole


def _bits(length: int) -> Field:
    """Return the field of a bit string, which is written with the lowest byte first."""

    def write(value: int) -> str:
        return values.encoded(value.to_bytes((length + 7) // 8, "little"))

    return Field(schema_of("bytes", "io.debezium.data.Bits", length=str(length)), write)


def _geometry(value: bytes) -> dict[str, Any]:
    """Return a shape in Debezium's form. The server puts the id of the reference system before the
    shape."""
    (srid,) = binary.unpack_from("<i", value)
    return {"wkb": values.encoded(value[4:]), "srid": srid or None}


def _point(value: bytes) -> dict[str, Any]:
    x, y = binary.unpack_from("<dd", value, 9)
    return {"x": x, "y": y, **_geometry(value)}
