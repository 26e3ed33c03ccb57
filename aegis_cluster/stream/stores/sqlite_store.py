"""Stores the state of tasks in files, as sorted mappings that can roll back to the last commit.

Everything between two commits is one transaction of SQLite, so a crash, or `rollback`, leaves the
state of the last commit. Writes wait in memory until a scan or until there are many, because
writing many rows together costs a fraction of writing single ones. For the same reason, a file may
stay some commits behind.

The file is only a copy of the changelog. So nothing is synced, and a file from before the machine's
last start is deleted, because a power loss may have damaged it."""

from __future__ import annotations

import logging
import os
import sqlite3
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import StorageFailed
from aegis_cluster.host import owners, system
from aegis_cluster.limits import STREAM_STORE_BYTES_CACHED, STREAM_STORE_ROWS_WAITING
from aegis_cluster.stream.errors import StateDamaged

if TYPE_CHECKING:
    from pathlib import Path

_FOLDERS_MAX: Final = 1_000
"""The most workers of one application in one state_dir."""
_THIS_RUN: Final = uuid.uuid4().hex
"""Stands for the start of a machine that has no id for it. No earlier file is trusted there."""
_REST_MS: Final = 1_000
_SWEEP_MS: Final = 10_000
_WRITE: Final = "INSERT OR REPLACE INTO state VALUES (?, ?)"
_TOGETHER: Final = 2_000
"""The most rows of one statement. SQLite's limit for values may allow fewer (before 3.32: 999
values)."""
_ROW_BYTES: Final = 160
"""The memory that a row takes besides its value."""
_READ: Final = "SELECT value FROM state WHERE name = ?"
_READ_MANY: Final = "SELECT name, value FROM state WHERE name IN (?{})"
_READ_TOGETHER: Final = 512
_SCAN: Final = "SELECT name, value FROM state WHERE name >= ? AND name < ? ORDER BY name LIMIT ?"
_DELETE: Final = "DELETE FROM state WHERE name = ?"

log = logging.getLogger(__name__)


class StateFolder:
    """A directory that one worker locks for itself. A worker takes the first free one, so after a
    restart it finds its own state."""

    def __init__(self, parent: Path) -> None:
        """Lock a directory under `parent`. Raises `StorageFailed` if all are in use."""
        for number in range(_FOLDERS_MAX):
            self.path = parent / f"worker-{number}"
            owners.make_folders(self.path)
            self._file = os.fdopen(os.open(self.path / "lock", os.O_RDWR | os.O_CREAT, 0o600))
            owners.give(self.path / "lock")
            with suppress(OSError):
                if system.try_lock(self._file.fileno()):
                    break
            self._file.close()
        else:
            raise StorageFailed(f"{_FOLDERS_MAX} workers use {parent}; choose another state_dir.")
        self.identity = self._identity()

    def _identity(self) -> str:
        """Return a name for the worker's transactions, which stays the same after a restart."""
        file = self.path / "identity"
        with suppress(OSError):
            identity = file.read_text(encoding="ascii").strip()
            if identity:
                return identity
        name = f"/{uuid.uuid4().hex}"  # see `security.acl.sets.WORKER_IDS`
        file.write_text(name, encoding="ascii")
        owners.give(file)
        return name

    def files(self) -> Iterator[Path]:
        """Yield its databases, and those in the folders of workers that have ended. No worker can
        take such a folder while its files are yielded."""
        for folder in sorted(self.path.parent.glob("worker-*")):
            found = [*folder.glob("*.sqlite"), *folder.glob("views/*.duckdb")]
            if folder == self.path:
                yield from found
            elif found:
                with suppress(OSError), (folder / "lock").open("r+") as lock:
                    if system.try_lock(lock.fileno()):
                        yield from found

    def close(self) -> None:
        """Unlock the directory. It may be called again."""
        self._file.close()


