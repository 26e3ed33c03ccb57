"""Tables for people; scripts use `--json`.

The rule it protects: no name or number is cut. A table that is too wide for the terminal first
breaks its cells between words, then gives long names of the first column lines of their own, and at
last becomes a list.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Final

from aegis_cluster.basics.quantities import rough_size
from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.cli.output.terminal import (
    note,
    say,
    terminal_width,
    width_of,
    wrapped,
    write_row,
)

_GAP: Final = 2


class AlertCell(str):
    """A cell that needs attention."""

    __slots__ = ()


def show(columns: Sequence[str], rows: Iterable[Sequence[object]], *, empty: str = "") -> None:
    """Print a table.

    empty: a sentence that stands for a table without rows.
    """
    table = [list(columns), *(list(map(_text, row)) for row in rows)]
    if len(table) == 1:
        if empty:
            note(empty)
        return
    widths = _widths(table, terminal_width())
    if widths is None:
        _show_as_list(table)
        return
    for row in table:
        _show_row(row, widths)


def _text(cell: object) -> str:
    """A cell as it is shown. Something unknown, or a tuple without items, is a dash."""
    if isinstance(cell, tuple):
        cell = ", ".join(map(str, cell)) or None
    text = escape_controls("-" if cell is None else str(cell))
    return AlertCell(text) if isinstance(cell, AlertCell) else text


def _widths(table: list[list[str]], available: int | None) -> list[int] | None:
    """The width of each column, or None if they cannot stand side by side."""
    columns = list(zip_longest(*table, fillvalue=""))
    widths = [max(map(width_of, column)) for column in columns]
    if available is None:
        return widths
    least = [max(map(width_of, " ".join(column).split(" "))) for column in columns]
    available -= _GAP * (len(columns) - 1)
    if sum(least) > available:
        # The first column gives way, so the others need not.
        for others in (widths[1:], least[1:]):
            if available - sum(others) >= width_of(table[0][0]):
                return [available - sum(others), *others]
        return None
    while sum(widths) > available:
        widths[max(range(len(widths)), key=lambda at: widths[at] - least[at])] -= 1
    return widths


def _show_row(row: list[str], widths: list[int]) -> None:
    colours = ["red" if isinstance(cell, AlertCell) else None for cell in row]
    cells = [wrapped(cell, width) for cell, width in zip(row, widths, strict=False)]
    if max(map(width_of, cells[0])) > widths[0]:
        say(row[0], colour=colours[0])
        cells[0] = []
    for parts in zip_longest(*cells, fillvalue=""):
        gaps = [width + _GAP - width_of(part) for part, width in zip(parts, widths, strict=False)]
        padded = [part + " " * gap for part, gap in zip(parts, gaps, strict=True)]
        write_row(list(zip(padded, colours, strict=True)))


def _show_as_list(table: list[list[str]]) -> None:
    for row in table[1:]:
        for at, (name, cell) in enumerate(zip(table[0], row, strict=False)):
            colour = "red" if isinstance(cell, AlertCell) else None
            say(f"{'  ' if at else ''}{name}: {cell}", colour=colour)


def number(value: int | None) -> str:
    """An offset or an index, as options take it, or a dash if it is unknown."""
    return "-" if value is None else str(value)


def format_count(value: int | None) -> str:
    """A count with commas, or a dash if it is unknown."""
    return "-" if value is None else f"{value:,}"


def size(value: int | None) -> str:
    return "-" if value is None else rough_size(value)


def offsets(start: int | None, end: int | None) -> str:
    """The first and the last offset of a log.

    end: the one after the last.
    """
    if start is None or end is None:
        return "-"
    return "none" if start >= end else f"{start} to {end - 1}"
