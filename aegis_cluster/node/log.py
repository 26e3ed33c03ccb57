"""A node's log: messages of its supervisor, and the output of its other processes.

The idea: lines are put into a bounded queue without waiting, and a thread writes them to
`node.log`. If the disk is full or slow, lines are dropped and counted, but heartbeats are not
delayed.

The rule it protects: the log has a maximum size in memory and on disk (the current file and the
previous one).
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, BinaryIO, Final

from aegis_cluster import limits
from aegis_cluster.basics.text.json_log import json_line, stamp
from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.host import owners

if TYPE_CHECKING:
    from pathlib import Path

LOG_NAME: Final = "node.log"
OLD_LOG_NAME: Final = "node.log.1"
_LEVELS: Final = ("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL")
_STDERR: Final = 2
_CLOSE_SECONDS: Final = 2.0
_LINES_SEARCHED: Final = 1_000
_LINE_BYTES_SHOWN: Final = 400
"""The assumed average length of a line when the last lines are read."""


class _LineWriter:
    """Passes lines to a function in its own thread.

    gap: makes the line about dropped lines.
    """

    def __init__(self, write: Callable[[bytes], object], gap: Callable[[str], bytes]) -> None:
        self._write = write
        self._gap = gap
        self._lines: queue.Queue[bytes | None] = queue.Queue(limits.NODE_LOG_QUEUE_LINES)
        self._dropped = 0
        """The number of lines dropped since the last one written. Several threads change it without
        a lock, so it may be slightly too low.
        """
        self._thread = threading.Thread(target=self._run, daemon=True, name="node-log")
        self._thread.start()

    def put(self, line: bytes) -> None:
        """Add one line. This never waits."""
        try:
            self._lines.put_nowait(line)
        except queue.Full:
            self._dropped += 1

    def close(self) -> None:
        """Write all queued lines and stop. Gives up soon if the function does not return."""
        with contextlib.suppress(queue.Full):
            self._lines.put(None, timeout=_CLOSE_SECONDS)
        self._thread.join(_CLOSE_SECONDS)

    def _run(self) -> None:
        while (line := self._lines.get()) is not None:
            if self._dropped:
                line = self._gap(f"(before this line, {self._dropped} were dropped)") + line
            try:
                self._write(line)
                self._dropped = 0
            except OSError:
                self._dropped += 1  # the count is written with the next line that succeeds


class NodeLog:
    """Appends lines to `node.log`.

    also: a second place for them, unless it is a file without a name, which nobody can read and
        which would only grow.
    takes_stderr: the file also becomes the standard error of this process, which libraries use when
        they abort; see `kept_stderr`.
    json_of: the node's name, if the lines are to be JSON.
    """

    def __init__(
        self,
        directory: Path,
        *,
        also: BinaryIO | None = None,
        takes_stderr: bool = False,
        file_bytes_max: int = limits.NODE_LOG_BYTES_MAX,
        json_of: str | None = None,
    ) -> None:
        self._json_of = json_of
        self.path = directory / LOG_NAME
        self._old_path = directory / OLD_LOG_NAME
        self._file_bytes_max = file_bytes_max
        self._takes_stderr = takes_stderr
        self._file: BinaryIO | None = None
        self._writers = [_LineWriter(self._append, self._gap)]
        # `aegis cluster up` gives a node a file without a name as standard error.
        if also is not None and os.fstat(also.fileno()).st_nlink:
            # With a thread of its own, since a write to a pipe that nobody reads never ends.
            self._writers.append(_LineWriter(partial(_copy, also), self._gap))

    def write(self, source: str, text: str, level: str = "INFO") -> None:
        """Add one event. This never waits.

        level: for JSON, unless the text begins with one.
        """
        event = self._event(source, text.rstrip(), level)
        for writer in self._writers:
            writer.put(event)

    def relay(self, source: str, record: str, level: str = "WARNING") -> None:
        """Add what a process has printed, which may have a traceback of several lines."""
        for text in [record] if self._json_of else record.rstrip().split("\n"):
            self.write(source, text, level)

    def _event(self, source: str, text: str, level: str) -> bytes:
        if self._json_of is None:
            return f"{_as_text(stamp(time.time()), source, text)}\n".encode(errors="replace")
        first, _, rest = text.partition(" ")
        if first in _LEVELS:
            level = first
            text = rest
        return (
            f"{json_line(time.time(), level, text, node=self._json_of, source=source)}\n".encode()
        )

    def _gap(self, text: str) -> bytes:
        if self._json_of is None:
            return f"{text}\n".encode()
        return self._event("supervisor", text, "WARNING")

    def close(self) -> None:
        """Write all queued lines and stop. Gives up soon if the disk does not respond."""
        for writer in self._writers:
            writer.close()
        self._takes_stderr = False
        self._close_file()

    def _append(self, line: bytes) -> None:
        try:
            self._file = self._file_for(self._file, line)
            self._file.write(line)
        except OSError:
            self._close_file()
            raise

    def _close_file(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            with contextlib.suppress(OSError):
                file.close()

    def _file_for(self, file: BinaryIO | None, line: bytes) -> BinaryIO:
        if file is None:
            file = self._open()
        if file.tell() + len(line) <= self._file_bytes_max:
            return file
        file.close()
        self.path.replace(self._old_path)
        return self._open()

    def _open(self) -> BinaryIO:
        # Unbuffered, so that a written line is in the file even if this process is killed.
        file = self.path.open("ab", buffering=0)
        owners.give(self.path)
        if self._takes_stderr:
            os.dup2(file.fileno(), _STDERR)
        return file


def _as_text(at: str, source: str, text: str) -> str:
    return f"{at} {source}: {escape_controls(text)}"


def _readable(line: str) -> list[str]:
    """The lines of an event as text, in whichever format it was written."""
    try:
        event = json.loads(line)
        return [
            _as_text(event["time"], event["source"], line) for line in event["message"].split("\n")
        ]
    except ValueError, LookupError, TypeError:
        return [line]


@contextlib.contextmanager
def kept_stderr() -> Iterator[BinaryIO]:
    """Yield the standard error of this process, and make it that again in the end. If a signal such
    as SIGSEGV or SIGABRT ends the process, it prints where its threads were."""
    if not faulthandler.is_enabled():
        faulthandler.enable(_STDERR)
    # Unbuffered, because closing a buffer would wait for a write that never ends.
    with open(os.dup(_STDERR), "wb", buffering=0) as kept:
        try:
            yield kept
        finally:
            os.dup2(kept.fileno(), _STDERR)


def _copy(to: BinaryIO, line: bytes) -> None:
    to.write(line)
    to.flush()


def size_of_log(directory: Path) -> int:
    """Return the size of a node's log in bytes; 0 if there is none."""
    try:
        return (directory / LOG_NAME).stat().st_size
    except OSError:
        return 0


def last_lines(directory: Path, count: int, *, since: int = 0) -> list[str]:
    """Return the last lines of a node's log as text; empty if there is none.

    since: earlier bytes are skipped, unless the log was rotated since then.
    """
    try:
        with (directory / LOG_NAME).open("rb") as file:
            end = file.seek(0, 2)
            first = since if since <= end else 0
            file.seek(max(first, end - count * _LINE_BYTES_SHOWN))
            events = file.read().decode(errors="replace").splitlines()
            return [line for event in events for line in _readable(event)][-count:]
    except OSError:
        return []


def stuck_line(directory: Path, shard: int) -> str | None:
    """Return the supervisor's last line about a shard, if that reports it as stuck."""
    about = f" supervisor: shard {shard} "
    lines = [line for line in last_lines(directory, _LINES_SEARCHED) if about in line]
    return lines[-1] if lines and f"{about}is stuck" in lines[-1] else None
