"""PostgreSQL as the target of projections: the database that holds their tables.

A runner applies events to a projection, and stores its read position beside the tables.

A rebuild creates the new tables in a *staging schema*, which comes first in its search path and has
a position of its own. One transaction then gives the old tables the new rows, or replaces them.

The rules it protects: tables and position change in one transaction, which a projection cannot end.
And a rebuild writes nothing outside its schema, or events would be applied twice there.

*Notes* are extra rows in the table of positions. The note "layout" describes the tables as the
projection has created them, and "decoding" the upcasters and keys in use.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from typing import Any, Final, Literal, Self

from aegis_cluster.client.user_functions import call_sync, discard_result
from aegis_cluster.databases.address import Address
from aegis_cluster.databases.catalog import CannotPreserve, Catalog
from aegis_cluster.databases.errors import error_line, lacks_schema, sqlstate_of
from aegis_cluster.databases.postgres import Postgres, import_driver
from aegis_cluster.errors import ConfigError, Misuse, SourceError, SourceUnavailable
from aegis_cluster.event.projections.postgres_rebuild import (
    WRITTEN_TABLES_SQL,
    Rebuild,
    as_lost,
    as_text,
    layout_of,
    rolled_back,
)
from aegis_cluster.event.target import (
    ENDS_TRANSACTION_MESSAGE,
    NOT_OPEN,
    NOTES,
    PROGRESS_TABLE,
    BuiltinTarget,
    note_name,
)

SETTINGS = {"lock_timeout": "3s", "idle_in_transaction_session_timeout": "60s"}
"""A projection's own code runs within the transaction, so it may be idle for longer."""
_GUARD: Final = "aegis_commit_in_projection"
_BEGIN: Final = f"DECLARE aegis_guard CURSOR WITH HOLD FOR SELECT ('{_GUARD}' || random())::int"
"""A COMMIT computes this cursor, and so fails unless the runner has closed it."""
_ROLLBACK: Final = re.compile(r"(?i)(?:^|;)\s*(?:ROLLBACK|ABORT)\b(?!\s+(?:\w+\s+)?TO\b)")
_NO_SQL: Final = re.compile(r"""(?s)'[^']*'|"[^"]*"|--[^\n]*|/\*.*?\*/|(\$\w*\$).*?\1""")
_IDLE: Final = 0
_NOTES: Final = ("decoding", "layout")
_DUPLICATE_TABLE: Final = "42P07"
_OTHER_TABLES: Final = (
    "SELECT oid, oid::regclass::text FROM pg_class WHERE relkind IN ('r', 'p', 'v', 'm', 'f')"
    " AND relpersistence <> 't' AND oid >= 16384 AND relnamespace <> %s::regnamespace"
    " AND oid <> %s::regclass"
)
_RELATIONS: Final = (
    "SELECT CASE WHEN relkind IN ('v', 'm') THEN 'view' ELSE 'table' END, oid::regclass::text"
    " FROM pg_class WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND relpersistence <> 't'"
    " AND oid >= 16384"
)
_IN_PLACE: Final = "PostgresTarget(…, rebuild_in_place=True), or --in-place"


@cache
def _guarded(base: type) -> type:
    """Return a class of cursors that write nothing after a ROLLBACK, which would commit at once."""

    class Cursor(base):  # type: ignore[misc]
        def execute(self, query: Any, vars: Any = None) -> None:
            if self.connection.get_transaction_status() == _IDLE or (
                type(query) is str and ";" in query and _ROLLBACK.search(_NO_SQL.sub(" ", query))
            ):
                raise Misuse(ENDS_TRANSACTION_MESSAGE)
            super().execute(query, vars)

        def executemany(self, query: Any, vars_list: Any) -> None:
            if self.connection.get_transaction_status() == _IDLE:
                raise Misuse(ENDS_TRANSACTION_MESSAGE)
            super().executemany(query, vars_list)

    return Cursor


class PostgresConnection:
    """The connection that projections get: that of psycopg2, with the shortcuts of `sqlite3`."""

    def __init__(self, database: Postgres) -> None:
        self._database = database
        self._plain = _guarded(import_driver().extensions.cursor)

    def cursor(self, name: str | None = None, cursor_factory: Any = None, **options: Any) -> Any:
        kind = self._plain if cursor_factory is None else _guarded(cursor_factory)
        return self._database.cursor(kind, name=name, **options)

    def execute(self, sql: Any, parameters: Any = ()) -> Any:
        """Run a statement with `%s` or `%(name)s` for its parameters, and return its cursor."""
        cursor = self._database.cursor(self._plain)
        cursor.execute(sql, parameters or None)
        return cursor

    def executemany(self, sql: Any, rows: Iterable[Any]) -> None:
        import_driver().extras.execute_batch(self.cursor(), sql, rows)

    def executescript(self, sql: str) -> Any:
        return self.execute(sql)

    def commit(self) -> None:
        """Do nothing, because the runner commits after the last event."""

    def rollback(self) -> None:
        self.execute("ROLLBACK")
        raise Misuse(ENDS_TRANSACTION_MESSAGE)

    def __enter__(self) -> Self:
        """Begin a part of the transaction, which is undone if the block raises an error."""
        self.execute("SAVEPOINT aegis_part")
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> Literal[False]:
        self.execute(("ROLLBACK TO aegis_part; " if kind else "") + "RELEASE aegis_part")
        return False


