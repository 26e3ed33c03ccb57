"""Measures how far a change feed is behind the server's log, and warns before the log is deleted.

MySQL and MariaDB delete their log by age, even if a feed still needs it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.cdc.checks import CaptureCheck
from aegis_cluster.cdc.mysql.connection import account_of, error_of, fetch_rows, variables
from aegis_cluster.cdc.mysql.services import OWN, RDS, RDS_RETENTION, Service

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.progress import LogPosition

WARNING_FRACTION: Final = 0.5
"""The part of the log's retention time at which the connector warns."""
SHORT_RETENTION_S: Final = 3_600
"""A shorter retention time is a warning by itself."""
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


def kept_seconds(connection: Any, service: Service = OWN) -> float | None:
    """Return the age in seconds at which the server deletes its log, or None if it never does.
    Amazon RDS has its own setting, which counts as not set if the user may not read it."""
    if service is RDS:
        rows = [] if error_of(connection, RDS_RETENTION) else fetch_rows(connection, RDS_RETENTION)
        return 3600 * float((rows and rows[0][0]) or 0)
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


def retention_check(connection: Any, service: Service) -> CaptureCheck:
    """Check that the log is kept for longer than a stop of the connector."""
    kept = kept_seconds(connection, service)
    if kept is None or kept >= SHORT_RETENTION_S:
        how = "without limit" if kept is None else f"for {_duration_text(kept)}"
        return CaptureCheck("server", "ok", "retention", f"The server keeps its log {how}.")
    problem = (
        f"The server keeps its log for {_duration_text(kept)}, so a longer stop loses changes."
    )
    remedy = service.setting.format(name="binlog_expire_logs_seconds", value=7 * _DAY_S)
    if service is RDS:
        remedy = "CALL mysql.rds_set_configuration('binlog retention hours', 168)"
        if error_of(connection, RDS_RETENTION):
            problem = (
                "Amazon RDS keeps no binary log by default, and this user may not see the setting."
            )
            remedy += f"; GRANT SELECT ON mysql.rds_configuration TO {account_of(connection)}"
        elif not kept:
            problem = (
                "Amazon RDS deletes the binary log at once, so even a short stop loses changes."
            )
    return CaptureCheck("server", "warning", "retention", problem, remedy)


def bytes_behind(sizes: Mapping[int, int], at: LogPosition) -> int:
    """Return the number of bytes after a place.

    sizes: the sizes of the log's files, by number.
    """
    return max(0, sum(size for file, size in sizes.items() if file >= at.file) - at.offset)


def retention_warning(lag: MySQLLag) -> str | None:
    """Return a warning if the feed is far behind, otherwise None."""
    if not lag.kept_seconds or lag.seconds < WARNING_FRACTION * lag.kept_seconds:
        return None
    return (
        f"The feed has nothing of the last {_duration_text(lag.seconds)} of the server's log; what"
        f" is older than {_duration_text(lag.kept_seconds)} the server deletes"
        " (binlog_expire_logs_seconds; on Amazon RDS, `binlog retention hours`)."
    )


def _duration_text(seconds: float) -> str:
    return rough_duration(round(1000 * seconds))


def short_retention_warning(connection: Any, service: Service) -> str | None:
    check = retention_check(connection, service)
    return check.text if check.level == "warning" else None
