"""Finds out how a CSV file separates its fields, from its first two rows."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.cli.records.lines import Line

SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "pipes"}
"""The separators to try, the most likely first, and their names."""
SPACED_QUOTE: Final = re.compile(r' +"')

_SEPARATOR_LINE: Final = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
"""The line that Excel may write before a table, to name the separator."""
_BLANK: Final = "".join(SEPARATORS) + " \r\n"
_SAMPLE_LINES: Final = 100
"""The number of lines in which to look for the first two rows."""


class Dialect(NamedTuple):
    """The way in which fields are separated."""

    separator: str
    has_spaces: bool
    """Spaces follow the separators; they are not part of the fields."""

    def reader(self, lines: Iterable[str], *, strict: bool = True) -> Iterator[list[str]]:
        """Rows as lists of fields; a blank line is an empty list. Raises `csv.Error`."""
        return csv.reader(
            lines, delimiter=self.separator, skipinitialspace=self.has_spaces, strict=strict
        )


def dialect_of(
    lines: Iterator[Line], separator: str | None, preferred: str
) -> tuple[Dialect, Iterator[Line]]:
    """The dialect, and all lines from the header on.

    separator: None to find it out; `preferred` is tried first.

    Raises `BadInput`.
    """
    sample = _first_rows(lines)
    if sample and (declared := _SEPARATOR_LINE.fullmatch(sample[0][1])):
        separator = separator or declared[1]
        sample = sample[1:] + _first_rows(lines)
    texts = [text for _, text in sample if text.strip(_BLANK)]
    separator = separator or _separator(texts, [preferred, *SEPARATORS])
    rows = _parsed(texts, Dialect(separator, has_spaces=False))
    return Dialect(separator, _has_spaces(rows)), chain(sample, lines)


def _first_rows(lines: Iterator[Line]) -> list[Line]:
    """The lines of the first two rows. A row ends when the number of quotes is even."""
    sample: list[Line] = []
    rows = quotes = 0
    while rows < 2 and len(sample) < _SAMPLE_LINES and (line := next(lines, None)):
        sample.append(line)
        quotes += line[1].count('"')
        rows += quotes % 2 == 0 and bool(line[1].strip(_BLANK))
    return sample


def _separator(sample: Sequence[str], candidates: Sequence[str]) -> str:
    """The separator that splits header and first row into the same, largest number of columns."""
    scores: dict[str, tuple[bool, int]] = {}
    for separator in candidates:
        rows = _parsed(sample, Dialect(separator, has_spaces=True))
        if rows and all(len(row) > 1 for row in rows):
            columns = len(named(rows[0]))
            scores[separator] = (fits(rows[-1], columns), columns)
    return max(scores, key=lambda separator: scores[separator], default=candidates[0])


def _has_spaces(rows: Sequence[list[str]]) -> bool:
    """Whether a space stands before a quote, or before every name but the first."""
    if any(map(SPACED_QUOTE.match, chain.from_iterable(rows))):
        return True
    others = rows[0][1:] if rows else []
    return bool(others) and all(name.startswith(" ") for name in others)


def _parsed(sample: Sequence[str], dialect: Dialect) -> list[list[str]]:
    """The first two rows of a sample; an empty list if it cannot be read like this."""
    try:
        return list(islice(filter(None, dialect.reader(sample, strict=False)), 2))
    except csv.Error:
        return []


def named(header: list[str]) -> list[str]:
    """The header without the empty fields at its end."""
    return header[: next((n for n in range(len(header), 0, -1) if header[n - 1]), 0)]


def fits(fields: list[str], columns: int) -> bool:
    """Whether all fields beyond the columns are empty."""
    return len(fields) >= columns and not any(fields[columns:])
