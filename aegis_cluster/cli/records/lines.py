"""Reads a stream as numbered lines."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.cli.records.row import BadInput, Row
from aegis_cluster.cli.records.source import LINE_BYTES_MAX, readable

if TYPE_CHECKING:
    from aegis_cluster.cli.records.source import Stream

Line = tuple[int, bytes]
"""A line's number, from 1 on, and its bytes with the line end."""

TOO_LONG: Final = f"is longer than {LINE_BYTES_MAX} bytes, the largest message"


def numbered(stream: Stream) -> Iterator[Line]:
    """All lines. Raises `BadInput` at one that cannot be read."""
    number = 0
    while True:
        number += 1
        with readable(number):
            raw = stream.readline(LINE_BYTES_MAX + 1)
        if not raw:
            return
        if len(raw) > LINE_BYTES_MAX:
            raise BadInput(TOO_LONG, number)
        yield number, raw


def from_line(lines: Iterator[Line], first: int, *, before: int = 0) -> Iterator[Line]:
    """Skip the lines before `first`, even if they are invalid.

    before: the number of lines that were read already.

    Raises `BadInput` if the input ends before `first`.
    """
    number = before
    for number, raw in lines:
        if number >= first:
            yield number, raw
            yield from lines
            return
    if number < first - 1:
        raise BadInput(f"there is no line {first}; the input ends with line {number}")


def text_of(line: Line) -> str:
    """Decode a line. Raises `BadInput`."""
    number, raw = line
    try:
        return raw.decode()
    except UnicodeDecodeError as error:
        what = f"is not UTF-8: byte {error.start + 1} is wrong; try --encoding cp1252 for Excel"
        raise BadInput(what, number) from error


def text_rows(lines: Iterator[Line]) -> Iterator[Row]:
    """One row for each line: its text without the line end."""
    for line in lines:
        text = text_of(line)
        yield Row(line[0], text.removesuffix("\n").removesuffix("\r"), len(text))
