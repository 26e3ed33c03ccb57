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
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.text.cells import unguarded
from aegis_cluster.cli.records.dialect import SEPARATORS, SPACED_QUOTE, dialect_of, fits, named
from aegis_cluster.cli.records.lines import TOO_LONG, from_line, numbered
from aegis_cluster.cli.records.row import BadInput, Row
from aegis_cluster.cli.records.source import LINE_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.cli.records.lines import Line
    from aegis_cluster.cli.records.source import Source

NAMES_SHOWN: Final = 10
EMPTY: Final = "row without any value was skipped"
REPEATED: Final = "repeated header was skipped"
_NAME_THEM: Final = "if the file has no header, give --columns"
_VALUE: Final = re.compile(r"[-+$€£]?\d[-+\d.,:/ TZ%]*|[^@ ]+@[^@ ]+\.\w+|https?://.*")
"""A number, time or address, which is rarely the name of a column."""
_ABOVE: Final = "give --skip-lines N for the lines above the header"
_FIELD_BYTES: Final = 100
"""Approximate overhead of a field in memory, in bytes."""


class Quoted(str):
    """A field in quotes, in a file that quotes only some. Digits in quotes are text there."""

    __slots__ = ()


class Layout(NamedTuple):
    """What the user says about a CSV file.

    separator: None to find it out.
    columns: the names, if there is no header.
    skipped: the number of lines above the header.
    has_header: the first row is the header, even if it looks like values.
    """

    separator: str | None = None
    columns: Sequence[str] = ()
    skipped: int = 0
    has_header: bool = False


class CsvInput:
    """A CSV input. Raises `BadInput`.

    preferred: the separator to try first.
    """

    def __init__(self, source: Source, layout: Layout, preferred: str) -> None:
        csv.field_size_limit(LINE_BYTES_MAX)
        self._source = source
        self._layout = layout
        lines = from_line(numbered(source), layout.skipped + 1)
        self._dialect, lines = dialect_of(lines, layout.separator, preferred)
        self._feed = _Feed(source, lines, f'{self._dialect.separator} "')
        self._reader = self._dialect.reader(self._feed)
        self._may_quote_all = True
        rows = (row for row in self._fields() if any(map(str.strip, row.value)))
        header = None if layout.columns else next(rows, None)
        self._header_line = 0 if header is None else header.line
        self._header = [] if header is None else header.value
        self._may_quote_all = header is None or self._feed.text.startswith('"')
        self.names = list(layout.columns) if header is None else _names(header)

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
        before = ""
        for line, fields, size, lines, *_ in self._fields():
            if not any(map(str.strip, fields)) and '"' not in self._feed.text:
                self._source.remark([EMPTY] if len(fields) > 1 else [], line)
                continue
            if len(fields) != columns and not fits(fields, columns):
                raise self._misfit(len(fields), line)
            if columns == 1:
                self._require_one_column(before, fields[0], line)
                before = fields[0]
            elif fields == self._header:
                self._source.remark([REPEATED], line)
                continue
            if is_first and any(map(eq, names, fields, strict=False)):
                self._doubt_the_header()
            is_first = False
            values = dict(zip(names, fields, strict=False))
            yield Row(line, values, size, lines, separator=self._dialect.separator)

    def _misfit(self, count: int, line: int) -> BadInput:
        columns = len(self.names)
        if not self._header_line:
            return BadInput(f"has {count} fields, --columns has {columns}", line)
        what = f"has {count} fields, the header has {columns}"
        if count > columns:
            what += f"; if line {self._header_line} is a title, {_ABOVE}"
        if count > columns == 1:
            what += ", and for one column with decimal commas --separator semicolon"
        return BadInput(what, line)

    def _require_one_column(self, before: str, field: str, line: int) -> None:
        """Under a title, a table with another separator would pass for one column."""
        for separator in () if self._layout.separator or '"' in self._feed.text[:1] else SEPARATORS:
            if field.count(separator) == before.count(separator) > 0:
                raise BadInput(
                    f"has {SEPARATORS[separator]} that the header lacks; if line"
                    f" {self._header_line} is a title, {_ABOVE}, and for one column --separator"
                    " comma",
                    line,
                )

    def _doubt_the_header(self) -> None:
        if not self._layout.has_header:
            raise BadInput(
                f"looks like a row of values; {_NAME_THEM}, and if it is the header, --header. If"
                f" it is a title, {_ABOVE}",
                self._header_line,
            )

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
            if '"' in feed.text:
                fields = self._with_quotes(fields, feed.text)
            if "'" in feed.text:
                fields = [unguarded(field) if field[:1] == "'" else field for field in fields]
            size = feed.size + _FIELD_BYTES * len(fields)
            yield Row(feed.first, fields, size, feed.last - feed.first + 1)

    def _with_quotes(self, fields: list[str], text: str) -> list[str]:
        """Mark the fields that are in quotes, which the csv module does not tell."""
        marked = []
        is_bare = False
        at = 0
        for field in fields:
            while self._dialect.has_spaces and text.startswith(" ", at):
                at += 1
            is_quoted = text.startswith('"', at)
            is_by_choice = is_quoted and self._dialect.separator not in field
            marked.append(Quoted(field) if is_by_choice else field)
            is_bare |= bool(field) and not is_quoted
            at += len(field) + 1 + is_quoted * (2 + field.count('"'))
        return marked if is_bare or not self._may_quote_all else fields


class _Feed:
    """Feeds the csv module line by line, and keeps the place of the current row."""

    def __init__(self, source: Source, lines: Iterator[Line], suspect: str) -> None:
        self._source = source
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
        self._parts: list[str] = []
        self.is_suspect = False
        """The row may have a space between a separator and a quote."""

    @property
    def text(self) -> str:
        """The row as it is written."""
        return "".join(self._parts)

    def skip_to(self, first: int) -> None:
        self._lines = from_line(self._lines, first, before=self.last)

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        self.last, text = next(self._lines)
        self._source.require_text(text, self.last)
        self._parts.append(text)
        self.first = self.first or self.last
        self.size += len(text)
        if self._suspect in text:
            self.is_suspect = True
        if self.size > LINE_BYTES_MAX:
            raise BadInput(TOO_LONG, self.first)
        return text


def _names(header: Row) -> list[str]:
    names = named([*map(str, header.value)])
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
    if '\\"' in text:
        return 'is not CSV: \\" stands for a quote within quotes; write "" there'
    return f"is not CSV: {error_text}"
