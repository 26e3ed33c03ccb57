"""Targets, the databases to which projections write; by default a SQLite file.

The results and the position of a projection are committed together or not at all. So projections
get a connection on which they cannot end the transaction.

The *layout* describes the tables as the projection's last `create` has made them.
"""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, Protocol, Self

from aegis_cluster.client.user_functions import call_sync, discard_result
from aegis_cluster.databases.address import Address, HasAddress
from aegis_cluster.databases.errors import is_unavailable, wrap_error
from aegis_cluster.databases.sqlite import SQLite
from aegis_cluster.databases.values import converted, for_sqlite
from aegis_cluster.errors import Misuse, SourceError, SourceUnavailable
from aegis_cluster.event.projections import sqlite_rebuild

PROGRESS_TABLE: Final = "aegis_projection"
SKIPS_NOTE: Final = "skips"
NOTES: Final = ("decoding", "layout", "dead letters", "left revision", SKIPS_NOTE)
"""The kinds of notes: metadata rows about a projection in `PROGRESS_TABLE`."""
_WRONG_PATH: Final = ("SQLITE_CANTOPEN", "SQLITE_NOTADB", "SQLITE_READONLY")
BUSY_S: Final = 30.0
"""Seconds that one writer of a file waits for another, which commits a thousand events at a
time."""


class Target(Protocol):
    """The database of a projection, with transactions. One object serves one runner."""

    def open(self) -> None: ...

    def close(self) -> None: ...

    def transaction(self) -> contextlib.AbstractContextManager[Any]:
        """A context manager that gives the connection for projections. It commits at the end of the
        block, and rolls back after an exception."""

    def progress(self, name: str) -> tuple[int, str] | None:
        """The committed revision and position of a projection; None if it has none."""

    def note_progress(self, name: str, revision: int, position: str) -> None:
        """Write the revision and position of a projection within the open transaction."""

    def query(self, sql: str, parameters: Any = ()) -> list[tuple[Any, ...]]:
        """The committed rows of a query. Any thread may call this."""


NOT_OPEN: Final = "The projection is not open; use 'async with ProjectionRunner(…)'."
ENDS_TRANSACTION_MESSAGE: Final = (
    "A projection wanted to end the transaction, which holds what other events have made, too."
    " Leave out BEGIN, COMMIT and ROLLBACK: all is committed behind the last event, and undone"
    " where `apply` raises an error. 'with db:' undoes a part."
)


class BuiltinTarget(HasAddress):
    """The methods that SQLite and PostgreSQL have beyond those of `Target`. *Notes* about a
    projection are further rows in the table of positions, which releases up to 0.4 pass over."""

    has_created_table = False
    """Whether `open` has created the table of positions."""
    is_remote = False
    """Whether the database is a server, which may answer slowly or fail over."""

    def open(self) -> None:
        raise NotImplementedError

    def close(self) -> None:
        raise NotImplementedError

    def transaction(self) -> contextlib.AbstractContextManager[Any]:
        raise NotImplementedError

    def progress(self, name: str) -> tuple[int, str] | None:
        raise NotImplementedError

    def undo_open(self) -> None:
        """Drop the table of positions again, after a first start that was rejected."""
        if self.has_created_table:
            with self.transaction():
                self.drop_if_empty()

    def forget(self, name: str) -> None:
        """Delete the position and the notes of a projection, in the open transaction."""
        raise NotImplementedError

    def drop_if_empty(self) -> None:
        """Drop the table of positions in the open transaction, if no projection has a row there."""
        raise NotImplementedError

    def relations(self) -> set[tuple[str, str]]:
        """Return the kind and the name of each table and view, in the open transaction."""
        raise NotImplementedError

    def note(self, kind: str, name: str, revision: int) -> str | None:
        """Return a note, unless an earlier release has rebuilt the projection since."""
        stored = self.read_row(note_name(kind, self._holder(name)))
        return stored[1] if stored is not None and stored[0] == revision else None

    def write_note(self, kind: str, name: str, revision: int, text: str) -> None:
        self.write_row(note_name(kind, self._holder(name)), revision, text)

    def begin(self, projection: Any, db: Any, old_revision: int | None) -> None:
        """Give a projection new tables in the open transaction. Raises `CannotPreserve`."""
        raise NotImplementedError

    def all_rows(self) -> dict[str, tuple[int, str]]:
        """Return the positions and notes of all projections. The target need not be open, and
        nothing is created."""
        raise NotImplementedError

    def stamp(self) -> object:
        """Return a value that changes with each commit of any runner."""
        raise NotImplementedError

    def stage(self, name: str, revision: int, *, anew: bool) -> bool:
        """Prepare for a rebuild beside the old tables, if the target rebuilds in that way. Return
        False if this continues an earlier rebuild, whose tables exist."""
        return True

    def _holder(self, name: str) -> str:
        """Return the name of the row with a projection's position."""
        return name

    def read_row(self, name: str) -> tuple[int, str] | None:
        raise NotImplementedError

    def write_row(self, name: str, revision: int, text: str) -> None:
        raise NotImplementedError


