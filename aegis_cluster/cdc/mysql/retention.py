"""Measures how far a change feed is behind the server's log, and warns before the log is deleted.

MySQL and MariaDB delete their log by age, even if a feed still needs it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.cdc.mysql.connection import variables

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.progress import LogPosition

WARN_AT: Final = 0.5
"""The part of the log's retention time at which the connector warns."""
_DAY_S: Final = 86_400


class MySQLLag(NamedTuple):
    """The lag of a feed behind the server's log.

    bytes: the unread bytes of the log.
    seconds: the greatest possible age of the first of them; 0: there are none.
    kept_seconds: the age at which the server deletes its log; None: never.
    """

    bytes: int
    seconds: float
    kept_seconds: float | None


def kept_seconds(connection: Any) -> float | None:
    """Return the age in seconds at which the server deletes its log, or None if it never does."""
    settings = variables(
        connection,
        "binlog_expire_logs_seconds",
        "expire_logs_days",
        "binlog_expire_logs_auto_purge",
    )
    if settings.get("binlog_expire_logs_auto_purge") == "OFF":
        return None
    seconds = float(settings.get("binlog_expire_logs_seconds", 0))
    return seconds or _DAY_S * float(settings.get("expire_logs_days", 0)) or None


def bytes_behind(sizes: Mapping[int, int], at: LogPosition) -> int:
    """Return the number of bytes after a place.

    sizes: the sizes of the log's files, by number.
    """
    return max(0, sum(size for file, size in sizes.items() if file >= at.file) - at.offset)


def retention_warning(lag: MySQLLag) -> str | None:
    """Return a warning if the feed is far behind, otherwise None."""
    if lag.kept_seconds is None or lag.seconds < WARN_AT * lag.kept_seconds:
        return None
    return (
        f"The feed has nothing of the last {_text(lag.seconds)} of the server's log; what is older"
        f" than {_text(lag.kept_seconds)} the server deletes (binlog_expire_logs_seconds)."
    )


def _text(seconds: float) -> str:
    for name, size in (("days", _DAY_S), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.1f} {name}"
    return f"{seconds:.0f} seconds"
