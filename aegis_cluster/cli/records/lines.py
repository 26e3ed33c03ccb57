"""Reads an input as numbered lines of text."""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.cli.records.row import BadInput, Row
from aegis_cluster.cli.records.source import BYTE_ORDER_MARK, ERRORS, LINE_BYTES_MAX, READ_ERRORS

if TYPE_CHECKING:
    from aegis_cluster.cli.records.source import Source

Line = tuple[int, str]
"""A line's number, from 1 on, and its text with the line end. See `Source.require_text`."""

TOO_LONG: Final = f"is longer than {LINE_BYTES_MAX} bytes, the largest message"


def numbered(source: Source, newline: str = "") -> Iterator[Line]:
    """Yield all lines. Raises `BadInput` at one that cannot be read.

    newline: as for `open`. By default, a carriage return ends a line too.
    """
    text = io.TextIOWrapper(source.stream, source.encoding, ERRORS, newline)
    number = 1
    try:
        line = text.readline(LINE_BYTES_MAX + 1).removeprefix(BYTE_ORDER_MARK)
        while line:
            if len(line) > LINE_BYTES_MAX:
                raise BadInput(TOO_LONG, number)
            yield number, line
            number += 1
            line = text.readline(LINE_BYTES_MAX + 1)
    except READ_ERRORS as error:
        raise source.unreadable(error, number) from error


def from_line(lines: Iterator[Line], first: int, *, before: int = 0) -> Iterator[Line]:
    """Skip the lines before `first`, even if they are invalid.

    before: the number of lines that were read already.

    Raises `BadInput` if the input ends before `first`.
    """
    number = before
    for number, text in lines:
        if number >= first:
            yield number, text
            yield from lines
            return
    if number < first - 1:
        raise BadInput(f"there is no line {first}; the input ends with line {number}")


def text_rows(source: Source, lines: Iterator[Line]) -> Iterator[Row]:
    """Yield one row for each line: its text without the line end."""
    for number, text in lines:
        source.require_text(text, number)
        yield Row(number, text.removesuffix("\n").removesuffix("\r"), len(text))
