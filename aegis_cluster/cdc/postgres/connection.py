"""Connects to PostgreSQL, and explains its errors."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from aegis_cluster.cdc.postgres.types import SESSION_OPTIONS
from aegis_cluster.databases.postgres import connect as connect
from aegis_cluster.databases.postgres import import_driver as import_driver
from aegis_cluster.errors import SourceError, SourceUnavailable

RunQuery = Callable[..., list[Any]]
"""Runs a statement with its values, and returns the result's rows."""
LOCK_MS: Final = 200
"""The connector's timeout for a lock, in ms. It is short because other sessions wait behind the
connector."""
_GONE: Final = ("42P01", "42703", "3F000")
"""The codes for an unknown table, column and schema, whose names the catalog had just before."""
_READER_OPTIONS: Final = (
    "-c statement_timeout=0 -c idle_in_transaction_session_timeout=0 -c idle_session_timeout=0"
    " -c row_security=off -c synchronous_commit=local"
)
"""Reading a large table may take long, so the user's limits for sessions do not apply. A row that
the user may not see causes an error instead of being skipped. Commits do not wait for a standby,
since the server may count this connector as one."""
_DIRECT: Final = "SELECT pg_backend_pid(), source FROM pg_settings WHERE name = 'lock_timeout'"
POOLED: Final = (
    "Capture needs a direct connection to PostgreSQL, but this address leads to a pooler such as"
    " PgBouncer. Give the server's own host and port."
)
TIMED_OUT: Final = "57014"
"""PostgreSQL's code for a cancelled statement."""
UNDEFINED: Final = "42704"
"""PostgreSQL's code for an object that does not exist."""


def connect_reader(dsn: str, **more: Any) -> Any:
    """Open a connection with the settings of a connector. It commits each statement."""
    options = import_driver().extensions.parse_dsn(dsn).get("options", "")
    connection = connect(
        dsn,
        options=f"{options} {SESSION_OPTIONS} {_READER_OPTIONS} -c lock_timeout={LOCK_MS}",
        application_name="aegis cdc",
        **more,
    )
    if not more:  # a replication connection always does this, and has no such setting
        connection.autocommit = True
        # A pooler may drop the options, and makes up the number of the server's process.
        ((pid, source),) = fetch_rows(connection, _DIRECT)
        if pid != connection.get_backend_pid() and source != "client":
            connection.close()
            raise SourceError(POOLED)
    # Servers before 17 do not have this setting.
    setting = "FROM pg_settings WHERE name = 'transaction_timeout'"
    fetch_rows(connection, f"SELECT set_config(name, '0', false) {setting}")
    return connection


def rows_encoding(connection: Any) -> str:
    """Return the encoding in which to ask for rows. A database in `SQL_ASCII` may have any bytes.
    The server would fail at each that is not UTF-8, without a way past its row."""
    is_raw = connection.get_parameter_status("server_encoding") == "SQL_ASCII"
    return "SQL_ASCII" if is_raw else "UTF8"


def fetch_rows(connection: Any, sql: str, *values: Any) -> list[Any]:
    """Run a statement, and return the result's rows."""
    with connection.cursor() as cursor:
        cursor.execute(sql, values or None)
        return list(cursor.fetchall()) if cursor.description else []


def query_runner(connection: Any) -> RunQuery:
    """Return `fetch_rows` for one connection."""
    return partial(fetch_rows, connection)


def lsn_of(text: str) -> int:
    """Parse a position in the server's log, which is written as two hexadecimal numbers."""
    high, _, low = text.partition("/")
    return (int(high, 16) << 32) | int(low, 16)


def wrap_error(error: Any, slot: str) -> SourceError | SourceUnavailable:
    """Convert an error of psycopg2 to one that says what happened and what to do."""
    text = str(error).strip().splitlines()[0] if str(error).strip() else type(error).__name__
    code = error.pgcode or ""
    if "unsupported startup parameter" in text:
        return SourceError(POOLED)
    if code == "42501" or "permission denied" in text:
        return SourceError(
            f"PostgreSQL refused: {text}. The user needs REPLICATION, CREATE on the database, and"
            " to own the tables. `aegis cdc check` prints the statements for this server."
        )
    if code == TIMED_OUT:
        return SourceUnavailable(
            f"The slot {slot} cannot be created yet: PostgreSQL waits for open transactions. End"
            " the oldest ones (SELECT * FROM pg_stat_activity ORDER BY xact_start)."
        )
    if code == "55P03":
        return SourceUnavailable("A table is locked while it is altered; trying again.")
    if code in _GONE:
        return SourceUnavailable(f"A table was renamed, altered or dropped just now: {text}.")
    # The next start finds the reason.
    if code == UNDEFINED and ("publication" in text or slot in text):
        return SourceUnavailable(f"PostgreSQL cannot continue: {text}.")
    if code in ("22021", "22P05"):
        return SourceError(
            f"A string cannot be converted to UTF-8: {text}. Correct such rows, drop the slot"
            f" {slot}, and start the source with on_lost_slot='snapshot'."
        )
    if code == "55006":
        return SourceUnavailable(f"The slot {slot} is in use: {text}")
    lasting = ("authentication failed", "does not exist", "no pg_hba.conf entry", "no password")
    if code[:2] in ("28", "3D", "42") or any(word in text for word in lasting):
        return SourceError(f"PostgreSQL refused: {text}. Check the address of the database.")
    if code == "53400" or "all replication slots are in use" in text:
        return SourceError(f"{text}; raise max_replication_slots, or drop one that nobody uses.")
    return SourceUnavailable(f"PostgreSQL does not answer: {text}")
