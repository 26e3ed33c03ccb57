"""A table with a rare feature of SQLite does not stop the capture of the others."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.cdc import SourceError, SQLiteSource
from tests.cdc.model import Runner, replayed_tables

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path

WIDE = ", ".join(f"c{number}" for number in range(1_000))
ODD = {
    "wide": (f"CREATE TABLE odd (id INTEGER PRIMARY KEY, {WIDE})", "1001 columns"),
    "collation": (
        "CREATE TABLE odd (k TEXT COLLATE mine PRIMARY KEY) WITHOUT ROWID",
        "no such collation sequence: mine",
    ),
    "function": ("CREATE TABLE odd (k, g AS (my_function(k)))", "unknown function: my_function"),
    "rowids": ("CREATE TABLE odd (rowid, oid, _rowid_)", "no primary key"),
}


def drained(shop: Path, **options: Any) -> Any:
    async def work() -> Any:
        runner = Runner(lambda: SQLiteSource(shop, **options), 1, random.Random(1), crashes=0)
        await runner.drain()
        await runner.die()
        return replayed_tables(runner.feed.changes())

    return asyncio.run(work())


@pytest.fixture
def writer(connection: sqlite3.Connection) -> sqlite3.Connection:
    """This connection has the collation and the function that the odd tables need."""
    connection.create_collation("mine", lambda first, other: (first > other) - (first < other))
    connection.create_function("my_function", 1, str, deterministic=True)
    return connection


@pytest.mark.parametrize("kind", ODD)
def test_a_table_that_cannot_be_captured_is_left_out(
    shop: Path, writer: sqlite3.Connection, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    sql, reason = ODD[kind]
    writer.execute(sql)
    assert [*drained(shop)] == ["users"]
    assert [record.message for record in caplog.records if reason in record.message]
    writer.execute("INSERT INTO odd DEFAULT VALUES" if kind != "collation" else "SELECT 1")
    assert writer.execute("SELECT count(*) FROM _aegis_cdc_log WHERE op = 'c'").fetchone() == (0,)


def test_a_selected_table_that_cannot_be_captured_is_refused(
    shop: Path, writer: sqlite3.Connection
) -> None:
    writer.execute(ODD["function"][0])
    with pytest.raises(SourceError, match="'odd' of shop cannot be captured: unknown function"):
        drained(shop, tables=["users", "odd"])
    assert [*drained(shop, tables=["users"])] == ["users"]


def test_a_table_is_left_out_while_it_cannot_be_captured(
    shop: Path, writer: sqlite3.Connection
) -> None:
    """It is captured again once its odd column is dropped."""

    async def work() -> None:
        runner = Runner(lambda: SQLiteSource(shop), 1, random.Random(1), crashes=0)
        writer.execute("INSERT INTO orders VALUES (1, 1, 1.5)")
        await runner.drain()
        assert [*replayed_tables(runner.feed.changes())] == ["orders", "users"]
        writer.execute("ALTER TABLE orders ADD COLUMN g AS (my_function(id))")
        await runner.drain()
        assert [*replayed_tables(runner.feed.changes())] == ["users"]
        writer.execute("ALTER TABLE orders DROP COLUMN g")
        await runner.drain()
        await runner.die()
        assert [*replayed_tables(runner.feed.changes())] == ["orders", "users"]

    asyncio.run(work())


@pytest.mark.slow
def test_keys_that_are_not_utf_8_are_captured(shop: Path, connection: sqlite3.Connection) -> None:
    """A snapshot continues after the last key that it has read."""
    connection.execute("CREATE TABLE odd (k TEXT, n, PRIMARY KEY (k, n)) WITHOUT ROWID")
    for number in range(120):
        connection.execute(
            "INSERT INTO odd VALUES (CAST(? AS TEXT), ?)", (b"\xff%d" % number, number)
        )

    async def work() -> None:
        runner = Runner(lambda: SQLiteSource(shop), 2, random.Random(3), crashes=0.1)
        for _ in range(40):
            await runner.step()
        await runner.drain()
        await runner.die()
        found = replayed_tables(runner.feed.changes())["odd"]
        assert {row["k"][1] for row in found} == {f"\udcff{number}" for number in range(120)}

    asyncio.run(work())


def test_the_log_of_changes_is_trimmed_when_the_database_is_quiet(
    shop: Path, connection: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many writers have no busy timeout, so they fail while another connection writes."""
    now = [100.0]
    clock = SimpleNamespace(monotonic=lambda: now[0])
    monkeypatch.setattr("aegis_cluster.cdc.sqlite.source.system", clock)
    monkeypatch.setattr("aegis_cluster.cdc.sqlite.source.IDLE_S", 0)

    def logged() -> int:
        found = connection.execute("SELECT count(*) FROM _aegis_cdc_log").fetchone()
        return int(found[0])

    async def work() -> None:
        runner = Runner(lambda: SQLiteSource(shop), 1, random.Random(1), crashes=0)
        await runner.drain()

        async def write(count: int) -> None:
            """Write a row every 0.1 s, which is read at once."""
            for _ in range(count):
                connection.execute("INSERT INTO orders VALUES (NULL, 1, 1)")
                await runner.step()
                now[0] += 0.1

        await write(100)
        assert logged() >= 100
        now[0] += 1
        await runner.step()
        assert logged() == 0
        # A long log is trimmed, too.
        monkeypatch.setattr("aegis_cluster.cdc.sqlite.source.TRIM_ROWS", 70)
        await write(100)
        assert 0 < logged() < 100
        await runner.die()
        assert logged() == 0

    asyncio.run(work())


def test_tables_may_swap_their_names(shop: Path, writer: sqlite3.Connection) -> None:
    async def work() -> Any:
        runner = Runner(lambda: SQLiteSource(shop), 1, random.Random(1), crashes=0)
        await runner.drain()
        writer.executescript(
            "ALTER TABLE users RENAME TO spare; ALTER TABLE orders RENAME TO users;"
            "ALTER TABLE spare RENAME TO orders; INSERT INTO users VALUES (7, 1, 2.5)"
        )
        await runner.drain()
        await runner.die()
        return replayed_tables(runner.feed.changes())

    ids = {name: [row["id"][1] for row in rows] for name, rows in asyncio.run(work()).items()}
    assert ids == {"orders": [1, 2], "users": [7]}
