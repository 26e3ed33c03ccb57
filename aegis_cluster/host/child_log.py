"""The log of a node's child process: lines on standard error, which the parent reads from a pipe.

The rule it protects: a parent that is paused does not stop its children. Lines that don't fit the
pipe are dropped and counted.
"""

from __future__ import annotations

import logging
import os
import stat
from contextlib import suppress
from typing import Final

_STDERR: Final = 2
LINE_BREAK: Final = "\x1e"
"""Stands for a new line within a record."""


class PipeHandler(logging.Handler):
    """Writes to a descriptor, and never waits if that is a pipe."""

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
            os.set_blocking(descriptor, False)
        self._descriptor = descriptor
        self._rest = b""
        """The part of the last line that the pipe has not taken."""
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        self.flush()
        if self._rest:
            self._dropped += 1
            return
        try:
            line = self.format(record)
        except Exception:  # noqa: BLE001 - as in every handler, a wrong call must not end a program
            self.handleError(record)
            return
        if self._dropped:
            line = f"WARNING {self._dropped} lines were dropped, because nobody read them.\n{line}"
        self._rest = f"{line}\n".encode(errors="backslashreplace")
        self._dropped = 0
        self.flush()

    def flush(self) -> None:
        with suppress(OSError):
            while self._rest:
                self._rest = self._rest[os.write(self._descriptor, self._rest) :]


class _OneLine(logging.Formatter):
    """Keeps a record with a traceback together on its way to the parent."""

    def format(self, record: logging.LogRecord) -> str:
        return super().format(record).replace("\n", LINE_BREAK)


def log_to_parent() -> None:
    """Send the log of this process to standard error."""
    handler = PipeHandler(_STDERR)
    handler.setFormatter(_OneLine("%(levelname)s %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
