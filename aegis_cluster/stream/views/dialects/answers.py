"""Turns the source's answer into the rows of a view, and into their texts for its topic."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from decimal import Decimal
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.limits import STREAM_PAGE_ROWS
from aegis_cluster.schemas import times
from aegis_cluster.stream.common import verbatim
from aegis_cluster.stream.views.query_plan import Page, ResultRow
from aegis_cluster.wire.view_topics import header_of

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.session import ResultColumn, SourceAnswer

_BY_VALUES: Final = {
    frozenset({int}): "BIGINT", frozenset({float}): "DOUBLE", frozenset({int, float}): "DOUBLE",
    frozenset({bytes}): "BLOB",
}  # fmt: skip


def kinds_of(answer: SourceAnswer) -> list[str]:
    """Return a type of DuckDB for each column, which holds all its values."""
    kinds = []
    for number, column in enumerate(answer.columns):
        values = (row[number] for row in answer.rows if row[number] is not None)
        kind = column.kind or _BY_VALUES.get(frozenset(map(type, values)), "VARCHAR")
        if column.kind == "BIGINT" and any(
            len(text) > 18 and int(text) >= 2**63 for text in values
        ):
            kind = "UBIGINT"
        elif (is_misfit := _misfit_test(column.kind)) and any(map(is_misfit, values)):
            kind = "VARCHAR"
        kinds.append(kind)
    return kinds


def _misfit_test(kind: str) -> Callable[[str], object] | None:
    """Return what finds the texts that DuckDB's type has no value for: an array of several
    dimensions, a decimal that is no number, or a date with a zero in it."""
    if kind.endswith("[]"):
        return re.compile(r"{{|\[").match
    if kind.startswith(("DATE", "TIMESTAMP", "DECIMAL")):
        return re.compile(r"NaN|\d{4}(-\d\d)?-00").match
    return None


def text_for(value: Any, kind: str) -> str | None:
    """Return a text that DuckDB casts to a value."""
    if value is None:
        return None
    if isinstance(value, list):
        items = (text_for(item, kind.removesuffix("[]")) for item in value)
        escaped = (text and text.replace("\\", "\\\\").replace('"', '\\"') for text in items)
        return "[" + ", ".join("NULL" if text is None else f'"{text}"' for text in escaped) + "]"
    if isinstance(value, bytes):
        return "".join(f"\\x{byte:02X}" for byte in value)
    if isinstance(value, Decimal):
        return f"{value:f}"
    text = str(value).encode(errors="replace").decode()
    if kind == "INTERVAL":
        with suppress(ValueError):
            months, days, nanos = times.span_of(text)
            return f"{months} months {days} days {nanos // 1000} microseconds"
    if kind.startswith(("DATE", "TIMESTAMP")) and text.endswith(" BC"):
        day, space, clock = text.removesuffix(" BC").partition(" ")
        return f"{day} (BC){space}{clock}"
    return text.lower() if isinstance(value, bool) else text


def values_of(columns: Sequence[ResultColumn], row: Sequence[Any]) -> list[Any]:
    pairs = zip(columns, row, strict=True)
    return [None if raw is None else column.read(raw) for column, raw in pairs]


class AnswerRows:
    """The rows of one answer.

    key: the columns of the view's key.
    """

    def __init__(self, answer: SourceAnswer, key: Sequence[str]) -> None:
        self._key = key
        self._columns = answer.columns
        self._names = [column.name for column in answer.columns]
        self._kinds = kinds_of(answer)
        self.header = header_of([*zip(self._names, self._kinds, strict=True)])
        self.counts = Counter(answer.rows)

    def pages(self) -> Iterator[Page]:
        return _pages(self._result(row, 1) for row in self.counts.elements())

    def changes_since(self, earlier: AnswerRows) -> list[Page]:
        """Return a delta, in which the rows of each key are together, the removed ones first."""
        results = [self._result(row, -1) for row in (earlier.counts - self.counts).elements()]
        results += (self._result(row, 1) for row in (self.counts - earlier.counts).elements())
        if not self._key:
            return [*_pages(iter(results))]
        by_key: dict[object, list[ResultRow]] = {}
        for result in results:
            values = (result.row[name] for name in self._key)
            by_key.setdefault(tuple(map(_hashable, values)), []).append(result)
        return [*_pages(result for same in by_key.values() for result in same)]

    def _result(self, row: Sequence[Any], weight: int) -> ResultRow:
        values = values_of(self._columns, row)
        texts = msgspec.json.encode([*map(text_for, values, self._kinds, strict=False)])
        named = dict(zip(self._names, values, strict=True))
        return ResultRow(weight, verbatim.with_parsed_key(named, self._key), texts)


def _hashable(value: Any) -> object:
    return repr(value) if isinstance(value, list | dict) or value != value else value


def _pages(results: Iterable[ResultRow]) -> Iterator[Page]:
    while page := [*islice(results, STREAM_PAGE_ROWS)]:
        yield page
