"""The tests of MySQL's binary log run on these servers, which each test starts by settings."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import pytest

from chaos.servers import mariadb_server, mysql_server
from chaos.servers.mariadb_server import MariaDBServer
from chaos.servers.mysql_server import DATABASE
from tests.needs import needs_mariadb, needs_mysql

if TYPE_CHECKING:
    from chaos.servers.mysql_server import MySQLServer

SERVERS = [
    pytest.param(mariadb_server.mariadb, id="mariadb", marks=needs_mariadb),
    *(
        pytest.param(
            partial(mysql_server.mysql, version), id=f"mysql-{version}", marks=needs_mysql(version)
        )
        for version in ("8", "9")
    ),
]
SAMPLED_SERVERS = [
    SERVERS[0],
    *(server._replace(marks=[*server.marks, pytest.mark.release]) for server in SERVERS[1:]),
]
"""CI runs all cases of a test on the first server, and leaves the other servers to a release."""


def captured(server: MySQLServer) -> str:
    """Return the database's address for a user with the rights that docs/reference/cdc.md lists."""
    server.run(
        "CREATE USER IF NOT EXISTS cdc IDENTIFIED BY 'geheim é'",
        f"GRANT SELECT, LOCK TABLES ON {DATABASE}.* TO cdc",
        "GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO cdc",
    )
    return f"mysql://cdc:{quote('geheim é')}@127.0.0.1:{server.port}/{DATABASE}"


def with_gtids(server: Any, number: int) -> Any:
    """Start one of `SERVERS` with GTID replication; `number` is its server id."""
    settings = {"server_id": str(number), "log_slave_updates": "ON"}
    if server is not mariadb_server.mariadb:
        settings |= {"gtid_mode": "ON", "enforce_gtid_consistency": "ON"}
    return server(**settings)


def replicate(primary: MySQLServer, replica: MySQLServer) -> None:
    """Replicate from the beginning of the primary's log."""
    if isinstance(replica, MariaDBServer):
        replica.run(
            "RESET MASTER", "SET GLOBAL gtid_slave_pos = ''",
            "CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_USER = 'root', MASTER_PORT ="
            f" {primary.port}, MASTER_USE_GTID = slave_pos", "START SLAVE",
        )  # fmt: skip
    else:
        replica.run(
            forget(replica), "CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_USER ="
            f" 'root', SOURCE_PORT = {primary.port}, SOURCE_AUTO_POSITION = 1", "START REPLICA",
        )  # fmt: skip


def forget(server: MySQLServer) -> str:
    """Return the statement that resets the server's log and GTIDs."""
    is_new = "9." in server.run("SELECT VERSION()")[0][0]
    return "RESET BINARY LOGS AND GTIDS" if is_new else "RESET MASTER"


def catch_up(primary: MySQLServer, replica: MySQLServer) -> None:
    """Wait until the replica has everything, then stop the replication."""
    if isinstance(replica, MariaDBServer):
        ((at,),) = primary.run("SELECT @@gtid_binlog_pos")
        assert replica.run(f"SELECT MASTER_GTID_WAIT('{at}', 60)") == [(0,)]
        replica.run("STOP SLAVE")
    else:
        ((at,),) = primary.run("SELECT @@GLOBAL.gtid_executed")
        assert replica.run(f"SELECT WAIT_FOR_EXECUTED_GTID_SET('{at}', 60)") == [(0,)]
        replica.run("STOP REPLICA")
