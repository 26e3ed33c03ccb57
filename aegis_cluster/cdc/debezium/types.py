"""Chooses Debezium's form for the columns of each database, by their declared types.

Debezium's form depends on more than the value: on the scale of a `numeric`, or the precision of a
`timestamp`. So the declared type of a column determines a `Field`: Kafka Connect's schema, and a
function that writes a value. A value of another type, which SQLite allows, is written by its own
type.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

from aegis_cluster.cdc.debezium import values
from aegis_cluster.cdc.debezium.mysql_types import mysql_field
from aegis_cluster.cdc.debezium.values import Field, schema_of
from aegis_cluster.cdc.values import UNCHANGED, UNCHANGED_PLACEHOLDER, JsonText

if TYPE_CHECKING:
    from aegis_cluster.cdc.debezium.values import Schema

_DECLARED: Final = re.compile(r"([^(]*?)\s*(?:\(([^)]*)\))?([^(\[]*)((?:\[\])*)")


class ColumnDeclaration(NamedTuple):
    """A column's declaration.

    type: the type's name in the database.
    allowed: the values of PostgreSQL's enum.
    is_required: whether it is NOT NULL; unknown for SQLite.
    """

    type: str
    allowed: tuple[str, ...] = ()
    is_required: bool = False


def field_of(connector: str, column: ColumnDeclaration, decimals: str) -> Field:
    """Return the field of a column.

    connector: the kind of database, such as "mysql".
    decimals: as Debezium's `decimal.handling.mode`; one of `values.DECIMALS`.
    """
    if connector == "sqlite":
        return _AFFINITIES[_affinity(column.type)]
    if connector == "mysql":
        return mysql_field(column.type, decimals, is_required=column.is_required)
    return _postgres_field(column, decimals)


def former_field(
    connector: str, declared: str, now: ColumnDeclaration | None, decimals: str
) -> Field:
    """Return the field of a column that had a type when a change was made.

    now: the column today; None: it was dropped or renamed.
    """
    if now is not None and (declared == now.type or _is_more_exact(now, declared)):
        return field_of(connector, now, decimals)
    if declared == "enum":
        return values.enum_field(())
    return field_of(
        connector, ColumnDeclaration(declared, (), now is not None and now.is_required), decimals
    )


def _is_more_exact(now: ColumnDeclaration, declared: str) -> bool:
    """Whether a column is of a kind for which the log, or the change feed, has no details."""
    name = "enum" if now.allowed else now.type.partition("(")[0]
    is_vague = declared in ("enum", "set", "float", "geometry")
    return is_vague and declared == ("geometry" if name == "point" else name)


def natural_field(value: Any, decimals: str) -> Field:
    """Return the field of a value whose column was dropped or has another type."""
    depth = ""
    inner = value
    while isinstance(inner, list):
        depth = depth + "[]"
        inner = next((item for item in inner if item is not None), None)
    type_name = next((name for kind, name in _NATURAL if isinstance(inner, kind)), "text")
    if isinstance(inner, datetime) and inner.tzinfo is not None:
        type_name = "timestamp with time zone"
    return _postgres_field(ColumnDeclaration(type_name + depth), decimals)


_NATURAL: Final[tuple[tuple[type[Any], str], ...]] = (
    (bool, "boolean"), (int, "bigint"), (float, "double precision"), (Decimal, "numeric"),
    (datetime, "timestamp without time zone"), (date, "date"), (time, "time without time zone"),
    (UUID, "uuid"), (bytes, "bytea"), (JsonText, "json"),
)  # fmt: skip


# ---- PostgreSQL

_FIELDS: Final = {
    "boolean": Field(schema_of("boolean"), values.exactly(bool)),
    "smallint": values.integer_field("int16"),
    "integer": values.integer_field("int32"),
    "bigint": values.integer_field("int64"),
    "oid": values.integer_field("int64"),
    "real": values.FLOAT,
    "double precision": values.DOUBLE,
    "date": values.DATE,
    "time with time zone": Field(
        schema_of("string", "io.debezium.time.ZonedTime"), values.zoned_time
    ),
    "interval": Field(schema_of("int64", "io.debezium.time.MicroDuration"), values.interval),
    "bytea": values.BYTES,
    "json": values.JSON,
    "jsonb": values.JSON,
    "hstore": values.JSON._replace(write=values.hstore),
    "xml": Field(schema_of("string", "io.debezium.data.Xml"), values.text),
    "uuid": Field(schema_of("string", "io.debezium.data.Uuid"), values.text),
    "ltree": Field(schema_of("string", "io.debezium.data.Ltree"), values.text),
    "point": Field(values.POINT, values.point),
}


def _postgres_field(column: ColumnDeclaration, decimals: str) -> Field:
    if column.allowed:
        return values.enum_field(column.allowed)
    match = _DECLARED.fullmatch(column.type)
    if match is None:
        return values.TEXT
    name = (match[1] + match[3]).strip()
    arguments = [
        int(argument) for argument in (match[2] or "").split(",") if argument.strip().isdigit()
    ]
    field = _plain_field(name.rpartition(".")[2], arguments, decimals)
    return _list_of(field) if match[4] else field


def _plain_field(name: str, arguments: list[int], decimals: str) -> Field:
    precision = arguments[0] if arguments else 6
    match name:
        case "numeric":
            return values.decimal_field(arguments, decimals)
        case "money":
            field = values.decimal_field([None, 2], decimals)
            return field._replace(write=lambda value: field.write(values.money(value)))
        case "timestamp without time zone":
            return values.timestamp_field(precision)
        case "timestamp with time zone":
            return values.zoned_field(precision)
        case "time without time zone" if precision <= 3:
            write = values.in_ms(values.time_of_day)
            return Field(schema_of("int32", "io.debezium.time.Time"), write)
        case "time without time zone":
            return values.TIME
        case "bit" if arguments == [1]:
            return Field(schema_of("boolean"), lambda value: bool(int(value, 2)))
        case "bit" | "bit varying":
            length = str(arguments[0] if arguments else 2**31 - 1)
            return Field(schema_of("bytes", "io.debezium.data.Bits", length=length), values.bits)
    return _FIELDS.get(name, values.TEXT)


def _list_of(item: Field) -> Field:
    def write(value: Any) -> Any:
        if not isinstance(value, list):
            raise TypeError(value)
        return [
            None
            if element is None
            else write(element)
            if isinstance(element, list)
            else item.write(element)
            for element in value
        ]

    return Field({"type": "array", "items": item.schema | {"optional": True}}, write)


def unchanged(field: Field) -> tuple[Any, Schema]:
    """Return the placeholder for a value that PostgreSQL did not send, and its schema."""
    if field.schema == {"type": "bytes"}:
        return values.encoded(UNCHANGED_PLACEHOLDER.encode()), field.schema
    if field.schema["type"] == "array":
        is_whole = field.schema["items"]["type"] in ("int16", "int32", "int64")
        return list(UNCHANGED_PLACEHOLDER.encode()) if is_whole else [
            UNCHANGED_PLACEHOLDER
        ], field.schema
    return UNCHANGED_PLACEHOLDER, field.schema if field.schema[
        "type"
    ] == "string" else values.TEXT.schema


# ---- SQLite

_AFFINITIES: Final = {
    "INTEGER": values.integer_field("int64"),
    "TEXT": values.TEXT,
    "BLOB": values.BYTES,
    "REAL": values.DOUBLE,
}


def _affinity(declared: str) -> str:
    """Return the affinity that SQLite derives from a declared type (datatype3.html, 3.1)."""
    name = declared.upper()
    if "INT" in name:
        return "INTEGER"
    if any(part in name for part in ("CHAR", "CLOB", "TEXT")):
        return "TEXT"
    return "BLOB" if not name or "BLOB" in name else "REAL"


# ---- one value

_OTHER_TYPE: Final = (TypeError, ValueError, ArithmeticError, AttributeError, KeyError)
"""The errors that a writer raises for a value of another type."""


def written(value: Any, field: Field, decimals: str) -> tuple[Any, Schema]:
    """Return a value in JSON, and its schema. Raises `UnsupportedPayload` for a number, a date or
    an interval that is not finite."""
    if value is None:
        return None, field.schema
    if value is UNCHANGED:
        return unchanged(field)
    try:
        return field.write(value), field.schema
    except _OTHER_TYPE:
        natural = natural_field(value, decimals)
    with suppress(*_OTHER_TYPE):
        return natural.write(value), natural.schema
    return str(value), values.TEXT.schema  # a list of several types
