"""Reads CSV: rows of fields under a header, with any separator.

The separator is the one that splits the header and the first row into the same, largest number of
columns, unless a first line such as `sep=;` names it, as Excel writes it. Some quirks of exporting
programs are accepted: a first column without a name (the index of pandas and R), separators at the
ends of lines, rows of only separators, spaces around names, and spaces between separator and quote.
Everything else that does not fit the header is refused.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from operator import eq
from typing import TYPE_CHECKING, Final

from aegis_cluster.cli.records.dialect import SEPARATORS, SPACED_QUOTE, dialect_of, fits, named
from aegis_cluster.cli.records.lines import TOO_LONG, from_line, numbered, text_of
from aegis_cluster.cli.records.row import BadInput, Row
from aegis_cluster.cli.records.source import LINE_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.cli.records.lines import Line
    from aegis_cluster.cli.records.source import Source

NAMES_SHOWN: Final = 10
EMPTY: Final = "row without any value was skipped"
_NAME_THEM: Final = "if the file has no header, give --columns"
NO_HEADER: Final = f"header that looks like a row of values ({_NAME_THEM})"
_VALUE: Final = re.compile(r"[-+$€£]?\d[-+\d.,:/ TZ%]*|[^@ ]+@[^@ ]+\.\w+|https?://.*")
"""A number, time or address, which is rarely the name of a column."""
_ABOVE: Final = "cut off what stands above the header"
_FIELD_BYTES: Final = 100
"""Approximate overhead of a field in memory, in bytes."""


class CsvInput:
    """A CSV input.

    separator: None to find it out; `preferred` is tried first.
    names: of the columns, if there is no header.

    Raises `BadInput`.
    """

    def __init__(
        self, source: Source, separator: str | None, preferred: str, names: Sequence[str] = ()
    ) -> None:
        csv.field_size_limit(LINE_BYTES_MAX)
        self._source = source
        lines = numbered(source.with_line_ends())
        self._dialect, lines = dialect_of(lines, separator, preferred)
        self._feed = _Feed(lines, f'{self._dialect.separator} "')
        self._reader = self._dialect.reader(self._feed)
        header = None if names else next(self._fields(), None)
        self._header_line = 0 if header is None else header.line
        self.names = list(names) if header is None else _names(header)

    @property
    def described(self) -> str:
        """The format in words."""
        separator = self._dialect.separator
        count = len(self.names)
        name = SEPARATORS.get(separator, repr(separator))
        using = "" if separator == "," else f" with {name}"
        return f"CSV{using}, {count} column{'' if count == 1 else 's'}"

    def rows(self, first: int) -> Iterator[Row]:
        """Rows from that line on, each a dict of strings."""
        self._feed.skip_to(first)
        names = self.names
        columns = len(self.names)
        is_first = bool(self._header_line)
        if is_first and any(map(_VALUE.fullmatch, names)):
            self._doubt_the_header()
        for line, fields, size, lines, _ in self._fields():
            if len(fields) > 1 and not any(map(str.strip, fields)) and '"' not in self._feed.text:
                self._source.remark([EMPTY], line)
                continue
            if len(fields) != columns and not fits(fields, columns):
                if len(fields) == 1 and fields[0].isspace():
                    continue  # a blank line
                names_in = "the header" if self._header_line else "--columns"
                what = f"has {len(fields)} fields, {names_in} has {columns}"
                if columns == 1 and self._header_line:
                    what += f"; if line {self._header_line} is a title, {_ABOVE}"
                raise BadInput(what, line)
            if is_first and any(map(eq, names, fields)):
                self._doubt_the_header()
            is_first = False
            yield Row(line, dict(zip(names, fields, strict=False)), size, lines)

    def _doubt_the_header(self) -> None:
        if NO_HEADER not in self._source.remarks:
            self._source.remark([NO_HEADER], self._header_line)

    def _fields(self) -> Iterator[Row]:
        """Rows as lists of fields, without blank lines."""
        feed = self._feed
        while True:
            feed.begin()
            try:
                fields = next(self._reader, None)
            except csv.Error as error:
                raise BadInput(_what_is_wrong(error, feed.text), feed.first) from error
            if fields is None:
                return
            if not fields:
                continue
            if feed.is_suspect and any(map(SPACED_QUOTE.match, fields)):
                raise BadInput("has a space between separator and quote", feed.first)
            size = feed.size + _FIELD_BYTES * len(fields)
            yield Row(feed.first, fields, size, feed.last - feed.first + 1)


class _Feed:
    """Feeds the csv module line by line, and keeps the place of the current row."""

    def __init__(self, lines: Iterator[Line], suspect: str) -> None:
        self._lines = lines
        self._suspect = suspect
        self.last = 0
        self.begin()

    def begin(self) -> None:
        """Start another row."""
        self.first = 0
        """The first line of the row; 0 before it is read."""
        self.size = 0
        """The number of characters in the row."""
        self.text = ""
        """The last line of the row."""
        self.is_suspect = False
        """The row may have a space between a separator and a quote."""

    def skip_to(self, first: int) -> None:
        self._lines = from_line(self._lines, first, before=self.last)

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        line = next(self._lines)
        text = self.text = text_of(line)
        self.last = line[0]
        self.first = self.first or self.last
        self.size += len(text)
        if self._suspect in text:
            self.is_suspect = True
        if self.size > LINE_BYTES_MAX:
            raise BadInput(TOO_LONG, self.first)
        return text


def _names(header: Row) -> list[str]:
    names = named(header.value)
    stripped = named([name.strip() for name in names])
    if len(set(stripped)) == len(stripped) and all(stripped[1:]):
        names = stripped
    is_comment = len(names) == 1 and names[0].startswith(("# ", "```"))
    if is_comment or len(header.value) > 2 * len(names) > 0:
        raise BadInput(f"looks like a title or a comment; {_ABOVE}", header.line)
    if len(names) > 1 and not names[0]:  # the index of pandas or R
        names[0] = "column_1"
    if "" in names or not names:
        column = names.index("") + 1 if names else 1
        raise BadInput(f"the header has no name for column {column}; {_NAME_THEM}", header.line)
    twice = sorted(name for name, count in Counter(names).items() if count > 1)
    if twice:
        what = f"the header names {shortened(map(repr, twice))} twice; {_NAME_THEM}"
        raise BadInput(what, header.line)
    return names


def shortened(names: Iterable[str]) -> str:
    """A list of names, short enough for a sentence."""
    first = list(islice(names, NAMES_SHOWN + 1))
    return ", ".join(first[:NAMES_SHOWN]) + (" and more" if len(first) > NAMES_SHOWN else "")


def _what_is_wrong(error: csv.Error, text: str) -> str:
    error_text = str(error)
    if "unexpected end" in error_text or "field limit" in error_text:
        return "is not CSV: a quote is opened and never closed"
    if "new-line character" in error_text:
        return "is not CSV: a carriage return stands in the middle of a line"
    if '\\"' in text:
        return 'is not CSV: \\" stands for a quote within quotes; write "" there'
    return f"is not CSV: {error_text}"
