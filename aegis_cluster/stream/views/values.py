"""Converts between the values of feeds and those of DuckDB, by their declared types."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from datetime import date, datetime, time
from decimal import Decimal
from functools import partial
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pyarrow as pa

from aegis_cluster.cdc.values import exact_document
from aegis_cluster.schemas import times
from aegis_cluster.schemas.catalog import MYSQL, POSTGRES, SQLITE
from aegis_cluster.stream.sinks.table_sink import as_json
from aegis_cluster.stream.tables.column_types import Field, widest

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Column

_LOCAL = "timestamp without time zone"
_INSTANT = "timestamp with time zone"
_DUCKDB: Final = {
    "bigint": "BIGINT", "double precision": "DOUBLE", "numeric": "DOUBLE", "boolean": "BOOLEAN",
    "bytea": "BLOB", "uuid": "UUID", "jsonb": "JSON", "date": "DATE", _LOCAL: "TIMESTAMP",
    _INSTANT: "TIMESTAMPTZ", "time without time zone": "TIME", "interval": "INTERVAL",
}  # fmt: skip
"""By the widest type of a column. All others are text."""
_OWN: Final = {
    POSTGRES: {"smallint": "SMALLINT", "integer": "INTEGER", "real": "FLOAT"},
    MYSQL: {},
    SQLITE: {
        "date": "DATE", "datetime": "TIMESTAMP", "timestamp": "TIMESTAMP", "bool": "BOOLEAN",
        "boolean": "BOOLEAN",
    },
}  # fmt: skip
_DIGITS: Final = re.compile(r"\((\d+)(?:, ?(\d+))?\)")
_DIGITS_MAX: Final = 38
_WHOLE: Final = ("SMALLINT", "INTEGER", "BIGINT")


# ---- into DuckDB


class Incoming(NamedTuple):
    """A column of a captured table.

    kind: DuckDB's type.
    is_padded: its texts end in spaces that do not count.
    is_rounded: it has decimals that no DECIMAL is sure to hold.
    """

    name: str
    kind: str
    is_padded: bool = False
    is_rounded: bool = False

    @classmethod
    def of(cls, connector: str, column: Column) -> Incoming:
        general = widest(Field(column, connector)).removesuffix("[]")
        kind = _OWN[connector].get(column.base) or _DUCKDB.get(general, "VARCHAR")
        if general == "numeric" and connector != SQLITE and (size := _DIGITS.search(column.type)):
            digits = int(size[1])
            scale = int(size[2] or 0)
            kind = f"DECIMAL({digits}, {scale})" if scale <= digits <= _DIGITS_MAX else kind
        elif column.base == "bigint" and "unsigned" in column.type and connector == MYSQL:
            kind = "UBIGINT"
        is_padded = connector == POSTGRES and column.base == "character"
        is_rounded = general == "numeric" and kind == "DOUBLE" and connector != SQLITE
        return cls(column.name, kind + "[]" * column.is_array, is_padded, is_rounded)

    def array(self, values: list[Any]) -> Any:
        """Return values in a form that DuckDB casts to the type. Raises `ValueError`."""
        kinds = {*map(type, values)} - {NoneType}
        if self.kind in _WHOLE:
            return pa.array(self._only(values, kinds, {int}), pa.int64())
        if self.kind == "BLOB":
            return pa.array(self._only(values, kinds, {bytes}), pa.binary())
        if self.kind == "BLOB[]":
            return pa.array(self._only(values, kinds, {list}), pa.list_(pa.binary()))
        if self.kind == "DOUBLE" and kinds <= {float}:
            return pa.array(values, pa.float64())
        if self.kind == "VARCHAR" and kinds <= {str} and not self.is_padded:
            return pa.array(values, pa.string())
        if (
            kinds
            and kinds <= {Decimal, date, datetime}
            and not self.kind.startswith(("JSON", "INTERVAL"))
        ):
            return pa.array([None if it is None else str(it) for it in values], pa.string())
        if self.kind.endswith("[]"):
            lists = self._only(values, kinds, {list})
            return pa.array([it and [*map(self._text, it)] for it in lists], pa.list_(pa.string()))
        return pa.array([*map(self._text, values)], pa.string())

    def _only(self, values: list[Any], kinds: set[type], allowed: set[type]) -> list[Any]:
        if not kinds <= allowed:
            raise self._misfit(next(it for it in values if type(it) in kinds - allowed))
        return values

    def _text(self, value: Any) -> str | None:
        if value is None:
            return None
        if self.kind.startswith("JSON"):
            return as_json(value, is_document=True)
        if self.kind.startswith("INTERVAL"):
            months, days, nanos = times.span_of(value)
            return f"{months} months {days} days {nanos // 1000} microseconds"
        if isinstance(value, bytes | list | dict):
            raise self._misfit(value)
        if self.kind.startswith(("DATE", "TIMESTAMP")) and str(value).endswith(" BC"):
            # DuckDB would take an era at the end for a time zone, and ignore it.
            day, space, clock = value.removesuffix(" BC").partition(" ")
            return f"{day} (BC){space}{clock}"
        return str(value).rstrip(" ") if self.is_padded else str(value)

    def _misfit(self, value: Any) -> ValueError:
        what = "element" if self.kind.endswith("[]") else "value"
        return ValueError(f"Column {self.name} is {self.kind}, and has the {what} {value!r:.80}")


# ---- out of DuckDB


def _moment(kind: Any, text: str) -> Any:
    """As in a feed, what Python's times cannot hold stays text."""
    try:
        return kind.fromisoformat(text)
    except ValueError:
        return f"{text.replace(' (BC)', '')} BC" if "(BC)" in text else text