def note_name(kind: str, name: str) -> str:
    return f"aegis {kind}: {name}"


class _AdaptingCursor(sqlite3.Cursor):
    """Takes all types of values."""

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        return super().execute(sql, converted(parameters, for_sqlite))

    def executemany(self, sql: str, rows: Any, /) -> Self:
        return super().executemany(sql, (converted(row, for_sqlite) for row in rows))


_execute: Final[Callable[..., sqlite3.Cursor]] = sqlite3.Connection.execute


class _ProjectionConnection(sqlite3.Connection):
    """The connection that projections get. They cannot end its transaction, because it contains the
    results of many events and the position."""

    is_spoilt = False
    """Whether a projection has called `rollback`."""
    _is_ours = False

    def cursor(self, factory: Any = _AdaptingCursor) -> Any:
        return super().cursor(factory)

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        try:  # converting only after a failure is much quicker
            return _execute(self, sql, parameters)
        except (sqlite3.ProgrammingError, sqlite3.InterfaceError) as error:
            if "binding parameter" not in str(error):
                raise
        except DeprecationWarning:
            pass  # about Python's own adapter for dates, where warnings are errors
        return _execute(self, sql, converted(parameters, for_sqlite))

    def executemany(self, sql: str, rows: Any, /) -> sqlite3.Cursor:
        return _AdaptingCursor(self).executemany(sql, rows)

    def transact(self, sql: str) -> None:
        """Begin or end the transaction. The SQL comment makes the statement different from those of
        projections. Otherwise `sqlite3` would run it from its cache for them, without a check."""
        self._is_ours = True
        try:
            self.execute(f"{sql} /* aegis */")
        finally:
            self._is_ours = False

    def authorize(self, action: int, *_: str | None) -> int:
        """Whether a statement may run. SQLite calls this when it prepares the statement."""
        is_fine = action != sqlite3.SQLITE_TRANSACTION or self._is_ours
        return sqlite3.SQLITE_OK if is_fine else sqlite3.SQLITE_DENY

    def __enter__(self) -> Self:
        """Begin a part of the transaction, which is undone if the block raises an error."""
        self.execute("SAVEPOINT aegis_part")
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> Literal[False]:
        if self.in_transaction:  # else SQLite has ended it, for example because the disk is full
            if kind is not None:
                self.execute("ROLLBACK TO aegis_part")
            self.execute("RELEASE aegis_part")
        return False

    def commit(self) -> None:
        """Do nothing, because the runner commits after the last event."""

    def rollback(self) -> None:
        """Have the runner roll the whole transaction back."""
        self.is_spoilt = True

    def executescript(self, sql_script: str) -> sqlite3.Cursor:
        """Run statements in the open transaction. The original method of `sqlite3` would commit it
        first."""
        cursor = _AdaptingCursor(self)
        statement = ""
        for fragment in sql_script.split(";"):
            statement += fragment + ";"
            if sqlite3.complete_statement(statement):
                cursor.execute(statement)
                statement = ""
        return cursor.execute(statement)


