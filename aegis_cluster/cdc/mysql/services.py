"""Recognizes managed services of MySQL, which allow neither `SET GLOBAL` nor an option file."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from aegis_cluster.cdc.mysql.connection import error_of, variables

RDS_RETENTION: Final = (
    "SELECT value FROM mysql.rds_configuration WHERE name = 'binlog retention hours'"
)


class Service(NamedTuple):
    """binlog: turns the binary log on.
    setting: gives the variable `{name}` a `{value}`.
    """

    name: str
    binlog: str
    setting: str


OWN: Final = Service(
    "",
    "Start the server with log_bin, also in the server's configuration.",
    "Run SET GLOBAL {name} = {value}, and put that into the server's configuration.",
)
RDS: Final = Service(
    "Amazon RDS",
    "Turn on automated backups. For Aurora, set binlog_format = ROW in the parameter group.",
    "Set {name} = {value} in the parameter group.",
)
CLOUD_SQL: Final = Service(
    "Cloud SQL",
    "Turn on binary logging in the instance's settings.",
    "Set the database flag {name} = {value}.",
)


def service_of(connection: Any) -> Service:
    settings = variables(connection, "basedir", "aurora_version", "version")
    if "-google" in settings.get("version", ""):
        return CLOUD_SQL
    is_rds = "aurora_version" in settings or "rdsdbbin" in settings.get("basedir", "")
    return RDS if is_rds or not error_of(connection, RDS_RETENTION) else OWN
