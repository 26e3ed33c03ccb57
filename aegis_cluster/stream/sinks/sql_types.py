"""Chooses the columns of a table sink, and converts the values for them.

The rule it protects: the sink changes only a type that it has guessed itself. A comment on the
column has that guess.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.targets.target import PLACEHOLDER
from aegis_cluster.cdc.values import JsonText
from aegis_cluster.databases.catalog import RELATIONS, CannotPreserve, Catalog
from aegis_cluster.databases.errors import ErrorCategory, classify, error_line, is_driver_error
from aegis_cluster.errors import SourceError
from aegis_cluster.stream.common import verbatim
from aegis_cluster.stream.sinks.table_sink import as_json
from aegis_cluster.stream.tables.column_types import TYPES_SENT_AS_TEXT, Field, widest_type
from aegis_cluster.wire.types import TypedText, text_of

if TYPE_CHECKING:
    from aegis_cluster.cdc.targets.postgres import PostgresTarget
    from aegis_cluster.stream.sinks.table_sink import TableSink

OWN: Final = "Columns are managed by an Aegis TableSink."
"""The comment of the tables that a sink has created in PostgreSQL. It alters no others."""
GUESSED: Final = "An Aegis TableSink has guessed the type "
DECLARED: Final = "An Aegis TableSink has declared the type."
_COMMENTS: Final = f"""
SELECT coalesce(attname, ''), description FROM pg_description
    LEFT JOIN pg_attribute ON (attrelid, attnum) = (objoid, objsubid)
    WHERE classoid = 'pg_class'::regclass AND objoid = to_regclass({PLACEHOLDER})
"""
_SIZED: Final = f"""
SELECT attname, format_type(atttypid, atttypmod) FROM pg_attribute
    WHERE attrelid = to_regclass({PLACEHOLDER}) AND attnum > 0 AND NOT attisdropped
