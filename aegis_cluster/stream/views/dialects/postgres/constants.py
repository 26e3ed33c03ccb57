"""Translates the constants of PostgreSQL's analyzed query tree to DuckDB's SQL."""

from __future__ import annotations

import struct
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Final
from uuid import UUID

from aegis_cluster.stream.views.dialects.postgres import trees
from aegis_cluster.stream.views.dialects.postgres.calls import DUCKDB_TYPES, FLOATS, INTEGERS, TEXTS
from aegis_cluster.stream.views.dialects.terms import Term, decimal_literal, text_literal
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.postgres.objects import PgObjects, PgType

_EPOCH: Final = datetime.fromisoformat("2000-01-01")
_DAY_US: Final = 86_400_000_000
_EMPTY_JSONB: Final = {b"\0\0\0\x20": "{}", b"\0\0\0\x40": "[]", b"\1\0\0\x50\0\0\0\xc0": "null"}


def constant_of(datum: bytes | None, kind: PgType, objects: PgObjects) -> Term:
    name = kind.name
    if datum is None:
        duckdb = "DECIMAL(1, 0)" if name == "numeric" else _kind_of(kind)
        return Term(f"CAST(NULL AS {duckdb})", name, members=kind.members, is_null=True)
    if name == "numeric":
        return decimal_literal(trees.numeric_in(datum), name)
    if name in (*TEXTS, "unknown"):
        text = (trees.content_of(datum) if name in TEXTS else datum.rstrip(b"\0")).decode()
        if name == "bpchar":
            return Term(text_literal(text.rstrip(" ")) + "::VARCHAR", name, length=len(text))
        return Term(text_literal(text) + "::VARCHAR", "text", constant=text)
    if name == "anyenum":
        label = text_literal(objects.label(trees.decode_int(datum, 4) % 2**32))
        return Term(f"{label}::VARCHAR", name, members=kind.members)
    if name in ("json", "jsonb"):
        return _document(trees.content_of(datum), name)
    if name == "interval":
        micros, days, months = struct.unpack("<qii", datum)
        sql = f"CAST('{months} months {days} days {micros} microseconds' AS INTERVAL)"
        if abs(months) >= 2**31 - 1:
            raise Unsupported("an infinite interval")
        return Term(sql, name, constant=(months, days, micros))
    if name in (*INTEGERS, "bool"):
        number = trees.decode_int(datum, kind.size)
        return Term(f"CAST({number} AS {DUCKDB_TYPES[name]})", name, constant=number)
    return Term(f"CAST('{_text_of(datum, kind)}' AS {_kind_of(kind)})", name)


def _document(data: bytes, kind: str) -> Term:
    if kind == "jsonb" and data not in _EMPTY_JSONB:
        raise Unsupported("a constant of the type jsonb that is not empty")
    text = _EMPTY_JSONB[data] if kind == "jsonb" else data.decode()
    sql = f"CAST({text_literal(text)} AS JSON)"
    return Term(sql, kind, jsonb=sql if text in _EMPTY_JSONB.values() else "")


def items_of(datum: bytes | None, kind: PgType, objects: PgObjects) -> list[Term]:
    """Return the items of an array."""
    item = objects.type(kind.item)
    if datum is None or item.name not in (*INTEGERS, *TEXTS, "numeric", "anyenum", "date", "uuid"):
        raise Unsupported(f"a constant of the type {kind.title}")
    return [constant_of(each, item, objects) for each in trees.items_in(datum, item.size)]


def _kind_of(kind: PgType) -> str:
    if kind.name not in (*DUCKDB_TYPES, "unknown"):
        raise Unsupported(f"the type {kind.title}")
    return DUCKDB_TYPES.get(kind.name, "VARCHAR")


def _text_of(datum: bytes, kind: PgType) -> str:
    if kind.name in FLOATS:
        return repr(struct.unpack_from("<f" if kind.size == 4 else "<d", datum)[0])
    if kind.name == "uuid":
        return str(UUID(bytes=datum))
    if kind.name == "bytea":
        return "".join(f"\\x{byte:02X}" for byte in trees.content_of(datum))
    if kind.name not in ("date", "time", "timestamp", "timestamptz"):
        raise Unsupported(f"a constant of the type {kind.title}")
    count = trees.decode_int(datum, kind.size)
    if abs(count) >= 2 ** (8 * kind.size - 1) - 1:
        return "infinity" if count > 0 else "-infinity"
    if kind.name == "time" and count == _DAY_US:
        return "24:00:00"
    try:
        moment = _EPOCH + timedelta(microseconds=count * (_DAY_US if kind.name == "date" else 1))
    except OverflowError:
        raise Unsupported("a date before 1 or after 9999") from None
    if kind.name == "timestamptz" and moment.year < 1600:
        raise Unsupported("a moment before 1600")
    texts = {"date": moment.date(), "time": moment.time(), "timestamp": moment}
    return str(texts.get(kind.name, f"{moment}+00"))
