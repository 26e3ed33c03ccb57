"""Progress bars on standard error, if that is a terminal."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Any, Self

from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.cli.output.terminal import note, overwrite, terminal_width

if TYPE_CHECKING:
    from rich.progress import Progress


class ProgressBars:
    """One bar for each name.

    unit: what is counted; "bytes" are shown with their rate.
    """

    def __init__(self, unit: str) -> None:
        self._progress: Progress | None = None
        self._tasks: dict[str, Any] = {}
        if not sys.stderr.isatty():
            return
        from rich.console import Console
        from rich.progress import (
            BarColumn,
            DownloadColumn,
            Progress,
            TextColumn,
            TimeRemainingColumn,
            TransferSpeedColumn,
        )

        in_bytes = (DownloadColumn(), TransferSpeedColumn())
        amount = in_bytes if unit == "bytes" else (TextColumn(f"{{task.completed:,.0f}} {unit}"),)
        self._progress = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            *amount,
            TimeRemainingColumn(),
            console=Console(stderr=True),
            transient=True,
        )

    def __enter__(self) -> Self:
        if self._progress is not None:
            self._progress.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._progress is not None:
            self._progress.stop()

    def show(self, name: str, done: float, total: float | None) -> None:
        """Set the bar of this name."""
        if self._progress is not None:
            if name not in self._tasks:
                self._tasks[name] = self._progress.add_task(escape_controls(name))
            self._progress.update(self._tasks[name], completed=done, total=total)

    def clear(self) -> None:
        """Remove all bars."""
        while self._progress is not None and self._tasks:
            self._progress.remove_task(self._tasks.popitem()[1])


class ProgressLine:
    """A progress line for work that prints between its steps, and often ends quickly.

    After a second it is one line on a terminal; elsewhere, a line every ten seconds.
    """

    def __init__(self, doing: str, unit: str) -> None:
        self._doing = escape_controls(doing)
        self._unit = unit
        self._is_terminal = sys.stderr.isatty()
        self._due = time.monotonic() + (1 if self._is_terminal else 10)
        self._width = 0
        self.done = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.hide()

    def show(self, done: int, total: int) -> None:
        self.done = done
        if time.monotonic() < self._due:
            return
        self._due = time.monotonic() + (0.2 if self._is_terminal else 10)
        line = f"{self._doing}: {done / max(total, 1):.0%}, {done:,} of {total:,} {self._unit}"
        if not self._is_terminal:
            note(line)
            return
        self.hide()
        line = line[1 - (terminal_width(err=True) or 0) :]
        self._width = len(line)
        overwrite(line)

    def hide(self) -> None:
        """Clear the bars for a line of output."""
        if self._width:
            overwrite(" " * self._width)
            self._width = 0
