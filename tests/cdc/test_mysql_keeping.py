"""A MySQL feed reports how far it is behind, and warns before the server deletes its log."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import nullcontext
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.cdc import MySQLLag, MySQLSource
from aegis_cluster.cdc.mysql.progress import Place, Progress
from aegis_cluster.cdc.mysql.reader import Reader, _Piece
from aegis_cluster.cdc.mysql.retention import concern
from aegis_cluster.cdc.mysql.tables import Table
from aegis_cluster.cdc.source import PartitionPoint
from aegis_cluster.cdc.table_choice import TableChoice
from aegis_cluster.cli.cdc_commands import _described
from aegis_cluster.errors import SourceUnavailable
from tests.cdc.mysql_servers import SERVERS, captured

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.testing.mysql_server import MySQLServer

DAY = 86_400


@pytest.mark.parametrize(
    ("lag", "said"),
    [
        (MySQLLag(10**9, 3 * DAY, 7 * DAY), None),
        (
            MySQLLag(10**9, 4 * DAY, 7 * DAY),
            "last 4.0 days of the server's log; what is older than 7",
        ),
        (MySQLLag(10**9, 5400, 7200), "nothing of the last 90.0 minutes"),
        (MySQLLag(10**9, 400 * DAY, None), None),
    ],
)
def test_a_warning_comes_at_half_of_the_retention_time(lag: MySQLLag, said: str | None) -> None:
    found = concern(lag)
    assert found is None if said is None else said in str(found)


def test_the_status_line_shows_what_is_left_to_read() -> None:
    state = {"role": "running", "holder": "x:1", "silent_s": 0.1, "is_current": True}
    told = {"feed": "shop", "records": 3, "partitions": 1, "snapshot": None, "error": None}
    lag = {f"lag_{name}": value for name, value in MySQLLag(1200, 1.5, DAY)._asdict().items()}
    described = _described({**state, **told, **lag})
    assert described.endswith("1.5 s behind; 1.2 KB of the server's log to read")


class Halfway(Reader):
    """This reader has no server, and is at a place between two transactions of its log."""

    def __init__(self, names: list[str], lost: str | None, unread: list[str]) -> None:
        at = Place(1, 100)
        self._control, self._again_if_lost, self._name = None, True, "shop"
        self._wanted = TableChoice()
        self._there = {name: Table(name, "InnoDB", 1, (("x", "int"),), ()) for name in names}
        self._added, self._requests, self._batches = [], deque(), deque()
        self._position, self._marked, self._marked_at, self._changed_at = (0, 0), at, 0, 0
        self._later, self._done, self._rows_max, self._stop = 0, 0, 100, None
        self._piece, self._maps, self._is_new = None, {}, True
        self._progress = Progress("", at, reading=None, asked=["t40"])
        self._stream: Any = SimpleNamespace(
            at=at, needed=at, gtids_needed="", has_altered=False, is_between=True,
            lost=lost, unread=unread,
        )  # fmt: skip
        self._reader: Any = SimpleNamespace(
            snapshot=lambda _: nullcontext(at), rows=lambda _: iter([({"x": 1}, [])])
        )
        self.turns: list[str | None] = []

    def _begin_now(self, number: int = 0) -> None:
        self._progress = Progress("", self._stream.at, number=number)

    def _read_on(self) -> None:
        self.turns.append(self._turn())


@pytest.mark.parametrize("why", ["lost", "many"])
def test_all_tables_are_read_again_even_if_rows_of_one_were_waiting(
    why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those rows are older than the new beginning."""
    monkeypatch.setattr("aegis_cluster.cdc.mysql.reader.check_server", lambda _: None)
    names = [f"t{number}" for number in range(10, 70)]
    reader = Halfway(names, *(("a reason", []) if why == "lost" else (None, names)))
    waiting, at = reader._there["t40"], reader._stream.at
    reader._piece = _Piece(waiting, at, [], None, None, True, None, None)
    while not reader.turns:
        reader._between()
    assert reader.turns == ["t10"]


def test_the_mark_after_a_table_without_a_key_has_the_tables_altered_meanwhile() -> None:
    """Otherwise they are forgotten if the connector then crashes."""
    reader = Halfway(["t40", "u"], None, ["u"])
    reader._whole = reader._all_of(reader._there["t40"])
    while not (marks := [batch.mark for batch in reader._batches if batch.mark]):
        reader._step()
    progress, _ = Progress.found([PartitionPoint((1, 1), marks[0])])
    assert progress is not None
    assert "u" in progress.asked
    while not reader.turns:
        reader._between()
    assert reader.turns == ["u"]


def test_large_rows_without_a_key_come_in_small_batches() -> None:
    """One batch would need the memory of all of them at once."""
    table = Table("t", "InnoDB", 10, (("x", "longtext"),), ())
    rows = [({"x": "x" * 500_000}, []) for _ in range(10)]
    reader: Any = SimpleNamespace(
        _reader=SimpleNamespace(
            snapshot=lambda _: nullcontext(Place(1, 4)), rows=lambda _: iter(rows)
        ),
        _stream=SimpleNamespace(at=Place(1, 4), is_between=True),
        _rows_max=100_000, _is_new=True, _maps={}, _progress=SimpleNamespace(reading=""), _done=0,
        _read_changes=lambda _, found: found, _finish=lambda _: None,
    )  # fmt: skip
    sizes = [len(batch.changes) for batch in Reader._all_of(reader, table) if batch]
    assert sum(sizes) == 10
    assert max(sizes) <= 3


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("kind", SERVERS)
def test_lag_and_warning_measure_the_unread_part_of_the_log(
    kind: Callable[..., MySQLServer],
) -> None:
    async def play(server: MySQLServer) -> None:
        source, point = MySQLSource(captured(server)), PartitionPoint((0, 0), b"")
        await source.open("cluster/shop", [point], 1)
        while (batch := await source.read()).more:
            point = PartitionPoint(batch.position or point.position, batch.mark or point.mark)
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
        assert "last 2.5 hours of the server's log" in str(await source.tend())
        await source.close()
        # A closed source can still ask the server.
        assert "last 2.5 hours" in str(await source.tend())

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
        await source.open("cluster/shop", [PartitionPoint((0, 0), b"")], 1)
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
        url, point = captured(server), PartitionPoint((0, 0), b"")
        server.run("SET GLOBAL log_output = 'TABLE'", "SET GLOBAL general_log = ON")
        source = MySQLSource(url, tables="keyed")
        await source.open("cluster/shop", [point], 10)
        server.run("INSERT INTO keyed VALUES (100), (7000)")
        server.run("DELETE FROM keyed WHERE id = 5")
        found = [change for change in await all_of(source) if change.op == "r"]
        assert {change.key["id"] for change in found} >= {*range(50)} - {5}
        statements = server.run("SELECT CONVERT(argument USING utf8mb4) FROM mysql.general_log")
        assert not [one for (one,) in statements if one.upper().startswith(("LOCK", "FLUSH"))]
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
