"""Gives rows their types: the declared ones, and in CSV also those that the values show."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import partial
from itertools import islice, repeat
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cli.records.inference import MISSING, InferredColumn, Kind, with_point
from aegis_cluster.cli.records.row import BadInput
from aegis_cluster.cli.records.table import shortened
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from aegis_cluster.cli.records.column_types import DeclaredType
    from aegis_cluster.cli.records.row import Row

_CHUNK_ROWS: Final = 200


class TypedRows:
    """Converts rows of text. A file is surveyed first. In a pipe, a column gets its type from its
    first value, and a later value that needs text is refused.

    null_values: further texts that mean null.
    mark: the decimal mark, if the user has named it.
    infers: whether columns without a declared type may be something else than text.
    """

    def __init__(
        self,
        declared: Mapping[str, DeclaredType],
        null_values: Collection[str] = (),
        mark: str | None = None,
        *,
        infers: bool = True,
    ) -> None:
        self._declared = declared
        self._null_values = frozenset(null_values)
        self._mark = mark
        self._infers = infers
        self._inferred: list[InferredColumn] = []
        self._converters: dict[str, Callable[[str], Any]] = {}
        self._last_surveyed = 0

    def survey(self, rows: Iterator[Row], advance: Callable[[], None]) -> None:
        """Look at all rows before any is converted. An invalid one ends that, and is reported when
        it is read again. Raises `BadInput` for a column whose meaning is unclear."""
        while self._infers and (chunk := _valid_rows(rows)):
            self._observe(chunk)
            self._last_surveyed = chunk[-1].line
            advance()
        for column in self._inferred:
            if doubt := column.doubt():
                raise BadInput(doubt)

    def convert(self, row: Row) -> Row:
        """Return a row with its typed values. Raises `BadInput`."""
        if row.line > self._last_surveyed:
            self._observe_late(row)
        fields = {}
        for name, text in row.value.items():
            try:
                fields[name] = self._converters[name](text)
            except ValueError:
                raise row.bad(
                    f"{name!r} is {text!r:.60}, which does not fit {self._declared[name].name} (if"
                    " it means that there is no value, give it as --null-value)"
                ) from None
        return row._replace(value=fields)

    def _observe(self, rows: list[Row]) -> None:
        if not self._converters:
            self._begin(rows[0])
        for column in self._inferred:
            column.observe([row.value[column.name] for row in rows])

    def _observe_late(self, row: Row) -> None:
        before = [column.kind for column in self._inferred]
        self._observe([row])
        for column, kind in zip(self._inferred, before or repeat(Kind.UNKNOWN), strict=False):
            if doubt := column.doubt():
                raise row.bad(doubt)
            if column.kind is Kind.TEXT and kind not in (Kind.UNKNOWN, Kind.TEXT):
                option = shlex.quote(f"{column.name}=TEXT")
                raise row.bad(
                    f"{column.name!r} is {row.value[column.name]!r:.60}, unlike its earlier values."
                    f" Give it as --null-value if it means no value, or else --type {option}"
                )

    def _begin(self, first: Row) -> None:
        if unknown := [name for name in self._declared if name not in first.value]:
            known = shortened(map(repr, first.value))
            raise first.bad(f"has no column {unknown[0]!r} for --type; its columns: {known}")
        for name in first.value:
            if name in self._declared:
                self._converters[name] = partial(self._as_declared, self._declared[name])
            elif self._infers:
                column = InferredColumn(
                    name, self._null_values, self._mark, may_group=first.separator == ";"
                )
                self._inferred.append(column)
                self._converters[name] = column.value_of
            else:
                self._converters[name] = str

    def _as_declared(self, declared: DeclaredType, text: str) -> Any:
        if declared.parse is str:
            return None if text in self._null_values else str(text)
        text = text.strip()
        if text in MISSING or text in self._null_values:
            return None
        is_marked = self._mark is not None and declared.is_number
        return declared.parse(with_point(text, self._mark or ".") if is_marked else text)


def with_declared_types(declared: Mapping[str, DeclaredType], row: Row) -> Row:
    """Return an object of JSON with these types in its fields. Raises `BadInput`."""
    if not isinstance(row.value, dict):
        raise row.bad("is no object, so it has no fields for --type")
    fields = dict(row.value)
    for name, kind in declared.items():
        if name not in fields:
            raise row.bad(f"has no field {name!r} for --type; give it the value null")
        if (value := fields[name]) is not None:
            text = str(value) if isinstance(value, str | Decimal) else exact_json.text_of(value)
            try:
                fields[name] = kind.parse(text)
            except ValueError:
                raise row.bad(f"{name!r} is {text!r:.60}, which does not fit {kind.name}") from None
    return row._replace(value=fields)


def _valid_rows(rows: Iterator[Row]) -> list[Row]:
    chunk = []
    with suppress(BadInput):
        for row in islice(rows, _CHUNK_ROWS):
            chunk.append(row)  # noqa: PERF402 - the rows before an error are kept
    return chunk