class SqliteStore:
    """The file of one task, used by one task at a time.

    identity: names the changelog that the file copies; a file with another identity is replaced.
    checkpoint: the file contains all of the changelog before this offset.
    deletions_seen_ms: a time at which the file had seen all deletions in the changelog.
    fingerprint: of the record before the checkpoint; 0 in a file that a release up to 0.3 has
        written last.
    behind_bytes: how much memory committed rows may take before they are written.
    """

    def __init__(self, path: Path, identity: str, behind_bytes: int = 0) -> None:
        self._path = path
        self._waiting: dict[bytes, bytes | None] = {}
        self._waiting_max = STREAM_STORE_ROWS_WAITING * (2 if behind_bytes else 1)
        """The limit holds all rows of a commit, if these may stay in memory."""
        self._committed: dict[bytes, bytes | None] = {}
        """The rows of the commits that the file lacks. No transaction is open meanwhile."""
        self._committed_bytes = 0
        self._behind_bytes = behind_bytes
        self._in_transaction = False
        self._resting = -1, 0
        """The checkpoint that `sweep` has last seen, and since when."""
        self._swept = -1, 0
        """The checkpoint at which the WAL was last empty, and when."""
        self.checkpoint = self.deletions_seen_ms = self.fingerprint = 0
        try:
            owners.make_folders(path.parent)
            self._open(f"{identity} {system.boot_id() or _THIS_RUN}")
        except (OSError, sqlite3.Error) as error:
            raise StorageFailed(
                f"The state at {path} cannot be opened: {error}. You may delete it: it is a copy."
            ) from error

    def _open(self, identity: str) -> None:
        opened = self._opened()
        if opened.get("identity") != identity:
            # Another changelog of the same cluster is what a reset leaves.
            if opened.get("identity", identity).split()[:1] != identity.split()[:1]:
                self.warn("It belongs to another cluster.")
            self._database.close()
            self.destroy()
            opened = self._opened()
            self._make(identity)
        self.checkpoint = int(opened.get("checkpoint", 0))
        self.deletions_seen_ms = int(opened.get("known", 0))
        if int(opened.get("fingerprinted", 0)) == self.checkpoint:
            self.fingerprint = int(opened.get("fingerprint", 0))

    def warn(self, reason: str) -> None:
        log.warning("The state at %s is restored from its changelog. %s", self._path, reason)

    def _opened(self) -> dict[str, str]:
        """Open the file, and return its table `about`, which is empty if the file is new, damaged
        or foreign."""
        # One thread at a time uses the connection: that of the event loop, or a helper thread
        # during a restore.
        self._database = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
        owners.give(self._path)
        try:
            for pragma in (
                "journal_mode = WAL",
                "synchronous = OFF",
                "locking_mode = EXCLUSIVE",
                "secure_delete = ON",
                f"cache_size = -{STREAM_STORE_BYTES_CACHED // 1024}",
            ):
                self._database.execute(f"PRAGMA {pragma}")
            return dict(self._database.execute("SELECT name, value FROM about"))
        except sqlite3.DatabaseError:
            return {}

    def _make(self, identity: str) -> None:
        self._database.execute("BEGIN")
        self._database.execute("CREATE TABLE about (name TEXT PRIMARY KEY, value TEXT NOT NULL)")
        self._database.execute(
            "CREATE TABLE state (name BLOB PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID"
        )
        self._database.execute("INSERT INTO about VALUES ('identity', ?)", (identity,))
        self._database.execute("COMMIT")

    # ---- a store

    def get(self, key: bytes) -> bytes | None:
        """Return the value for a key, or None."""
        if key in self._waiting:
            return self._waiting[key]
        if key in self._committed:
            return self._committed[key]
        try:
            row = self._database.execute(_READ, (key,)).fetchone()
        except sqlite3.Error as error:
            raise self._failed(error) from error
        return None if row is None else row[0]

    def get_many(self, keys: Collection[bytes]) -> dict[bytes, bytes]:
        """Return the values of those keys that have one."""
        found: dict[bytes, bytes] = {}
        unknown = []
        for key in keys:
            rows = self._waiting if key in self._waiting else self._committed
            if key not in rows:
                unknown.append(key)
            elif (value := rows[key]) is not None:
                found[key] = value
        try:
            for start in range(0, len(unknown), _READ_TOGETHER):
                some = unknown[start : start + _READ_TOGETHER]
                size = 1 << (len(some) - 1).bit_length()  # so that few statements are prepared
                some += some[-1:] * (size - len(some))
                found.update(self._database.execute(_READ_MANY.format(",?" * (size - 1)), some))
        except sqlite3.Error as error:
            raise self._failed(error) from error
        return found

    def put(self, key: bytes, value: bytes) -> None:
        """Add or replace a value."""
        self._waiting[key] = value
        if len(self._waiting) >= self._waiting_max:
            self._write()

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        """Add or replace many values."""
        self._waiting.update(values)
        if len(self._waiting) >= self._waiting_max:
            self._write()

    def delete(self, key: bytes) -> None:
        """Delete a value, if it exists."""
        self._waiting[key] = None
        if len(self._waiting) >= self._waiting_max:
            self._write()

    def scan(self, low: bytes, high: bytes, limit: int | None = None) -> list[tuple[bytes, bytes]]:
        """Return (key, value) from `low` up to but not `high`, in order.

        limit: the most rows.
        """
        self._write()
        bounds = low, high, -1 if limit is None else limit
        try:
            return self._database.execute(_SCAN, bounds).fetchall()
        except sqlite3.Error as error:
            raise self._failed(error) from error

    def _catch_up(self) -> None:
        """Write the commits that the file lacks."""
        if self._committed:
            rows = self._committed
            self._committed = {}
            self._committed_bytes = 0
            self._store(rows)
            self._note_checkpoint()
            self._end()

    def _write(self) -> None:
        self._catch_up()
        if self._waiting:
            rows = self._waiting
            self._waiting = {}
            self._store(rows)

    def _store(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Write rows; None deletes one. Many rows are written by one statement, during which other
        threads can run."""
        self._begin()
        keys = sorted(rows)  # bytes compare several times faster than rows
        gone = [(key,) for key in keys if rows[key] is None]
        self._reporting(self._database.executemany, _DELETE, gone)
        kept = [(key, value) for key in keys if (value := rows[key]) is not None]
        values = self._database.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
        together = min(_TOGETHER, values // 2)
        write_many = f"{_WRITE}{', (?, ?)' * (together - 1)}"
        whole = len(kept) - len(kept) % together
        for start in range(0, whole, together):
            part = list(chain.from_iterable(kept[start : start + together]))
            self._reporting(self._database.execute, write_many, part)
        self._reporting(self._database.executemany, _WRITE, kept[whole:])

    def _begin(self) -> None:
        if not self._in_transaction:
            self._database.execute("BEGIN")
            self._in_transaction = True

    def _reporting(self, work: Callable[..., object], *values: object) -> None:
        try:
            work(*values)
        except sqlite3.Error as error:
            raise self._failed(error) from error

    def _failed(self, error: sqlite3.Error) -> StorageFailed:
        if type(error) is not sqlite3.DatabaseError:
            return StorageFailed(f"The state at {self._path} cannot be read or written: {error}.")
        self.destroy()
        return StateDamaged(f"The state at {self._path} was damaged, and is restored: {error}.")

    # ---- for the worker

    @property
    def is_empty(self) -> bool:
        return not self.checkpoint and not self.scan(b"", b"\xff" * 3, 1)

    def clear(self, known_ms: int) -> None:
        """Delete all state, so that the changelog is read from its beginning."""
        self._catch_up()
        self._begin()
        self._reporting(self._database.execute, "DELETE FROM state")
        self.commit(0, known_ms)

    def load(
        self,
        rows: Mapping[bytes, bytes | None],
        checkpoint: int,
        known_ms: int | None = None,
        fingerprint: int = 0,
    ) -> None:
        """Write changes from the changelog, up to its offset `checkpoint`, and commit. This may run
        in a helper thread."""
        self._catch_up()
        self._store(rows)
        self.commit(checkpoint, known_ms, fingerprint)

    def commit(
        self, checkpoint: int | None = None, known_ms: int | None = None, fingerprint: int = 0
    ) -> None:
        """Commit all changes.

        checkpoint, known_ms: None leaves them unchanged.
        """
        is_delayed = self._behind_bytes and known_ms is None and not self._in_transaction
        if is_delayed and self._waiting:
            self._committed_bytes += sum(map(len, filter(None, self._waiting.values())))
            self._committed_bytes += len(self._waiting) * _ROW_BYTES
            self._committed |= self._waiting
            self._waiting = {}
            if checkpoint is not None:
                self.checkpoint = checkpoint
                self.fingerprint = fingerprint
            if self._committed_bytes > self._behind_bytes:
                self._catch_up()
            return
        self._write()
        if checkpoint is not None:
            self.checkpoint = checkpoint
            self.fingerprint = fingerprint
            self._note_checkpoint()
        if known_ms is not None:
            self.deletions_seen_ms = known_ms
            self._note("known", known_ms)
        self._end()

    def sweep(self, now_ms: int) -> bool:
        """Empty the WAL, where replaced values would stay, once commits pause or enough time has
        passed. Returns whether the files are free of such values."""
        if self._resting[0] != self.checkpoint:
            self._resting = self.checkpoint, now_ms
        checkpoint, swept_ms = self._swept
        if checkpoint != self.checkpoint:
            is_due = now_ms - self._resting[1] >= _REST_MS or now_ms - swept_ms >= _SWEEP_MS
            if self._in_transaction or not is_due:
                return False
            self._catch_up()
            self._reporting(self._database.execute, "PRAGMA wal_checkpoint(TRUNCATE)")
        self._swept = self.checkpoint, now_ms
        return True

    def _end(self) -> None:
        if self._in_transaction:
            self._reporting(self._database.execute, "COMMIT")
            self._in_transaction = False

    def _note_checkpoint(self) -> None:
        self._note("checkpoint", self.checkpoint)
        self._note("fingerprinted", self.checkpoint)
        self._note("fingerprint", self.fingerprint)

    def _note(self, name: str, number: int) -> None:
        self._begin()
        write = "INSERT OR REPLACE INTO about VALUES (?, ?)"
        self._reporting(self._database.execute, write, (name, str(number)))

    def rollback(self) -> None:
        """Undo all changes since the last commit."""
        self._waiting = {}
        if self._in_transaction:
            self._reporting(self._database.execute, "ROLLBACK")
            self._in_transaction = False

    def close(self) -> None:
        """Close the file without a commit."""
        with suppress(StorageFailed):
            self.rollback()
            self._catch_up()
        self._database.close()

    def destroy(self) -> None:
        """Delete the file."""
        delete_database(self._path)


def delete_database(path: Path) -> None:
    for ending in ("", "-wal", "-shm"):
        path.with_name(path.name + ending).unlink(missing_ok=True)