class SQLiteTarget(BuiltinTarget):
    """A SQLite file as the target of projections. Several projections and processes may share it;
    see `Target`. Its methods are for this package."""

    def __init__(self, path: str | Path) -> None:
        self._address = Address(os.fsdecode(Path(path)), False)
        self._database = SQLite(self._address.place, timeout=BUSY_S, factory=_ProjectionConnection)
        self._is_open = False

    def open(self) -> None:
        """Open or create the file. Raises `SourceError`, `SourceUnavailable`."""
        self._is_open = True
        try:
            with self._outages():
                self._opened()
        except sqlite3.DatabaseError as error:
            if not error.sqlite_errorname.startswith(_WRONG_PATH):
                raise
            raise SourceError(
                f"The projection's target {self._database.name} cannot be opened: {error}. Give a"
                " SQLite file, or a new name, in a directory that exists and is writable."
            ) from error

    def close(self) -> None:
        self._is_open = False
        self._database.close()

    @contextlib.contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        with self._outages():
            db = self._opened()
            db.is_spoilt = False
            with self._database.transaction():
                yield db
                if db.is_spoilt:
                    raise Misuse(ENDS_TRANSACTION_MESSAGE)

    def progress(self, name: str) -> tuple[int, str] | None:
        return self.read_row(name)

    def note_progress(self, name: str, revision: int, position: str) -> None:
        self.write_row(name, revision, position)

    def query(self, sql: str, parameters: Any = ()) -> list[tuple[Any, ...]]:
        if self._address.place == ":memory:":
            raise Misuse(
                'The target ":memory:" cannot be queried, because each query has its own'
                " connection. Give the path of a file, such as one in a temporary directory."
            )
        connection = sqlite3.connect(self._database.name, timeout=BUSY_S)
        with self._outages(), contextlib.closing(connection) as db:
            return db.execute(sql, converted(parameters, for_sqlite)).fetchall()

    def begin(self, projection: Any, db: Any, old_revision: int | None) -> None:
        name = projection.name
        revision = projection.revision
        layout = sqlite_rebuild.rebuild(
            db,
            (lambda: None)
            if old_revision is None
            else partial(call_sync, discard_result, projection.drop, db),
            partial(call_sync, discard_result, projection.create, db),
            None if old_revision is None else self.note("layout", name, old_revision),
            is_same_revision=old_revision == revision,
        )
        self.write_note("layout", name, revision, layout)

    def forget(self, name: str) -> None:
        names = [(name,), *((note_name(kind, name),) for kind in NOTES)]
        self._opened().executemany(f"DELETE FROM {PROGRESS_TABLE} WHERE name = ?", names)

    def drop_if_empty(self) -> None:
        if not self._opened().execute(f"SELECT 1 FROM {PROGRESS_TABLE} LIMIT 1").fetchall():
            self._opened().execute(f"DROP TABLE {PROGRESS_TABLE}")

    def relations(self) -> set[tuple[str, str]]:
        sql = "SELECT type, name FROM sqlite_master WHERE type IN ('table', 'view')"
        return set(self._opened().execute(sql))

    def all_rows(self) -> dict[str, tuple[int, str]]:
        path = self._address.place
        if not os.path.isfile(path) or not self.query(f"PRAGMA table_info({PROGRESS_TABLE})"):
            return {}
        rows = self.query(f"SELECT name, revision, position FROM {PROGRESS_TABLE}")
        return {name: (revision, text) for name, revision, text in rows}

    def stamp(self) -> object:
        """Each write gives its row a new rowid."""
        with self._outages():
            return self._opened().execute(f"SELECT max(rowid) FROM {PROGRESS_TABLE}").fetchone()[0]

    def read_row(self, name: str) -> tuple[int, str] | None:
        with self._outages():
            db = self._opened()
            if not db.in_transaction:
                self._database.check_file()
            sql = f"SELECT revision, position FROM {PROGRESS_TABLE} WHERE name = ?"
            row: tuple[int, str] | None = db.execute(sql, (name,)).fetchone()
            return row

    def write_row(self, name: str, revision: int, text: str) -> None:
        self._opened().execute(
            f"INSERT OR REPLACE INTO {PROGRESS_TABLE} VALUES (?, ?, ?)", (name, revision, text)
        )

    def _opened(self) -> _ProjectionConnection:
        if not self._is_open:
            raise Misuse(NOT_OPEN)
        if self._database.connection is None:
            try:
                self._prepare(self._database.open())
            except BaseException:
                self._database.close()
                raise
        db: _ProjectionConnection = self._database.connection
        return db

    def _prepare(self, db: _ProjectionConnection) -> None:
        db.set_authorizer(db.authorize)
        db.execute("PRAGMA journal_mode = WAL")
        # A power cut may undo the newest transactions with their progress. They are repeated then.
        db.execute("PRAGMA synchronous = NORMAL")
        self.has_created_table = not db.execute(f"PRAGMA table_info({PROGRESS_TABLE})").fetchall()
        db.execute(
            f"CREATE TABLE IF NOT EXISTS {PROGRESS_TABLE}"
            " (name TEXT PRIMARY KEY, revision INTEGER, position TEXT)"
        )

    @contextlib.contextmanager
    def _outages(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            if getattr(error, "sqlite_errorname", None) == "SQLITE_AUTH":
                raise Misuse(ENDS_TRANSACTION_MESSAGE) from error
            if f"no such table: {PROGRESS_TABLE}" in str(error):  # after a restore
                self._database.close()
                raise SourceUnavailable(f"{self._database.name} has lost its positions.") from error
            if not is_unavailable(error):
                raise
            raise wrap_error(error, f"SQLite {self._database.name}") from error