"""
_TYPES: Final[dict[type, str]] = {
    bool: "boolean", int: "bigint", float: "double precision", Decimal: "numeric", str: "text",
    bytes: "bytea", UUID: "uuid", date: "date", timedelta: "interval", datetime: "timestamp",
    time: "time",
}  # fmt: skip
_SHORT_LOCK_TIMEOUT: Final = "SET LOCAL lock_timeout = 250"
"""Readers wait behind a waiting ALTER, so it gives up soon and tries again."""
_NUMBERS: Final = {"bigint", "double precision", "numeric"}
_INTEGERS: Final = ("smallint", "integer", "bigint")


def is_own(target: PostgresTarget, table: str) -> bool:
    """Whether a sink has created a table, and so adds its columns."""
    return dict(target.ask(_COMMENTS, target.named(table))).get("") == OWN


def marked_columns(target: PostgresTarget, table: str) -> list[str]:
    """Return the columns that a sink has added."""
    comments = target.ask(_COMMENTS, target.named(table))
    return [name for name, text in comments if name and text.startswith((GUESSED, DECLARED))]


def alter(target: PostgresTarget, table: str, how: str) -> None:
    name = target.named(table)
    target.execute(
        f"{_SHORT_LOCK_TIMEOUT}; ALTER TABLE {name} {how}; SET LOCAL lock_timeout = DEFAULT", ()
    )


class PostgresTable:
    """A table in PostgreSQL, and the rows that it has to store."""

    def __init__(self, target: PostgresTarget, sink: TableSink, rows: list[dict[str, Any]]) -> None:
        self._target = target
        self._sink = sink
        self._rows = rows
        self._name = target.named(sink.table)
        self._is_marked = True
        """Whether its columns have comments. Releases up to 0.4 have written none."""

    def fit(self, names: Sequence[str], key: Sequence[str], expected: Mapping[str, Field]) -> None:
        target = self._target
        table = self._sink.table
        kinds = {n: _kinds([row.get(n) for row in self._rows], expected.get(n)) for n in names}
        if not (types := target.types_of(table, is_fresh=True)):
            self._create(kinds, key)
        else:
            exact = {column for column, field in expected.items() if field.is_exact}
            if any(types.get(column) not in kinds[column] for column in exact & kinds.keys()):
                types = {**types, **{c: t for c, t in target.ask(_SIZED, self._name) if c in exact}}
            given = {c for c in kinds for row in self._rows if row.get(c) is not None}
            unfit = [c for c in kinds if c not in types or (c in given and kinds[c] - {types[c]})]
            comments = dict(target.ask(_COMMENTS, self._name)) if unfit else {}
            if comments.get("") != OWN:
                return
            self._is_marked = any("Aegis" in text for name, text in comments.items() if name)
            for column in unfit:
                # No type is wider than two exact ones but text, until `narrow`.
                wanted = {"text"} if column in exact and column in types else kinds[column]
                self._fit_column(column, types.get(column), wanted, comments.get(column))
        target.types_of(table, is_fresh=True)

    def narrow(self, column: str, kind: str) -> None:
        """Give a column of texts another type, unless it still has values of an earlier one."""
        target = self._target
        if dict(target.ask(_COMMENTS, self._name)).get(column) != GUESSED + "text":
            return
        name = quoted(column)
        # The row of an earlier key has to be found by its text, when it is deleted.
        is_key = any(column in key for key in target.unique_keys(self._sink.table))
        fits = f"{name}::{kind}::text = {name}" if is_key else f"{name}::{kind} IS NOT NULL"
        if self._is_true(f"SELECT bool_and({fits}) FROM {self._name} WHERE {name} IS NOT NULL"):
            self._change_type(column, "text", kind)
            self._mark(column, kind)
            target.types_of(self._sink.table, is_fresh=True)

    def _create(self, kinds: dict[str, set[str]], key: Sequence[str]) -> None:
        types = {column: self._type_for(column, some) for column, some in kinds.items()}
        columns = ", ".join(f"{quoted(column)} {kind}" for column, kind in types.items())
        # A primary key could not hold the group of NULL.
        self._run(f"CREATE TABLE {self._name} ({columns}, UNIQUE ({', '.join(map(quoted, key))}))")
        self._run(f"ALTER TABLE {self._name} REPLICA IDENTITY FULL")
        self._target.execute(f"COMMENT ON TABLE {self._name} IS {PLACEHOLDER}", [OWN])
        for column, kind in types.items():
            self._mark(column, kind)

    def _fit_column(
        self, column: str, old: str | None, kinds: set[str], comment: str | None
    ) -> None:
        name = quoted(column)
        if old is None:
            self._alter(f"ADD {name} {(new := self._type_for(column, kinds))}")
        elif comment == GUESSED + old or (not self._is_marked and old in _guessable()):
            # While a column has had only NULL, no value has confirmed its type.
            has_value = f"SELECT 1 FROM {self._name} WHERE {name} IS NOT NULL LIMIT 1"
            is_unset = not self._target.ask(has_value)
            if (new := self._type_for(column, kinds if is_unset else kinds | {old}, old)) == old:
                return
            self._change_type(column, old, new)
        else:
            return
        self._mark(column, new)

    def _type_for(self, column: str, kinds: set[str], old: str | None = None) -> str:
        """Return a type that holds the values of all these types without rounding."""
        if column in self._sink.columns:
            return self._sink.columns[column] if self._is_marked or old is None else old
        if len(kinds) == 1 or "jsonb" in kinds:
            return "jsonb" if "jsonb" in kinds else min(kinds)
        if kinds and kinds <= _NUMBERS:
            return "numeric"
        others = kinds - {"text"}
        is_possible = len(others) == 1 and min(others).startswith(("date", "time", "interval"))
        return min(others) if is_possible and self._holds_texts(column, min(others)) else "text"

    def _holds_texts(self, column: str, kind: str) -> bool:
        """Whether a type has values for all texts, such as `infinity`, which Python lacks."""
        texts = [text for row in self._rows if isinstance(text := row.get(column), str)]
        same = f"SELECT bool_and(t::{kind}::text = t) FROM unnest({PLACEHOLDER}::text[]) t"
        return self._is_true(same, texts)

    def _is_true(self, query: str, *values: Any) -> bool:
        """Return False if a cast in the query fails."""
        self._run("SAVEPOINT aegis_type")
        try:
            return bool(self._target.ask(query, *values)[0][0])
        except Exception as error:
            if classify(error) is not ErrorCategory.ROW:
                raise
            self._run("ROLLBACK TO aegis_type")
            return False

    def _change_type(self, column: str, old: str, new: str) -> None:
        """PostgreSQL alters no column that a view reads, so views are created again as they are."""
        catalog = Catalog(self._target._database.execute, "pg_catalog")  # noqa: SLF001
        name = quoted(column)
        ((table,),) = self._target.ask(f"SELECT to_regclass({PLACEHOLDER})::oid", self._name)
        views = catalog.views_on([(RELATIONS, table)], column)
        names = ", ".join(catalog.named(views))
        # Save the views' definitions. Restoring them raises `CannotPreserve` for one that cannot be
        # kept.
        parts = catalog.parts(views)
        try:
            self._run(_SHORT_LOCK_TIMEOUT)
            catalog.drop(views)
            self._alter(f"ALTER {name} TYPE {new} USING {name}::text::{new}")
            catalog.restore(parts)
        except Exception as error:
            is_refused = is_driver_error(error) and classify(error) is not ErrorCategory.OUTAGE
            if not (is_refused or isinstance(error, CannotPreserve)):
                raise
            raise SourceError(
                f"Column {column!r} of {self._name} is {old}, and has to become {new}:"
                f" {error_line(error)}. Alter it{f' (it is read by the {names})' if views else ''},"
                " and declare its type with TableSink(columns=…)."
            ) from None

    def _alter(self, how: str) -> None:
        alter(self._target, self._sink.table, how)

    def _mark(self, column: str, kind: str) -> None:
        if self._is_marked:
            comment = DECLARED if column in self._sink.columns else GUESSED + kind
            place = f"{self._name}.{quoted(column)}"
            self._target.execute(f"COMMENT ON COLUMN {place} IS {PLACEHOLDER}", [comment])

    def _run(self, sql: str) -> None:
        self._target.execute(sql, ())


def _guessable() -> set[str]:
    zones = (
        f"{base} {how} time zone" for base in ("time", "timestamp") for how in ("with", "without")
    )
    return {*_TYPES.values(), *zones}


def _kinds(values: list[Any], field: Field | None) -> set[str]:
    """Return the types of a column's values, or that of their captured column where they fit it."""
    if field is not None and field.is_exact:
        return {field.column.type}
    declared = "" if field is None else widest_type(field)
    present = [value for value in values if value is not None]
    if field is None or declared in ("", "jsonb[]"):
        return set(map(_type_of, present))
    kinds = {
        declared if _fits(value, declared, field.is_certain) else _type_of(value)
        for value in present
    }
    is_time = kinds == {"text"} and declared.startswith(("date", "time")) and field.is_certain
    return kinds | {declared} if is_time or not kinds else kinds


