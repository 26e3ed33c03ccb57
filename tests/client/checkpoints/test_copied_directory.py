"""State files, mirrors and captured databases notice a directory that was put back."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from aegis_cluster import TopicConfig
from aegis_cluster.cdc import (
    CDCEngine,
    OutboxConfig,
    PostgresSource,
    SourceError,
    SQLiteSource,
    SQLiteTarget,
)
from aegis_cluster.errors import OffsetOutOfRange
from aegis_cluster.stream import StreamProcessor, Sum
from aegis_cluster.testing.postgres_server import postgres
from tests.cdc.test_verify_servers import execute
from tests.client.checkpoints.conftest import expire, until
from tests.needs import needs_postgres

pytestmark = pytest.mark.slow


def sql(path, statement):
    with closing(sqlite3.connect(path, timeout=60)) as db, db:
        return db.execute(statement).fetchall()


async def payloads(engine, topic, count):
    async with engine.subscribe(topic, start="earliest") as subscriber:
        return [(await anext(subscriber)).payload for _ in range(count)]


@pytest.mark.parametrize("is_old", [False, True])
def test_a_state_file_is_restored_also_once_its_changelog_has_grown(
    directory, tmp_path, caplog, is_old
):
    async def sell(engine, state_dir, *totals):
        for file in (tmp_path / state_dir).rglob("*.sqlite") if is_old else ():
            sql(file, "DELETE FROM about WHERE name LIKE 'fingerprint%'")
        processor = StreamProcessor(None, "revenue", state_dir=tmp_path / state_dir)
        processor.source("orders").aggregate(Sum("total"), name="sum").sink("sums")
        for topic in ("orders", "sums"):
            await engine.create_topic(topic, partitions=1, exist_ok=True)
        async with await processor.start(engine):
            for total in totals:
                receipt = await engine.publish("orders", {"total": total}, key=f"key {total % 2}")
                sums = await payloads(engine, "sums", receipt.offset + 1)
        return sums

    directory(sell, "here", 1)
    directory.copy()
    assert directory(sell, "here", 101) == [1, 102]
    directory.put_back()
    directory(sell, "elsewhere", 2, 2, 2)
    assert directory(sell, "here", 3) == [1, 2, 4, 6, 4]
    assert caplog.text.count("is restored from its changelog") == 1


async def captured(engine, source, path, ids):
    """Run a connector and a mirror until that has these rows."""
    async with CDCEngine(engine, source, topic=TopicConfig(partitions=2)) as cdc:
        assert (await cdc.verify()).verdict == "equal"
        async with cdc.apply_to(SQLiteTarget(path)) as mirror:
            await mirror.caught_up()
    assert sql(path, "SELECT id FROM t ORDER BY id") == [(n,) for n in ids]


def test_a_sqlite_file_is_read_again_and_its_mirror_stops(directory, tmp_path):
    shop, copy = tmp_path / "shop.db", tmp_path / "copy.db"
    sql(shop, "CREATE TABLE t (id INTEGER PRIMARY KEY)")
    sql(shop, "INSERT INTO t VALUES (1)")
    directory(captured, SQLiteSource(shop), copy, [1])
    directory.copy()
    sql(shop, "INSERT INTO t VALUES (2)")
    directory(captured, SQLiteSource(shop), copy, [1, 2])
    directory.put_back()
    sql(shop, "INSERT INTO t VALUES (3)")
    with pytest.raises(SourceError, match=r"another history.*empty its tables"):
        directory(captured, SQLiteSource(shop), copy, [])
    assert sql(copy, "SELECT count(*) FROM t") == [(2,)]
    for table in ("t", "aegis_cdc_offsets"):
        sql(copy, f"DELETE FROM {table}")
    directory(captured, SQLiteSource(shop), copy, [1, 2, 3])


@needs_postgres()
@pytest.mark.processes
def test_a_feed_of_postgres_stops_if_its_slot_has_gone_on(directory, tmp_path):
    async def confirm(engine, server, number):
        execute(server, f"INSERT INTO t VALUES ({number})")
        ((written,),) = execute(server, "SELECT pg_current_wal_lsn()::text")

        async def is_confirmed():
            slots = f"SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn >= '{written}'"
            return execute(server, slots)

        async with CDCEngine(engine, PostgresSource(server.dsn)):
            await until(is_confirmed)

    async def run(engine, server):
        async with CDCEngine(engine, PostgresSource(server.dsn)) as cdc:
            await cdc.stopped()

    with postgres() as server:
        execute(server, "CREATE TABLE t (id int PRIMARY KEY)", "INSERT INTO t VALUES (1)")
        directory(captured, PostgresSource(server.dsn), tmp_path / "one", [1])
        directory(confirm, server, 2)
        directory.copy()
        directory(confirm, server, 3)
        directory.put_back()
        for _ in range(2):
            with pytest.raises(SourceError, match=r"restored or recovered.*on_lost_slot"):
                directory(run, server)
        source = PostgresSource(server.dsn, on_lost_slot="snapshot")
        directory(captured, source, tmp_path / "one", [1, 2, 3])


@pytest.mark.parametrize(
    ("advice", "sent"),
    [({"on_doubt": "skip"}, [1, 2]), ({"on_doubt": "publish"}, [1, 1, 2]), ({}, [1, 2])],
)
def test_an_outbox_stops_at_rows_that_its_feed_has_forgotten(place, tmp_path, advice, sent):
    """Without advice, it is a new router, which has published nothing."""
    shop = tmp_path / "shop.db"
    sql(
        shop,
        "CREATE TABLE outbox (id INTEGER PRIMARY KEY, aggregatetype, aggregateid, type, payload)",
    )
    sql(shop, "INSERT INTO outbox VALUES (1, 'out', 'key', 'T', 1)")

    async def work(engine):
        await engine.create_topic("out", partitions=1)
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            await payloads(engine, "shop", 1)
            if advice:
                async with cdc.outbox():
                    await payloads(engine, "out", 1)
            await expire(engine, "shop")
            await cdc.snapshot("outbox")
            await payloads(engine, "shop", 1)
            if advice:
                with pytest.raises(
                    OffsetOutOfRange, match="on_doubt={on_doubt!r}".format(**advice)
                ):
                    async with cdc.outbox() as router:
                        await router.wait()
            sql(shop, "INSERT INTO outbox VALUES (2, 'out', 'key', 'T', 2)")
            async with cdc.outbox(OutboxConfig(**advice)):
                assert await payloads(engine, "out", len(sent)) == sent

    place.run_with_engine(work)
