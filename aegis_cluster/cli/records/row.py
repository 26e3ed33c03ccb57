"""One record of an input, and the error for invalid input."""

from __future__ import annotations

from typing import Any, NamedTuple


class BadInput(Exception):
    """The input is invalid.

    line: where, from 1 on; None for the file as a whole.
    unit: what `line` counts.
    """

    def __init__(self, what: str, line: int | None = None, *, unit: str = "line") -> None:
        super().__init__(what if line is None else f"{unit} {line}: {what}")
        self.line = line


class Row(NamedTuple):
    """One record of the input."""

    line: int
    """The line on which it starts, from 1 on; in a JSON document, the number of the value."""
    value: Any
    """A dict of strings (CSV), a JSON value, or a string (plain lines)."""
    size: int = 0
    """The row's approximate size in memory, in bytes."""
    lines: int = 1
    """The number of lines that it spans."""
    unit: str = "line"
    """The unit of `line`."""
    separator: str = ""
    """That of a CSV file's fields."""

    @property
    def next_line(self) -> int:
        """The first line on which the next row can start."""
        return self.line + self.lines

    def bad(self, what: str) -> BadInput:
        """An error that names this row."""
        return BadInput(what, self.line, unit=self.unit)