def _each(parse: Callable[[str], Any], texts: Sequence[str | None]) -> list[Any]:
    return [None if text is None else parse(text) for text in texts]


_AS_THEY_ARE: Final = {
    **dict.fromkeys(("tinyint", "smallint", "integer", "bigint"), "bigint"),
    **dict.fromkeys(("utinyint", "usmallint", "uinteger"), "bigint"),
    **dict.fromkeys(("decimal", "ubigint"), "numeric"),
    **dict.fromkeys(("list", "array", "struct", "map"), "jsonb"),
    "double": "double precision", "boolean": "boolean", "varchar": "text", "blob": "bytea",
}  # fmt: skip
_FROM_TEXT: Final[dict[str, tuple[str, Callable[[str], Any]]]] = {
    **dict.fromkeys(("hugeint", "uhugeint", "bignum"), ("numeric", int)),
    **dict.fromkeys(
        ("timestamp", "timestamp_s", "timestamp_ms", "timestamp_ns"),
        (_LOCAL, partial(_moment, datetime)),
    ),
    _INSTANT: (_INSTANT, partial(_moment, datetime)),
    "date": ("date", partial(_moment, date)),
    "time": ("time without time zone", partial(_moment, time)),
    "float": ("double precision", float),  # as a double, its 0.1 is 0.10000000149011612
    "interval": ("interval", str),
    "uuid": ("uuid", str),
}
_NOT_BY_ARROW: Final = re.compile(r"\b(INTERVAL|JSON)\b")
"""Within a document, Arrow has a class of its own for an interval, and text for JSON."""


class Outgoing(NamedTuple):
    """A column of a view.

    declared: its type in PostgreSQL.
    parse: takes its values in that form.
    form: the SQL for them, unless they come as they are.
    """

    name: str
    declared: str
    parse: Callable[[Any], Any] | None = None
    form: str = "{}"

    @classmethod
    def of(cls, name: str, kind: Any) -> Outgoing:
        if str(kind) == "JSON":
            return cls(name, "jsonb", exact_document, "{}::VARCHAR")
        if kind.id == "list":
            item = cls.of(name, kind.children[0][1])
            if not item.declared.endswith(("jsonb", "[]")):  # other lists become documents
                if item.parse is None:
                    return cls(name, f"{item.declared}[]")
                return cls(name, f"{item.declared}[]", partial(_each, item.parse), "{}::VARCHAR[]")
        if kind.id not in _AS_THEY_ARE:
            return cls(name, *_FROM_TEXT.get(kind.id, ("text", str)), "{}::VARCHAR")
        if _NOT_BY_ARROW.search(str(kind)):
            return cls(name, "jsonb", exact_document, "to_json({})::VARCHAR")
        return cls(name, _AS_THEY_ARE[kind.id])

    def selected(self, column: str) -> str:
        return self.form.format(column)

    def values(self, array: Any) -> Sequence[Any]:
        values: list[Any] = array.to_pylist(maps_as_pydicts="strict")
        return values if self.parse is None else _each(self.parse, values)
