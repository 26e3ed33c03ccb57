"""Checks that the server's log has all changes of the captured databases, and where it ends."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cdc.checks import CaptureCheck, precondition, require
from aegis_cluster.cdc.mysql.connection import fetch_rows, import_driver, is_mariadb, variables
from aegis_cluster.cdc.mysql.progress import LogPosition, file_number
from aegis_cluster.cdc.mysql.services import service_of
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.scope import Scope

_NEEDED: Final = {
    "log_bin": "ON", "binlog_format": "ROW", "binlog_row_image": "FULL",
    "binlog_row_metadata": "FULL",
}  # fmt: skip
_LOGS_REPLICATED: Final = ("log_slave_updates", "log_replica_updates")


def check_server(connection: Any) -> None:
    """Check the server's settings. Raises `SourceError` if its log would lack changes."""
    require(server_checks(connection))


def server_checks(connection: Any) -> Iterator[CaptureCheck]:
    service = service_of(connection)
    settings = variables(connection, *_NEEDED)
    for name, needed in _NEEDED.items():
        what = f"The server has {name} = {settings.get(name)}."
        if name not in settings:
            what = f"The server has no {name}."
            do = "MariaDB 10.5 or MySQL 8.0.14 is needed."
        elif name == "log_bin":
            do = service.binlog
        else:
            do = service.setting.format(name=name, value=needed)
            do += " Open sessions keep the old value."
        yield precondition("server", name, what, do, holds=settings.get(name, "").upper() == needed)


def check_replication(connection: Any) -> str:
    """Raise `SourceError` if the server applies changes of others without logging them. Returns a
    text that changes whenever it has done so, as far as the server shows."""
    settings = variables(connection, *_LOGS_REPLICATED, "wsrep_on")
    if "OFF" not in map(settings.get, _LOGS_REPLICATED):
        return ""
    if settings.get("wsrep_on") == "ON" or _is_replicating(connection):
        raise SourceError(
            "The server is a replica, and its log lacks the changes of its primary: start it with"
            " log_slave_updates (MySQL: log_replica_updates), or capture the primary."
        )
    return applied_position(connection)


def applied_position(connection: Any) -> str:
    """Return a text for how far MariaDB has applied the changes of others. It is never empty."""
    gtid = fetch_rows(connection, "SELECT @@gtid_slave_pos")[0][0] if is_mariadb(connection) else ""
    return f"at {gtid}"


def _is_replicating(connection: Any) -> bool:
    if is_mariadb(connection):  # its SHOW SLAVE STATUS needs one more privilege
        status = dict(fetch_rows(connection, "SHOW GLOBAL STATUS LIKE 'Slaves_running'"))
        return int(status.get("Slaves_running", 0)) > 0
    channels = _show(connection, "SHOW SLAVE STATUS", "SHOW REPLICA STATUS")
    return any("Yes" in channel[10:12] for channel in channels)  # its receiver and its applier


def check_filters(connection: Any, scope: Scope) -> str | None:
    """Raise `SourceError` if the server leaves a captured database out of its log. Returns a
    warning if it leaves out others."""
    only, ignored = (
        {*map(scope.normalized, text.split(","))} - {""} for text in _status(connection)[2:4]
    )
    for database in scope.databases:
        if database not in only if only else database in ignored:
            raise SourceError(
                f"The server does not log the database {database}: remove binlog_do_db and"
                " binlog_ignore_db from its configuration."
            )
    if not only and not ignored:
        return None
    return (
        "The server has binlog_do_db or binlog_ignore_db. It does not log TRUNCATE and ALTER of a"
        " captured table if the session's default database is left out, so these are missed."
    )


def log_end(connection: Any) -> LogPosition:
    """Return the place where the server's log ends."""
    name, offset, *_ = _status(connection)
    return LogPosition(file_number(name), int(offset))


def log_files(connection: Any) -> dict[int, tuple[str, int]]:
    """Return the names and sizes of the log's files, by their numbers."""
    rows = fetch_rows(connection, "SHOW BINARY LOGS")
    return {file_number(name): (name, int(size)) for name, size, *_ in rows}


def _status(connection: Any) -> Any:
    return _show(connection, "SHOW MASTER STATUS", "SHOW BINARY LOG STATUS")[0]


def _show(connection: Any, older: str, newer: str) -> list[Any]:
    """Run a statement that MySQL 8.4 has renamed."""
    try:
        return fetch_rows(connection, older)
    except import_driver().ProgrammingError:
        return fetch_rows(connection, newer)
