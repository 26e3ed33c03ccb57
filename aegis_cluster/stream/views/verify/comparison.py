"""Finds the rows in which two results differ, by their values and not by how these are written."""

from __future__ import annotations

import json
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import closing, suppress
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import duckdb
import pyarrow as pa

from aegis_cluster.cdc.values import parse_exact_json
from aegis_cluster.query.trees import SETTINGS
from aegis_cluster.stream.views.dialects.answers import kinds_of, text_for, values_of

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.session import SourceAnswer

TextRow = tuple[str | None, ...]
_NUMBERS: Final = (
    "DECIMAL",
    "FLOAT",
    "DOUBLE",
    "TINYINT",
    "SMALLINT",
    "INTEGER",
    "BIGINT",
    "HUGEINT",
)
_TOLERANCES: Final = {"DOUBLE": 1e-9, "FLOAT": 1e-5}
"""A sum of floats depends on the order of its rows."""


class RowDifference(NamedTuple):
    """The rows that a result lacks, and those that it has too many."""

    missing: Sequence[TextRow] = ()
    extra: Sequence[TextRow] = ()

    def __bool__(self) -> bool:
        return bool(self.missing or self.extra)

    def shared_with(self, other: RowDifference) -> RowDifference:
        """Return the rows that differ in the same way in both."""
        missing = Counter(self.missing) & Counter(other.missing)
        extra = Counter(self.extra) & Counter(other.extra)
        return RowDifference([*missing.elements()], [*extra.elements()])


class RowComparison:
    """Compares rows in the types of one view.

    kinds: DuckDB's type of each of its columns.
    """

    def __init__(self, kinds: Sequence[str]) -> None:
        self._kinds = kinds
        self.unordered: Collection[int] = ()
        """The columns in which the order of a list makes no difference."""
        self._tolerances = [_TOLERANCES.get(kind, 0.0) for kind in kinds]

    def rows_of(self, answer: SourceAnswer) -> list[TextRow]:
        """Return the rows of a database, which has to have as many columns."""
        kinds = kinds_of(answer)
        for number, kind in enumerate(kinds):
            self._tolerances[number] = max(self._tolerances[number], _TOLERANCES.get(kind, 0.0))
        texts = (
            map(text_for, values_of(answer.columns, row), kinds, strict=False)
            for row in answer.rows
        )
        return self.normalized(map(tuple, texts))

    def normalized(self, rows: Iterable[Sequence[str | None]]) -> list[TextRow]:
        """Return rows in which equal values have the same text."""
        if not (columns := [*zip(*rows, strict=True)]):
            return []
        return [*zip(*map(_normalized, columns, self._kinds, strict=True), strict=True)]

    def difference(self, wanted: Iterable[TextRow], found: Iterable[TextRow]) -> RowDifference:
        difference = self._difference(wanted, found)
        if not self.unordered:
            return difference
        sides = [[*map(self._without_order, rows)] for rows in difference]
        left = self._difference(*sides)
        return RowDifference(*map(_originals, difference, sides, left, strict=False))

    def _without_order(self, row: TextRow) -> TextRow:
        return tuple(
            text and _without_order(text) if number in self.unordered else text
            for number, text in enumerate(row)
        )

    def _difference(self, wanted: Iterable[TextRow], found: Iterable[TextRow]) -> RowDifference:
        counts = Counter(wanted)
        counts.subtract(found)
        missing = sorted((+counts).elements(), key=self._order)
        candidates: defaultdict[TextRow, list[TextRow]] = defaultdict(list)
        for row in sorted((-counts).elements(), key=self._order, reverse=True):
            candidates[self._exact_part(row)].append(row)
        unmatched = [
            row for row in missing if not self._take(row, candidates[self._exact_part(row)])
        ]
        extra = sorted((row for rows in candidates.values() for row in rows), key=self._order)
        return RowDifference(unmatched, extra)

    def _exact_part(self, row: TextRow) -> TextRow:
        pairs = zip(row, self._tolerances, strict=True)
        return tuple("" if tolerance and _is_number(text) else text for text, tolerance in pairs)

    def _order(self, row: TextRow) -> list[tuple[float, str]]:
        return [
            (float(text or 0), "") if _is_number(text) else (math.inf, str(text)) for text in row
        ]

    def _take(self, row: TextRow, candidates: list[TextRow]) -> bool:
        """Remove a row whose floats are close to this one's. The nearest ones are at the end."""
        for number in reversed(range(max(0, len(candidates) - 100), len(candidates))):
            if all(map(_is_close, row, candidates[number], self._tolerances, strict=False)):
                del candidates[number]
                return True
        return False


def _originals(
    rows: Sequence[TextRow], forms: Sequence[TextRow], wanted: Sequence[TextRow]
) -> list[TextRow]:
    """Return one row for each wanted form."""
    by_form: defaultdict[TextRow, list[TextRow]] = defaultdict(list)
    for row, form in zip(rows, forms, strict=True):
        by_form[form].append(row)
    return [by_form[form].pop() for form in wanted]


def _without_order(text: str) -> str:
    """Return a text that stays the same if the items of its lists are reordered. Outside of JSON
    nothing shows where an item ends, so only the characters count."""

    def sorted_form(value: Any) -> str:
        if isinstance(value, list):
            return f"[{','.join(sorted(map(sorted_form, value)))}]"
        if isinstance(value, tuple):
            members = (f"{json.dumps(name)}:{sorted_form(item)}" for name, item in value)
            return f"{{{','.join(sorted(members))}}}"
        return json.dumps("".join(sorted(value))) if isinstance(value, str) else str(value)

    if text.startswith(("[", "{")):
        with suppress(ValueError, RecursionError):
            return sorted_form(json.loads(text, object_pairs_hook=tuple, parse_float=Decimal))
    return "".join(sorted(text))


def _is_number(text: str | None) -> bool:
    try:
        return math.isfinite(float(text or ""))
    except ValueError:
        return False


def _is_close(first: str | None, second: str | None, tolerance: float) -> bool:
    if first == second:
        return True
    return math.isclose(float(first or 0), float(second or 0), rel_tol=tolerance, abs_tol=tolerance)


def _normalized(texts: Sequence[str | None], kind: str) -> Sequence[str | None]:
    if kind == "VARCHAR":
        return texts
    if kind == "JSON":
        return [text and _document(text) for text in texts]
    if kind.removeprefix("U").startswith(_NUMBERS) and not kind.endswith("]"):
        return [text and _number(text) for text in texts]
    with closing(duckdb.connect(config={**SETTINGS, "threads": 1})) as connection:
        connection.execute("SET TimeZone = 'UTC'; SET enable_external_access = false")
        column = connection.from_arrow(pa.table({"x": pa.array(texts, pa.string())}))
        cast = f"coalesce(TRY_CAST(x AS {connection.sqltype(kind)})::VARCHAR, x)"
        return [text for (text,) in column.select(cast).fetchall()]


def _number(text: str) -> str:
    with suppress(ArithmeticError):
        text = f"{Decimal(text):f}"
        text = text.rstrip("0").removesuffix(".") if "." in text else text
    return "0" if text == "-0" else text


def _document(text: str) -> str:
    def plain(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: plain(item) for name, item in value.items()}
        if isinstance(value, list):
            return [*map(plain, value)]
        is_whole = isinstance(value, float | Decimal) and value == int(value)
        return int(value) if is_whole else value

    with suppress(ValueError, ArithmeticError):
        return json.dumps(
            plain(parse_exact_json(text)), sort_keys=True, default=str, ensure_ascii=False
        )
    return text
