"""Tables for people; scripts use `--json`.

No name or number is cut. A table that is too wide for the terminal breaks its cells between words,
then gives long names lines of their own, and at last becomes a list. In a pipe, a row is one line.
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
    write_row,
)

_GAP: Final = 2
_MOVED: Final = "\x01"
"""Marks a cell whose text is shown elsewhere. It has no width, and no cell's text has it."""

Line = list[tuple[str, str | None]]
"""Pieces of text, each with its colour."""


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
    width = terminal_width()
    if width is None:
        lines = _padded(table)
    else:
        lines = _laid_out(table, width) or _with_names_above(table, width)
    if not lines:
        _show_as_list(table)
        return
    for line in lines:
        write_row(line)


def _text(cell: object) -> str:
    """A cell as it is shown. Something unknown, or a tuple without items, is a dash."""
    if isinstance(cell, tuple):
        cell = ", ".join(map(str, cell)) or None
    text = escape_controls("-" if cell is None else str(cell))
    return AlertCell(text) if isinstance(cell, AlertCell) else text


def _padded(table: list[list[str]]) -> list[Line]:
    """Rich would take seconds for the long tables that programs read, and they need no layout."""
    widths = [max(map(width_of, column)) for column in zip_longest(*table, fillvalue="")]
    return [
        [(cell + " " * (width + _GAP - width_of(cell)), None) for cell, width in cells]
        for cells in (zip(row, widths, strict=False) for row in table)
    ]


def _laid_out(table: list[list[str]], width: int) -> list[Line]:
    """The lines for a terminal, or none if the columns cannot stand side by side."""
    from rich.console import Console
    from rich.segment import Segment
    from rich.table import Table
    from rich.text import Text

    grid = Table.grid(padding=(0, _GAP))
    for column in zip_longest(*table, fillvalue=""):
        longest_word = max(map(width_of, " ".join(column).split(" ")))
        grid.add_column(min_width=longest_word, no_wrap=longest_word == max(map(width_of, column)))
    for row in table:
        grid.add_row(*(Text(cell, "red" if isinstance(cell, AlertCell) else "") for cell in row))
    lines = list(Segment.split_lines(Console(width=width).render(grid)))
    if max(map(Segment.get_line_length, lines)) > width:
        return []
    return [[(part.text, "red" if part.style else None) for part in line] for line in lines]


def _with_names_above(table: list[list[str]], width: int) -> list[Line]:
    """As `_laid_out`, but a long name in the first column stands above the rest of its row."""
    names = [row[0] for row in table if width_of(row[0]) > width // 5]
    rows = [[_MOVED, *row[1:]] if width_of(row[0]) > width // 5 else row for row in table]
    lines: list[Line] = []
    for line in _laid_out(rows, width):
        if line[0][0].startswith(_MOVED):
            name = names.pop(0)
            lines.append([(name, "red" if isinstance(name, AlertCell) else None)])
        lines.append([(text.removeprefix(_MOVED), colour) for text, colour in line])
    return lines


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
