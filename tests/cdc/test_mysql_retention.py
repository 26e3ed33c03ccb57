"""A MySQL feed reports how far it is behind, and warns before the server deletes its log."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.cdc import MySQLLag, MySQLSource
from aegis_cluster.cdc.mysql.retention import retention_warning
from aegis_cluster.cdc.source import PartitionResumeState
from aegis_cluster.cli.cdc_commands import _described
from aegis_cluster.errors import SourceUnavailable
from tests.cdc.mysql_servers import SERVERS, captured

if TYPE_CHECKING:
    from collections.abc import Callable

    from chaos.servers.mysql_server import MySQLServer

DAY = 86_400


@pytest.mark.parametrize(
    ("lag", "said"),
    [
        (MySQLLag(10**9, 3 * DAY, 7 * DAY), None),
        (
            MySQLLag(10**9, 4 * DAY, 7 * DAY),
            "last 4 d of the server's log; what is older than 7",
        ),
        (MySQLLag(10**9, 5400, 7200), "nothing of the last 90 min"),
        (MySQLLag(10**9, 400 * DAY, None), None),
    ],
)
def test_a_warning_comes_at_half_of_the_retention_time(lag: MySQLLag, said: str | None) -> None:
    found = retention_warning(lag)
    assert found is None if said is None else said in str(found)


def test_the_status_line_shows_what_is_left_to_read() -> None:
    state = {"role": "running", "holder": "x:1", "silent_s": 0.1, "is_current": True}
    reported = {"feed": "shop", "records": 3, "partitions": 1, "snapshot": None, "error": None}
    lag = {f"lag_{name}": value for name, value in MySQLLag(1200, 1.5, DAY)._asdict().items()}
    described = _described({**state, **reported, **lag})
    assert described.endswith("1.5 s behind; 1.2 KB of the server's log to read")


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("kind", SERVERS)
def test_lag_and_warning_measure_the_unread_part_of_the_log(
    kind: Callable[..., MySQLServer],
) -> None:
    async def play(server: MySQLServer) -> None:
        source, point = MySQLSource(captured(server)), PartitionResumeState((0, 0), b"")
        await source.open("cluster/shop", [point], 1)
        while (batch := await source.read()).more:
            point = PartitionResumeState(batch.position or point.position, batch.mark or point.mark)
        lag = await source.lag()
        assert (lag.bytes, lag.seconds) == (0, 0)
        assert lag.kept_seconds == 10_000
        assert await source.tend() is None
        await source.close()
        inserts = (f"INSERT INTO t VALUES ({n}, REPEAT('x', 1000))" for n in range(50))
        server.run("SET timestamp = UNIX_TIMESTAMP() - 9000", *inserts)
        await source.open("cluster/shop", [point], 1)
        while not (batch := await source.read()).changes:
            pass
        lag = await source.lag()
        assert 20_000 < lag.bytes < 70_000
        assert 8_900 < lag.seconds < 9_500
        assert "last 2 h of the server's log" in str(await source.tend())
        await source.close()
        # A closed source can still ask the server.
        assert "last 2 h" in str(await source.tend())

    with kind(binlog_expire_logs_seconds="10000") as server:
        server.run("CREATE TABLE t (id INT PRIMARY KEY, x TEXT)")
        asyncio.run(play(server))


async def read_on(source: MySQLSource) -> None:
    while True:
        await source.read()


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("kind", SERVERS)
def test_a_mysql_server_can_stop_while_a_connector_is_idle(
    kind: Callable[..., MySQLServer],
) -> None:
    """The source is open, but nothing reads from it because the feed is unavailable."""

    async def play(server: MySQLServer) -> None:
        source = MySQLSource(captured(server))
        await source.open("cluster/shop", [PartitionResumeState((0, 0), b"")], 1)
        await asyncio.to_thread(server.stop)
        assert "Forcing close of thread" not in (server.directory / "error.log").read_text()
        with pytest.raises(SourceUnavailable):
            await read_on(source)
        await source.close()

    with kind() as server:
        server.run("CREATE TABLE t (id INT PRIMARY KEY)")
        asyncio.run(play(server))


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("kind", SERVERS)
def test_a_mysql_snapshot_does_not_block_other_sessions(kind: Callable[..., MySQLServer]) -> None:
    async def play(server: MySQLServer) -> None:
        url, point = captured(server), PartitionResumeState((0, 0), b"")
        server.run("SET GLOBAL log_output = 'TABLE'", "SET GLOBAL general_log = ON")
        source = MySQLSource(url, tables="keyed")
        await source.open("cluster/shop", [point], 10)
        server.run("INSERT INTO keyed VALUES (100), (7000)")
        server.run("DELETE FROM keyed WHERE id = 5")
        found = [change for change in await all_of(source) if change.op == "r"]
        assert {change.key["id"] for change in found} >= {*range(50)} - {5}
        statements = server.run("SELECT CONVERT(argument USING utf8mb4) FROM mysql.general_log")
        assert not [
            statement
            for (statement,) in statements
            if statement.upper().startswith(("LOCK", "FLUSH"))
        ]
        await source.close()

        source = MySQLSource(url, tables="keyless")
        await source.open("cluster/other", [point], 10)
        while not any(change.op == "r" for change in (await source.read()).changes):
            pass
        # The source has not returned the other rows yet, but has already read them from the server.
        server.run("SET lock_wait_timeout = 5", "ALTER TABLE keyless ADD y INT")
        assert sum(change.op == "r" for change in await all_of(source)) == 40 + 50
        await source.close()

    with kind() as server:
        numbers = ", ".join(f"({n})" for n in range(50))
        for table in ("keyed (id INT PRIMARY KEY)", "keyless (id INT)"):
            server.run(f"CREATE TABLE {table}", f"INSERT INTO {table.split()[0]} VALUES {numbers}")
        asyncio.run(play(server))


async def all_of(source: MySQLSource) -> list[Any]:
    found: list[Any] = []
    while (batch := await source.read()).more:
        found += batch.changes
    return found
