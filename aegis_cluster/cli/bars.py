"""Progress bars on standard error, if that is a terminal."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Self

from aegis_cluster.basics.printable import visible

if TYPE_CHECKING:
    from rich.progress import Progress


class Bars:
    """One bar for each name. unit: what is counted; "bytes" are shown with their rate."""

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
                self._tasks[name] = self._progress.add_task(visible(name))
            self._progress.update(self._tasks[name], completed=done, total=total)

    def clear(self) -> None:
        """Remove all bars."""
        while self._progress is not None and self._tasks:
            self._progress.remove_task(self._tasks.popitem()[1])
