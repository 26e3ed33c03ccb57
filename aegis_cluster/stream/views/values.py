"""Converts between the values of feeds and those of DuckDB, by their declared types."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from datetime import date, datetime, time
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.cdc.values import parse_exact_json
from aegis_cluster.schemas.catalog import MYSQL, POSTGRES, SQLITE
from aegis_cluster.stream.tables.column_types import Field, widest_type
from aegis_cluster.wire.types import UNCHANGED_PLACEHOLDER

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
"""DuckDB's types for some types of each source database. These take precedence over `_DUCKDB`."""
_DIGITS: Final = re.compile(r"\((\d+)(?:, ?(\d+))?\)")
_DIGITS_MAX: Final = 38
_WHOLE: Final = ("SMALLINT", "INTEGER", "BIGINT", "UBIGINT")
JSON_STRING: Final = r'"(?:[^"\\]|\\.)*"'
"""A regular expression."""


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


# ---- into DuckDB


class InputColumn(NamedTuple):
    """A column of a captured table.

    kind: DuckDB's type.
    is_padded: its texts end in spaces that do not count.
    is_rounded: it has decimals that no DECIMAL is sure to hold.
    is_verbatim: its JSON keeps its spaces, and a document that is just `null` is no NULL.
    """

    name: str
    kind: str
    is_padded: bool = False
    is_rounded: bool = False
    is_verbatim: bool = False

    @classmethod
    def of(cls, connector: str, column: Column) -> InputColumn:
        general = widest_type(Field(column, connector)).removesuffix("[]")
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

    def verbatim(self) -> InputColumn:
        """Return the column with its documents as their source has spelled them."""
        return self._replace(is_verbatim=self.kind == "JSON")

    def value(self, text: str) -> str:
        """Return the SQL for its value, which is NULL if that does not fit.

        text: the SQL for the value's text in a feed.
        """
        if self.kind.endswith("[]"):
            return f"list_transform({_items(text)}, lambda item: {self._item.value('item')})"
        if self.kind == "BLOB":
            return f"TRY(from_base64({text}))"
        if self.kind == "JSON" and not self.is_verbatim:
            text = rf"nullif(regexp_replace({text}, '({JSON_STRING})|\s+', '\1', 'g'), 'null')"
        elif self.kind == "INTERVAL":
            text = f"replace({text}, '+', '')"
        elif self.kind.startswith(("DATE", "TIMESTAMP")):
            # DuckDB would take an era at the end for a time zone, and ignore it.
            moved = rf"regexp_replace({text}, '^([^ ]+)(.*) BC$', '\1 (BC)\2')"
            text = f"CASE WHEN suffix({text}, ' BC') THEN {moved} ELSE {text} END"
        elif self.is_padded:
            text = f"rtrim({text}, ' ')"
        return f"TRY_CAST({text} AS {self.kind})"

    def misfit(self, text: str, value: str, tags: str) -> str:
        """Return the SQL for a text that does not fit, and otherwise NULL.

        value, tags: the SQL for its `value`, and for the JSON with the row's tags.
        """
        name = msgspec.json.encode(self.name).decode()
        is_bytes, is_broken, is_absent = (
            f"contains({tags}, {literal(f'{name}:{tag}')})"
            for tag in ('"bytes"', '"text"', '"unchanged"')
        )
        problems = [f"NOT {self._fits(text, value)}"]
        if self.kind == "BLOB":
            problems.append(f"{is_bytes} IS NOT TRUE")
        elif self.kind == "VARCHAR":  # no other type would take such a text
            problems += [is_bytes, is_broken, is_absent]
        return f"CASE WHEN {' OR '.join(problems)} THEN {text}[:80] END"

    def _fits(self, text: str, value: str) -> str:
        if self.kind.endswith("[]"):
            fits = InputColumn._fits(self._item, "item", self._item.value("item"))
            each = f"list_transform({_items(text)}, lambda item: item IS NULL OR {fits})"
            is_flat = f"coalesce(TRY(json_type({text}, '$[0]')) <> 'ARRAY', true)"
            return f"(prefix({text}, '[') AND {is_flat} AND coalesce(list_bool_and({each}), true))"
        if self.kind in _WHOLE:  # a cast would round a fraction
            return f"({value}::VARCHAR IS NOT DISTINCT FROM {text})"
        return f"json_valid({text})" if self.kind == "JSON" else f"({value} IS NOT NULL)"

    @property
    def _item(self) -> InputColumn:
        return self._replace(kind=self.kind.removesuffix("[]"))

    def complaint(self, text: str) -> str:
        """Say what is wrong with the text of a `misfit`."""
        if text == UNCHANGED_PLACEHOLDER:
            return f"Column {self.name} lacks a long value, which `aegis cdc snapshot` would bring"
        return f"Column {self.name} is {self.kind}, and has the value {text!r}"

    def differs(self, new: str, old: str) -> str:
        """Return the SQL for whether a view may distinguish two values."""
        # One month equals 30 days, and -0.0 equals 0.0.
        is_exact = not re.search("INTERVAL|DOUBLE|FLOAT", self.kind)
        differs = f"{new} IS DISTINCT FROM {old}"
        return differs if is_exact else f"{differs} OR {new}::VARCHAR <> {old}::VARCHAR"


def _items(text: str) -> str:
    return f"TRY(json_extract_string({text}, '$[*]'))"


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


class OutputColumn(NamedTuple):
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
    def of(cls, name: str, kind: Any) -> OutputColumn:
        if str(kind) == "JSON":
            return cls(name, "jsonb", parse_exact_json, "{}::VARCHAR")
        if kind.id == "list":
            item = cls.of(name, kind.children[0][1])
            if not item.declared.endswith(("jsonb", "[]")):  # other lists become documents
                if item.parse is None:
                    return cls(name, f"{item.declared}[]")
                return cls(name, f"{item.declared}[]", partial(_each, item.parse), "{}::VARCHAR[]")
        if kind.id not in _AS_THEY_ARE:
            return cls(name, *_FROM_TEXT.get(kind.id, ("text", str)), "{}::VARCHAR")
        if _NOT_BY_ARROW.search(str(kind)):
            return cls(name, "jsonb", parse_exact_json, "to_json({})::VARCHAR")
        return cls(name, _AS_THEY_ARE[kind.id])

    def selected(self, column: str) -> str:
        return self.form.format(column)

    def values(self, array: Any) -> Sequence[Any]:
        values: list[Any] = array.to_pylist(maps_as_pydicts="strict")
        return values if self.parse is None else _each(self.parse, values)
