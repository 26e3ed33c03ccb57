"""Connections to PostgreSQL, whose driver is optional."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from time import monotonic
from typing import Any, Final

from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.databases.address import Address, quoted
from aegis_cluster.databases.errors import error_line, is_unavailable, wrap_error
from aegis_cluster.databases.values import converted, for_psycopg2
from aegis_cluster.databases.watch import ConnectionWatchdog
from aegis_cluster.errors import SourceError, SourceUnavailable

TIMEOUTS: Final = {
    "connect_timeout": 10, "keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 3,
    "tcp_user_timeout": 25_000,
}  # fmt: skip
"""Defaults for an address that does not set them. A server that vanishes is detected after about 25
s; the operating system's own limit is 15 minutes."""
IDLE_LIMIT = {"idle_in_transaction_session_timeout": "30s"}
"""Lets the server end the transaction of a frozen or cut off writer, and so free its locks."""
_BEGIN: Final = "BEGIN ISOLATION LEVEL READ COMMITTED"
_LEFT_READ_ONLY: Final = (
    "SELECT FROM pg_settings WHERE name = 'default_transaction_read_only' AND source = 'session'"
    " AND NOT pg_is_in_recovery()"
)
"""Whether another client has left that setting in a pool, as projections of release 0.4 do."""
_SEARCH_PATH: Final = re.compile(r"(?:-c\s*|--)search[_-]path=((?:\\.|\S)*)")


def import_driver() -> Any:
    """Return the module psycopg2. Raises `SourceError` if it is not installed."""
    try:
        import psycopg2
        import psycopg2.errors
        import psycopg2.extensions
        import psycopg2.extras
    except ImportError as error:
        raise SourceError(f"PostgreSQL needs psycopg2: {install_command('postgres')}.") from error
    return psycopg2


def connect(dsn: str, **options: Any) -> Any:
    """Open a connection of psycopg2."""
    given = import_driver().extensions.parse_dsn(dsn)
    timeouts = {name: value for name, value in TIMEOUTS.items() if name not in given}
    return import_driver().connect(dsn, **timeouts, **options)


def literal(text: str) -> str:
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def set_local_sql(settings: Mapping[str, str]) -> str:
    """Return the query that changes settings for the open transaction. Its columns `pid` and
    `read_only` show where that runs."""
    local = (f", set_config('{name}', {literal(value)}, true)" for name, value in settings.items())
    return (
        "SELECT pg_backend_pid() AS pid, current_setting('transaction_read_only')::bool AS"
        f" read_only{''.join(local)}"
    )


@cache
def watched(base: type) -> type:
    """Return a class of cursors that take all types of values, and notify a watchdog when they
    wait."""

    class Cursor(base):  # type: ignore[misc]
        watch: ConnectionWatchdog

        def execute(self, query: Any, vars: Any = None) -> None:
            self.watch.since = monotonic()
            try:
                super().execute(query, vars and converted(vars, for_psycopg2))
            finally:
                self.watch.since = None

        def executemany(self, query: Any, vars_list: Any) -> None:
            self.watch.since = monotonic()
            try:
                super().executemany(query, (converted(row, for_psycopg2) for row in vars_list))
            finally:
                self.watch.since = None

        def mogrify(self, query: Any, vars: Any = None) -> Any:
            return super().mogrify(query, vars and converted(vars, for_psycopg2))

    return Cursor