class PostgresTarget(BuiltinTarget):
    """A PostgreSQL database as the target of projections; see `Target`. Tables and positions are in
    the first schema of the search path.

    dsn: an address, as libpq takes it.
    rebuild_in_place: a rebuild begins with the projection's `drop`, as in SQLite; for projections
        that write to tables which they do not create.

    Its methods are for this package.
    """

    is_remote = True

    def __init__(self, dsn: str, *, rebuild_in_place: bool = False) -> None:
        self._address = Address(dsn, True)
        self.rebuilds_in_place = rebuild_in_place
        self._database: Any = None
        self._schema = self._search_path = ""
        self._staged = ""
        """The staging schema while this runner takes part in a rebuild."""
        self._in_transaction = False
        self._is_held = False
        """Whether transactions are only savepoints of a longer one; see `hold`."""
        self._read: dict[str, tuple[int, str] | None] = {}
        """Rows of positions and notes that the open transaction has read under its lock."""
        self._others: dict[int, str] = {}
        """The tables that the open transaction must not write to."""

    def open(self) -> None:
        """Connect to the database. Raises `ConfigError`, `SourceUnavailable`."""
        self.close()
        self._database = Postgres(self._address, "aegis projection", SETTINGS)
        try:
            with self._database.transaction():
                self._prepare()
        except (import_driver().Error, SourceError) as error:
            raise ConfigError(f"PostgreSQL cannot hold projections: {error_line(error)}.") from None

    def _prepare(self) -> None:
        schema, self._search_path = self._execute(
            "SELECT quote_ident(current_schema()), current_setting('search_path')"
        ).fetchone()
        if schema is None:
            raise ConfigError(f"PostgreSQL {lacks_schema(self._search_path)}")
        self._schema = self._schema or schema
        if not self._execute("SELECT to_regclass(%s)", self._table).fetchone()[0]:
            columns = "name text PRIMARY KEY, revision bigint, position text"
            self._lock("")
            self._execute(f"CREATE TABLE IF NOT EXISTS {self._table} ({columns})")
            self.has_created_table = True

    def close(self) -> None:
        database = self._database
        self._database = None
        self._schema = self._staged = ""
        self._is_held = False
        if database is not None:
            database.close()

    @contextlib.contextmanager
    def _session(self, first: str = "") -> Iterator[None]:
        """A transaction for the target's own statements, or the one that is open."""
        if self._database is None:
            raise Misuse(NOT_OPEN)
        if self._in_transaction:
            yield
            return
        database = self._database
        is_held = self._is_held
        undo = "ROLLBACK TO aegis_held; RELEASE aegis_held" if is_held else "ROLLBACK"
        try:
            with database.guarding(undo):
                if database.connection is None:
                    with database.transaction():
                        self._prepare()  # a restore may have removed the table
                if not database.connection.get_transaction_status():
                    database.begin("" if is_held else first)
                self._in_transaction = True
                if is_held:
                    self._execute(f"SAVEPOINT aegis_held; {first}")
                yield
                close = "CLOSE aegis_guard;" if first else ""
                self._execute(close + ("RELEASE aegis_held" if is_held else "COMMIT"))
        finally:
            self._in_transaction = False
            self._read = {}

    @contextlib.contextmanager
    def transaction(self) -> Iterator[PostgresConnection]:
        self._others = {}
        try:
            with self._session(_BEGIN):
                yield PostgresConnection(self._database)
                self._check_writes()
        except import_driver().Error as error:
            state = sqlstate_of(error)
            if _GUARD in str(error) or state in ("25P01", "34000"):
                raise Misuse(ENDS_TRANSACTION_MESSAGE) from error
            if self._others and state == _DUPLICATE_TABLE:
                raise _outside(error_line(error)) from error
            raise

    def progress(self, name: str) -> tuple[int, str] | None:
        """Within a transaction, other runners of the projection wait from here on."""
        is_writing = self._in_transaction
        with self._session():
            holders = [name, self._staged] if self._staged else [name]
            names = [*holders, *(note_name("decoding", holder) for holder in holders)]
            self._read_rows(names, locked=name if is_writing else None)
            if self._staged and (staged := self._read[self._staged]):
                if is_writing:
                    self._enter_staging()
                return staged
            self._staged = ""  # any runner may have finished the rebuild
            return self._read[name]

    def note_progress(self, name: str, revision: int, position: str) -> None:
        self.write_row(self._holder(name), revision, position)

    def query(self, sql: str, parameters: Any = ()) -> list[tuple[Any, ...]]:
        database = Postgres(self._address, "aegis projection", {})
        with contextlib.closing(database), database.guarding():
            database.begin(writes=False)
            rows = list(database.execute(sql, parameters).fetchall())
            database.execute("ROLLBACK")  # or a pooler would close its connection to the server
            return rows

    def breaks_constraint(self) -> bool:
        """Whether a deferred constraint would reject the open transaction as it is now."""
        try:
            with rolled_back(self._database.execute):
                self._execute("SET CONSTRAINTS ALL IMMEDIATE")
        except CannotPreserve:
            return True
        return False

    def all_rows(self) -> dict[str, tuple[int, str]]:
        found = self.query(
            "SELECT to_regclass(quote_ident(current_schema()) || %s)::text", [f".{PROGRESS_TABLE}"]
        )
        if found[0][0] is None:
            return {}
        rows = self.query(f"SELECT name, revision, position FROM {found[0][0]}")
        return {name: (revision, text) for name, revision, text in rows}

    def stamp(self) -> object:
        with self._session():
            # The stamp is a value that changes with each commit of any runner.
            return self._execute(f"SELECT sum(xmin::text::int8) FROM {self._table}").fetchone()[0]

    def forget(self, name: str) -> None:
        staging = self._staging_of(name)
        self._lock(name)
        if self._execute("SELECT to_regnamespace(%s)", staging).fetchone()[0]:
            self._execute(f"DROP SCHEMA {staging} CASCADE")
        self._delete_rows(staging)
        self._delete_rows(name, NOTES)

    def drop_if_empty(self) -> None:
        """Drop the table of positions if it is empty. A table that an administrator has created for
        this user stays."""
        is_owner = "SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = %s::regclass"
        has_rows = f"SELECT 1 FROM {self._table} LIMIT 1"
        if (
            self._execute(is_owner, self._table).fetchone()[0]
            and not self._execute(has_rows).rowcount
        ):
            self._execute(f"LOCK TABLE {self._table}")
            if not self._execute(has_rows).rowcount:
                self._execute(f"DROP TABLE {self._table}")

    def relations(self) -> set[tuple[str, str]]:
        return set(self._execute(_RELATIONS).fetchall())

    def _holder(self, name: str) -> str:
        return self._staged or name

    def read_row(self, name: str) -> tuple[int, str] | None:
        with self._session():
            if name not in self._read:
                self._read_rows([name])
            return self._read[name]

    def _read_rows(self, names: list[str], locked: str | None = None) -> None:
        lock = "" if locked is None else f"SELECT pg_advisory_xact_lock({self._key(locked)});"
        table = self._table.replace("%", "%%")
        try:
            rows = self._execute(f"{lock}SELECT * FROM {table} WHERE name = ANY (%s)", names)
        except import_driver().errors.UndefinedTable as error:
            raise SourceUnavailable(f"PostgreSQL has lost the table {self._table}.") from error
        self._read |= dict.fromkeys(names) | {row[0]: (row[1], row[2]) for row in rows}

    def write_row(self, name: str, revision: int, text: str) -> None:
        self._read[name] = revision, text
        self._execute(
            f"INSERT INTO {self._table.replace('%', '%%')} VALUES (%s, %s, %s) ON CONFLICT (name)"
            " DO UPDATE SET revision = excluded.revision, position = excluded.position",
            name, revision, text,
        )  # fmt: skip

    # ---- rebuilds, for the runner

    @property
    def is_rebuilding(self) -> bool:
        return bool(self._staged)

    def begin(self, projection: Any, db: Any, old_revision: int | None) -> None:
        name = projection.name
        revision = projection.revision
        create = partial(call_sync, discard_result, projection.create, db)
        if self._staged:
            create()
            return
        self._lock("")  # so that the new objects are not another projection's
        if old_revision is None:
            catalog = Catalog(self._database.execute, self._schema)
            before = {*catalog.objects()}
            create()
            layout = layout_of(
                catalog.parts(item for item in catalog.objects() if item not in before)
            )
        else:
            with as_lost():
                layout = self._rebuild(
                    name, revision, partial(call_sync, discard_result, projection.drop, db)
                ).in_place(create)
        self.write_note("layout", name, revision, as_text(layout))

    def stage(self, name: str, revision: int, *, anew: bool) -> bool:
        """Begin a rebuild in the open transaction. Returns False if it continues an earlier one."""
        if self.rebuilds_in_place:
            return True
        self._staged = self._staging_of(name)
        if not anew and (begun := self.read_row(self._staged)) and begun[0] >= revision:
            return False
        allowed = "SELECT has_database_privilege(current_database(), 'CREATE')"
        if not self._execute(allowed).fetchone()[0]:
            raise ConfigError(
                f"A rebuild of {name!r} needs a schema of its own. GRANT CREATE ON DATABASE to this"
                f" user. Or empty the old tables first: {_IN_PLACE}."
            )
        self._execute(f"DROP SCHEMA IF EXISTS {self._staged} CASCADE; CREATE SCHEMA {self._staged}")
        self._enter_staging()
        return True

    def rehearse(self, name: str, revision: int, drop: Callable[[Any], None]) -> None:
        """Try the switch, and undo it. If it fails, give the rebuild up, and raise
        `CannotPreserve`."""
        lost = None
        with self.transaction() as db:
            if self.progress(name) is None or not self._staged:
                return
            self._leave_staging()
            try:
                with rolled_back(self._database.execute):
                    self._rebuild(name, revision, partial(drop, db)).switch(is_rehearsal=True)
            except CannotPreserve as error:
                lost = error
                self._execute(f"DROP SCHEMA {self._staged} CASCADE")
                self._delete_rows(self._staged)
        if lost is not None:
            self._staged = ""
            raise lost

    def hold(self, name: str, held: bool) -> None:
        """Make other runners wait, so that the old tables do not get ahead. All transactions until
        the end of the hold are one, which has their lock."""
        self._is_held = held
        with self._session():
            if held:
                self._lock(name)

    def switch(self, name: str, revision: int, drop: Callable[[Any], None], at: str) -> None:
        """Put the staged tables in place, unless another runner has moved them away from the
        position `at`. Raises `CannotPreserve`."""
        with as_lost(), self.transaction() as db:
            if self.progress(name) != (revision, at) or not self._staged:
                return
            self._leave_staging()
            layout = self._rebuild(name, revision, partial(drop, db)).switch(is_rehearsal=False)
            decoding = self.note("decoding", name, revision)
            self._delete_rows(self._staged)
            self._delete_rows(name)
            self.write_row(name, revision, at)
            for kind, text in zip(_NOTES, (decoding, as_text(layout)), strict=True):
                if text is not None:
                    self.write_row(note_name(kind, name), revision, text)
        self.hold(name, False)
        self._staged = ""

    def _rebuild(self, name: str, revision: int, drop: Callable[[], None]) -> Rebuild:
        old_revision = (self.read_row(name) or (0, ""))[0]
        noted, layout = self.read_row(note_name("layout", name)) or (None, None)
        return Rebuild(
            self._database.execute,
            (self._schema, self._staging_of(name)),
            drop,
            layout if noted == old_revision else None,
            is_same_revision=old_revision == revision,
        )

    def _delete_rows(self, holder: str, notes: Iterable[str] = _NOTES) -> None:
        names = [holder, *(note_name(kind, holder) for kind in notes)]
        self._execute(f"DELETE FROM {self._table.replace('%', '%%')} WHERE name = ANY (%s)", names)

    def _staging_of(self, name: str) -> str:
        return f"aegis_rebuild_{self._key(name):x}"

    def _enter_staging(self) -> None:
        self._use(f"{self._staged}, {self._search_path}")
        self._others = dict(self._execute(_OTHER_TABLES, self._staged, self._table).fetchall())

    def _leave_staging(self) -> None:
        """Readers wait behind a waiting DROP, so it gives up soon. Copying rows may take long."""
        self._others = {}
        self._use(self._search_path)
        self._execute("SET LOCAL lock_timeout = 250; SET LOCAL statement_timeout = 0")

    def _use(self, search_path: str) -> None:
        self._execute("SELECT set_config('search_path', %s, true)", search_path)

    def _check_writes(self) -> None:
        if self._others:
            for (table,) in self._execute(WRITTEN_TABLES_SQL).fetchall():
                if table in self._others:
                    raise _outside(f"it changes {self._others[table]}")

    # ---- the connection

    @property
    def _table(self) -> str:
        return f"{self._schema}.{PROGRESS_TABLE}"

    def _key(self, name: str) -> int:
        return int.from_bytes(hashlib.sha256(f"{self._table} {name}".encode()).digest()[:7])

    def _lock(self, name: str) -> None:
        self._execute("SELECT pg_advisory_xact_lock(%s)", self._key(name))

    def _execute(self, sql: str, *values: Any) -> Any:
        return self._database.execute(sql, values)


def _outside(what: str) -> Misuse:
    return Misuse(
        f"The projection cannot be rebuilt alongside its old tables: {what}. Let `create` only"
        " create its tables, and name them without a schema. Or empty the old tables first:"
        f" {_IN_PLACE}."
    )