def _fits(value: Any, declared: str, is_certain: bool) -> bool:
    """Whether a value can have the declared type of its column.

    is_certain: no function has made the value.
    """
    if type(value) is int and declared in _NUMBERS - {"bigint"}:
        return declared == "numeric" or abs(value) < 2**53
    if declared.endswith("[]") or declared == "jsonb":
        return is_certain
    is_text = declared in ("uuid", *TYPES_SENT_AS_TEXT)
    return is_text and (type(value) is TypedText or (is_certain and type(value) is str))


def _type_of(value: Any) -> str:
    if verbatim.is_document(value):
        return "jsonb"
    if type(value) is TypedText:
        return "interval" if value.type == "interval" else "text"
    if type(value) is int and value.bit_length() > 63:
        return "numeric"
    kind = "" if value is None else _TYPES.get(type(value), "jsonb")
    if isinstance(value, datetime | time):
        return f"{kind} {'with' if value.tzinfo else 'without'} time zone"
    return kind


def converted(name: str, value: Any, kind: str, is_document: bool) -> Any:
    """Return a value as the database's driver takes it.

    kind: the column's type in PostgreSQL; empty in SQLite.
    is_document: the value was JSON in its source, so decimals are written as numbers.
    """
    if type(value) is TypedText:
        if verbatim.is_document(value):
            return JsonText(value)
        value = str(value)
    if kind in ("json[]", "jsonb[]"):
        value = _with_json_texts(value)
    if value is None or (kind.endswith("[]") and isinstance(value, list)):
        return value
    if type(value) is list:
        value = verbatim.parsed(value)
    if type(value) not in _TYPES or kind in ("json", "jsonb"):
        return JsonText(as_json(value, is_document=is_document))
    if kind in _INTEGERS and isinstance(value, float | Decimal):
        if value != (whole := int(value)):
            text = f"Column {name!r} is {kind}, and would round {value}; alter it."
            raise SourceError(text) from ValueError(value)  # the cause marks an error of one row
        return whole
    if kind and isinstance(value, float):
        return repr(value)  # a cast binds more tightly than a minus
    return text_of(value) if isinstance(value, timedelta) and not kind else value


def _with_json_texts(array: Any) -> Any:
    if type(array) is list:
        return [_with_json_texts(item) for item in array]
    return JsonText(array) if verbatim.is_document(array) else array