class Postgres:
    """One connection to a database that receives results, opened when a transaction needs it.

    settings: those of each transaction.
    name: the database for people, without a password.
    """

    def __init__(self, address: Address, application: str, settings: Mapping[str, str]) -> None:
        self.settings = {**IDLE_LIMIT, **settings}
        self.connection: Any = None
        self._dsn = address.place
        self._options = {"fallback_application_name": application}
        self._watch = ConnectionWatchdog(self.connect)
        self._opened = ExitStack()
        parts: dict[str, str] = {}
        with suppress(Exception):  # `connect` says what is wrong
            parts = import_driver().extensions.parse_dsn(self._dsn)
        server = ":".join(parts[part] for part in ("host", "port") if part in parts)
        self.name = f"{server}/{parts.get('dbname', '')}"
        # A pooler refuses or drops the options of a login.
        for path in _SEARCH_PATH.findall(options := parts.get("options", "")):
            self.settings["search_path"] = re.sub(r"\\(.)", r"\1", path)
            self._options["options"] = _SEARCH_PATH.sub("", options).strip()
        if address.schema is not None:
            self.settings["search_path"] = quoted(address.schema)

    def connect(self) -> Any:
        """Open another connection, on which SQL begins and ends transactions."""
        try:
            connection = connect(self._dsn, client_encoding="UTF8", **self._options)
        except import_driver().ProgrammingError:  # its text may have the password
            raise SourceError("PostgreSQL cannot be used: invalid address.") from None
        connection.autocommit = True
        return connection

    def close(self) -> None:
        self.connection = None
        self._opened.close()

    def cursor(self, kind: type | None = None, **options: Any) -> Any:
        cursor = self.connection.cursor(cursor_factory=watched(kind or self._plain), **options)
        cursor.watch = self._watch
        return cursor

    def execute(self, sql: Any, values: Any = None) -> Any:
        """Run a statement within a transaction, and return its cursor."""
        cursor = self.cursor()
        cursor.execute(sql, values or None)
        return cursor

    def begin(self, first: str = "", *, writes: bool = True) -> None:
        """Begin a transaction. A standby has stale offsets, so a writer does not even read it.

        first: a statement to send along, which saves a round trip.
        """
        if self.connection is None:
            self.connection = self.connect()
            self._plain = import_driver().extensions.cursor
            self._opened.callback(self.connection.close)
            self._opened.enter_context(self._watch.over(self.connection))
        if self._start(f"{_BEGIN}; {first}") and writes:
            if not self.execute(_LEFT_READ_ONLY).rowcount:
                raise SourceUnavailable(f"PostgreSQL {self.name} is a standby, or read-only.")
            self._start(f"ROLLBACK; {_BEGIN} READ WRITE; {first}")

    def _start(self, begin: str) -> bool:
        """Run the statements that begin a transaction. Returns whether it is read-only."""
        self._watch.pid = 0
        pid, is_read_only, *_ = self.execute(f"{begin}; {set_local_sql(self.settings)}").fetchone()
        self._watch.began(pid, self)
        return bool(is_read_only)

    @contextmanager
    def transaction(self, *, writes: bool = True) -> Iterator[None]:
        """Commit at the block's end. See `guarding` for its errors."""
        with self.guarding():
            self.begin(writes=writes)
            yield
            self.execute("COMMIT")

    @contextmanager
    def guarding(self, undo: str = "ROLLBACK") -> Iterator[None]:
        """Roll back after an error. An outage is raised as `SourceUnavailable`, and ends the
        connection, since the address may lead to another server next time."""
        try:
            yield
        except BaseException as error:
            if isinstance(error, import_driver().Error):
                is_outage = is_unavailable(error)
            else:  # a projection may have raised its own error for the driver's
                is_outage = isinstance(error, Exception) and self._is_lost
            if is_outage or self._is_lost or isinstance(error, SourceUnavailable):
                self.close()
            elif self.connection is not None and self.connection.get_transaction_status():
                try:
                    self.execute(undo)
                except import_driver().Error:
                    self.close()
            if is_outage:
                text = f"PostgreSQL {self.name} is not available: {error_line(error)}."
                raise SourceUnavailable(text) from error
            raise

    @property
    def _is_lost(self) -> bool:
        return self.connection is not None and self.connection.closed != 0

    @contextmanager
    def translating_errors(self) -> Iterator[None]:
        """Raise the driver's errors as `SourceError` and `SourceUnavailable`."""
        try:
            yield
        except (import_driver().Error, ValueError, OverflowError) as error:
            raise wrap_error(error, f"PostgreSQL {self.name}") from error
