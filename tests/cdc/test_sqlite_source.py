"""An SQLite source returns its changes in batches."""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import TYPE_CHECKING, Any

from aegis_cluster.cdc import SQLiteSource
from aegis_cluster.cdc.feed_sender import FeedSender
from aegis_cluster.cdc.source import PartitionResumeState
from tests.cdc.model import MemoryFeed

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path


def test_confirming_the_last_batch_confirms_those_before_it(
    shop: Path, connection: sqlite3.Connection
) -> None:
    """Tables without rows have nothing to send, so their batches are sent together."""
    connection.execute("CREATE TABLE a (id INTEGER PRIMARY KEY)")
    connection.execute("CREATE TABLE b (id INTEGER PRIMARY KEY)")

    async def work() -> None:
        source = SQLiteSource(shop)
        await source.open("cluster/shop", [PartitionResumeState((0, 0), b"")], 100)
        try:
            batch = await source.read()
            while batch.more:
                batch = await source.read()
            await source.confirm(batch.token)
        finally:
            await source.close()

    asyncio.run(work())
    left = connection.execute("SELECT name FROM _aegis_cdc_snapshots WHERE NOT done")
    assert left.fetchall() == []


def test_a_table_removed_from_the_selection_is_left_out_at_once(
    shop: Path, connection: sqlite3.Connection
) -> None:
    """Its earlier changes are left out too: one of them may be a row that no feed can hold."""

    async def keys(source: SQLiteSource, position: tuple[int, int]) -> list[Any]:
        await source.open("cluster/shop", [PartitionResumeState(position, b"")], 100)
        try:
            found, more = [], True
            while more:
                batch = await source.read()
                found += [(change.source.table, change.record_key) for change in batch.changes]
                more = batch.more
            await source.confirm(batch.token)
            return found
        finally:
            await source.close()

    async def work() -> None:
        assert len(await keys(SQLiteSource(shop), (0, 0))) == 2
        connection.execute("INSERT INTO orders VALUES (7, 1, 9.5)")
        connection.execute("INSERT INTO users VALUES (3, 'Cy', NULL)")
        some = SQLiteSource(shop, tables=["users"])
        assert await keys(some, (1, 5)) == [("users", b'{"id":3}')]

    asyncio.run(work())


def test_the_trimmed_log_leaves_no_deleted_row_in_the_file(
    shop: Path, connection: sqlite3.Connection
) -> None:
    async def work() -> None:
        source = SQLiteSource(shop)
        await source.open("cluster/shop", [PartitionResumeState((0, 0), b"")], 100)
        try:
            connection.execute("PRAGMA secure_delete = ON")
            connection.execute("INSERT INTO users VALUES (3, 'Forgotten', NULL)")
            connection.execute("DELETE FROM users WHERE id = 3")
            while (batch := await source.read()).more:
                pass
            await source.confirm(batch.token)
        finally:
            await source.close()

    asyncio.run(work())
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    assert b"Forgotten" not in shop.read_bytes()


def test_large_changes_come_in_small_batches(shop: Path, connection: sqlite3.Connection) -> None:
    """One batch would need the memory of all of them at once."""

    async def work() -> None:
        source = SQLiteSource(shop)
        await source.open("cluster/shop", [PartitionResumeState((0, 0), b"")], 1_000)
        try:
            while (await source.read()).more:
                pass
            connection.execute("BEGIN")
            for number in range(10):
                connection.execute("INSERT INTO orders VALUES (?, 1, ?)", (number, b"x" * 500_000))
            connection.execute("COMMIT")
            sizes: list[int] = []
            ends: list[bool] = []
            while sum(sizes) < 10:
                batch = await source.read()
                sizes.append(len(batch.changes))
                ends += [change.is_last for change in batch.changes]
            assert max(sizes) <= 3
            assert ends == [False] * 9 + [True]
        finally:
            await source.close()

    asyncio.run(work())


def test_a_long_query_of_the_application_leaves_no_lock_behind(
    shop: Path, connection: sqlite3.Connection
) -> None:
    """Without a WAL, the log cannot be trimmed while another process reads."""

    async def work() -> None:
        source = SQLiteSource(shop)
        await source.open("cluster/shop", [PartitionResumeState((0, 0), b"")], 100)
        try:
            batch = await source.read()
            while batch.more:
                batch = await source.read()
            await source.confirm(batch.token)
            with closing(connection.execute("SELECT * FROM users")) as reading:
                reading.fetchone()
                await source._run(lambda: source._opened()._trim(force=True))
            connection.execute("PRAGMA busy_timeout = 0")
            connection.execute("INSERT INTO users VALUES (3, 'Cy', NULL)")
            assert len((await source.read()).changes) == 1
        finally:
            await source.close()

    asyncio.run(work())


def test_a_chunk_of_short_rows_fits_into_one_frame(
    shop: Path, connection: sqlite3.Connection
) -> None:
    """Otherwise some of them would be repeated after a crash."""
    connection.execute(
        "WITH RECURSIVE n(id) AS (SELECT 3 UNION ALL SELECT id + 1 FROM n WHERE id < 25000)"
        " INSERT INTO users (id) SELECT id FROM n"
    )
    frames: list[int] = []

    async def work() -> None:
        feed = MemoryFeed(1, lambda: frames.append(1) is not None)
        sender = FeedSender(feed, feed, feed.points)  # type: ignore[arg-type]
        source = SQLiteSource(shop)
        await source.open("cluster/shop", feed.points, 1_000_000)
        try:
            batch = await source.read()
            while batch.mark is None:
                batch = await source.read()
            await sender.send(batch)
        finally:
            await source.close()

    asyncio.run(work())
    assert len(frames) == 1
