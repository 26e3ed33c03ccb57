"""Programs with a state outside the cluster go on from the point of the backup, or say why not."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
from contextlib import asynccontextmanager, closing

import pytest

from aegis_cluster import Message, StreamingEngine
from aegis_cluster.cdc import CDCEngine, SourceError, SQLiteSource, SQLiteTarget
from aegis_cluster.stream import Count, StreamProcessor
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(10 * WAIT_MAX_S)]


def opened(directory):
    return StreamingEngine.open(directory, request_timeout=WAIT_MAX_S)


async def until(read, wanted):
    async with asyncio.timeout(WAIT_MAX_S):
        while await read() != wanted:  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.02)


async def restore(site):
    await asyncio.to_thread(site.restore_embedded)


def test_a_processor_does_not_use_state_files_that_are_newer_than_the_backup(site, tmp_path):
    async def count(engine, clicks):
        processor = StreamProcessor(None, "counter", state_dir=tmp_path / "state")
        processor.source("clicks").aggregate(Count(), name="counts").sink("counts")
        await engine.publish_many("clicks", [Message(key="ann", payload=1)] * clicks)
        async with await processor.start(engine):

            async def lag():
                return sum((await engine.group("counter").lag()).values())

            await until(lag, 0)
        return (await engine.history("counts", 1))[-1].payload

    async def main():
        async with opened(site.old) as engine:
            for topic in ("clicks", "counts"):
                await engine.create_topic(topic)
            assert await count(engine, 3) == 3
            await engine.backup(site.backups)
            assert await count(engine, 4) == 7
        await restore(site)
        async with opened(site.new) as engine:
            assert await count(engine, 5) == 8

    asyncio.run(main())


def ids_in(path):
    with closing(sqlite3.connect(path)) as connection:
        tables = connection.execute("SELECT 1 FROM sqlite_master WHERE name = 't'").fetchall()
        return [n for (n,) in connection.execute("SELECT id FROM t ORDER BY id")] if tables else []


@asynccontextmanager
async def mirrored(directory, source, copy, wanted):
    """Capture until the mirror has these rows, and give the block the engine."""
    async with opened(directory) as engine:
        async with CDCEngine(engine, source) as cdc, cdc.apply_to(SQLiteTarget(copy)) as mirror:

            async def ids():
                await mirror.caught_up()
                return await asyncio.to_thread(ids_in, copy)

            await until(ids, wanted)
        yield engine


async def operations(engine):
    return [m.payload["op"] for m in await engine.history("shop", 100) if m.payload is not None]


@pytest.mark.parametrize("went_on", [False, True])
def test_a_feed_of_sqlite_goes_on_or_reads_all_rows_again(site, tmp_path, went_on):
    shop, copy, kept = tmp_path / "shop.db", tmp_path / "copy.db", tmp_path / "kept.db"

    async def main(database):
        database.executescript("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)")
        async with mirrored(site.old, SQLiteSource(shop), copy, [1]) as engine:
            await engine.backup(site.backups)
        shutil.copy(copy, kept)
        database.execute("INSERT INTO t VALUES (2)")
        if went_on:
            async with mirrored(site.old, SQLiteSource(shop), copy, [1, 2]):
                pass
        await restore(site)
        for number in (3, 4):
            database.execute(f"INSERT INTO t VALUES ({number})")
            wanted = [*range(1, number + 1)]
            async with mirrored(site.new, SQLiteSource(shop), kept, wanted) as engine:
                assert (await operations(engine)).count("t") == went_on
        if went_on:
            with pytest.raises(SourceError, match="the target has later changes"):
                async with mirrored(site.new, SQLiteSource(shop), copy, wanted):
                    pass

    with closing(sqlite3.connect(shop, isolation_level=None)) as database:
        asyncio.run(main(database))
