"""Tracks the runs (SSTables) of one log: which exist, are durable, or may be deleted.

The idea: a run is needed while a snapshot that a restart may find refers to it, or while a table,
a transfer or a compaction uses it. Each of these holds the run's `RunRef`, so weak references show
which files are garbage.

The rule it protects: runs and their names are durable before the snapshot that refers to them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from aegis_cluster.errors import CorruptLog
from aegis_cluster.storage.files.disk import make_dir_durable
from aegis_cluster.storage.files.runs import RunWriter, open_run, parse_run_name, run_path

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk, File
    from aegis_cluster.storage.files.runs import SortedRun
    from aegis_cluster.storage.types import RunRef

DAMAGED_SUFFIX: Final = ".damaged"


class RunFiles:
    """The runs of one log. A log without runs never touches the disk for them.

    Methods raise `OSError`.
    """

    def __init__(self, disk: Disk, directory: str) -> None:
        self.directory = directory
        self.is_closed = False
        self._disk = disk
        self._in_use: WeakValueDictionary[int, object] = WeakValueDictionary()
        self._kept: dict[int, RunRef] = {}
        """The runs of the snapshots that a restart may find."""
        self._may_delete = False
        """False while the log's snapshot is unknown, because of damage."""
        self._numbers: set[int] | None = None
        """The files in the directory; None until it was listed."""
        self._last_number = 0
        self._unsynced: dict[int, File] = {}

    @property
    def kept(self) -> list[RunRef]:
        return list(self._kept.values())

    def create(self) -> RunWriter:
        """Begin a new run."""
        numbers = self._listed()
        self._last_number += 1
        number = self._last_number
        numbers.add(number)
        path = run_path(self.directory, number)
        writer = RunWriter(self._disk.open(path, create=True), path, number)
        self._in_use[number] = writer
        return writer

    def finish(self, writer: RunWriter) -> SortedRun:
        run = writer.finish()
        self._in_use[writer.number] = run.ref
        self._unsynced[writer.number] = writer.file
        return run

    def open(self, number: int) -> SortedRun:
        """Open a run of the stored snapshot. Raises `CorruptLog`."""
        if number not in self._kept:
            raise CorruptLog(f"{self.directory}: the snapshot has no run {number}")
        self._listed()
        return self.reopen(self._kept[number])

    def reopen(self, ref: RunRef) -> SortedRun:
        """Open a run, and check its index. Any thread may call it."""
        return open_run(self._disk, self.directory, ref)

    def set_aside(self, path: str) -> None:
        """Rename a damaged run, so that the next start does not use its snapshot."""
        if not self.is_closed:
            with suppress(FileNotFoundError):
                self._disk.rename(path, path + DAMAGED_SUFFIX)

    def sync(self, runs: Sequence[RunRef]) -> None:
        """Make runs and their names durable. Blocks; any thread may call it."""
        files = [file for ref in runs if (file := self._unsynced.get(ref.number)) is not None]
        for file in files:
            file.fdatasync()
        if files:
            self._disk.sync_dir(self.directory)
        for ref in runs:
            self._unsynced.pop(ref.number, None)

    def keep_also(self, runs: Sequence[RunRef]) -> None:
        """Note the runs of a snapshot whose name is not durable yet."""
        for ref in runs:
            self._kept[ref.number] = ref
            self._in_use[ref.number] = ref

    def keep_only(self, runs: Sequence[RunRef]) -> None:
        """Note the runs of the durable snapshot."""
        self._kept = {}
        self._may_delete = True
        self.keep_also(runs)

    def delete_unused(self) -> None:
        if self._numbers is None or self.is_closed or not self._may_delete:
            return
        for number in sorted(self._numbers):
            if number not in self._in_use:
                self._numbers.remove(number)
                self._unsynced.pop(number, None)
                with suppress(FileNotFoundError):
                    self._disk.remove(run_path(self.directory, number))

    def _listed(self) -> set[int]:
        if self._numbers is None:
            if not self._disk.exists(self.directory):  # it may be lost in a damaged log
                make_dir_durable(self._disk, self.directory)
            names = self._disk.list_dir(self.directory)
            self._numbers = {n for name in names if (n := parse_run_name(name)) is not None}
            self._last_number = max([0, *self._numbers, *self._kept])
        return self._numbers
