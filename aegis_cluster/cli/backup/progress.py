"""The progress of the commands for backups."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from aegis_cluster.cli.output import tables
from aegis_cluster.cli.output.bars import ProgressBars
from aegis_cluster.cli.output.terminal import note

LINE_EVERY_S: Final = 5.0


@contextmanager
def progress(doing: str) -> Iterator[Callable[[int, int], None]]:
    """Yield a function that shows bytes of a total: as a bar, or else in a line now and then."""
    due_s = time.monotonic() + LINE_EVERY_S

    def show(done: int, total: int) -> None:
        nonlocal due_s
        bars.show(doing, done, total)
        if time.monotonic() >= due_s and not sys.stderr.isatty():
            due_s = time.monotonic() + LINE_EVERY_S
            note(f"{doing}: {tables.size(done)} of {tables.size(total)}")

    with ProgressBars("bytes") as bars:
        yield show
