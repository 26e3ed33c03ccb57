"""The catalogs of real databases reach live tables, sinks and SQL."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCConfig, CDCEngine, MySQLSource, PostgresSource
from aegis_cluster.cdc.catalog_keeper import CatalogKeeper
from aegis_cluster.errors import Misuse
from aegis_cluster.schemas.feed_catalog import CatalogReader
from aegis_cluster.stream import Avg, Count, Max, StreamProcessor, Sum, TableSink, changes
from aegis_cluster.testing.postgres_server import postgres
from chaos.cdc.databases import connect, run
from tests.needs import needs_postgres
from tests.stream.tables.test_servers import MARIADB, MYSQL

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("quiet")]


def select(address, sql):
    with closing(connect(address)) as connection, closing(connection.cursor()) as cursor:
        cursor.execute(sql)
        return [*cursor.fetchall()]


@needs_postgres()
def test_partitions_keys_and_types_reach_sinks_and_sql(tmp_path):
    columns = (
        "id uuid, day date, refund numeric(10, 2), tags text[], took interval, note jsonb,"
        " level level, PRIMARY KEY (id, day)"
    )
    values = """'2026-01-01', NULL, '{a,b}', '9 days', '[0.12345678901234567890123]', 'low'"""
    types = (
        "SELECT format_type(atttypid, NULL) FROM pg_attribute"
        " WHERE attrelid = 'report.{}'::regclass AND attnum > 0 ORDER BY attnum"
    )
    rows = "SELECT id, day, refund, tags, took, note::text, level::text FROM {} ORDER BY id"

    def reports(url):
        app = StreamProcessor(None, "app")
        paid = app.table(changes("shop", "paid"))
        paid.sink(TableSink(url, "paid", key=("id", "day"), schema="report"))
        totals = {"n": Count(), "refund": Sum("refund"), "took": Avg("took"), "top": Max("level")}
        for name, some in (("tags", paid), ("none", paid.filter(lambda _: False))):
            some.group_by("tags").aggregate(totals).sink(TableSink(url, name, schema="report"))
        return app

    async def follow(url):
        source = PostgresSource(url, name="shop", exclude="report.*")
        async with StreamingEngine.open(tmp_path) as engine, CDCEngine(engine, source) as cdc:
            for statement in (
                "SELECT 1",
                "ALTER TABLE paid ATTACH PARTITION late FOR VALUES IN ('2026-01-01')",
                "ALTER TABLE paid DETACH PARTITION late",
            ):
                run(url, statement)
                await cdc._is_idle({})
                await (await reports(url).start(engine)).finish()
                assert select(url, rows.format("report.paid")) == select(url, rows.format("paid"))
            with pytest.raises(Misuse, match=r"source\.table IN \('early'\)"):
                await engine.sql("SELECT count(*) FROM shop WHERE source.table = 'paid'")
            run(url, "ALTER TABLE paid ADD fee numeric(5, 1)")
            await cdc._is_idle({})
            fees = await engine.sql("SELECT typeof(max(after.fee)) AS fee FROM shop")
            assert fees.to_pylist() == [{"fee": "DECIMAL(5,1)"}]

    with postgres() as server:
        run(
            server.dsn,
            "CREATE SCHEMA report; CREATE TYPE level AS ENUM ('low', 'high')",
            f"CREATE TABLE paid ({columns}) PARTITION BY LIST (day); CREATE TABLE late ({columns})",
            "CREATE TABLE early PARTITION OF paid FOR VALUES IN ('2025-01-01')",
            f"INSERT INTO late VALUES (gen_random_uuid(), {values})",
            f"INSERT INTO paid VALUES (gen_random_uuid(), {values.replace('2026', '2025')})",
        )
        asyncio.run(follow(server.dsn))
        definitions = {
            name: [*zip(*select(server.dsn, types.format(name)), strict=True)]
            for name in ("paid", "tags", "none")
        }
    assert definitions["paid"] == [
        ("uuid", "date", "numeric", "text[]", "interval", "jsonb", "text")
    ]
    assert (
        definitions["tags"]
        == definitions["none"]
        == [("text[]", "bigint", "numeric", "interval", "text")]
    )


@needs_postgres()
@pytest.mark.release
def test_a_feed_without_a_catalog_gets_one_and_its_tables_their_partitions(tmp_path, monkeypatch):
    shown, app = {}, StreamProcessor(None, "app")
    app.table(changes("shop", "t")).sink(shown.__setitem__, with_key=True)

    async def process(engine, url):
        async with CDCEngine(engine, PostgresSource(url, name="shop")) as cdc:
            await cdc._is_idle({})
            await (await app.start(engine)).finish()

    async def follow(url):
        async with StreamingEngine.open(tmp_path) as engine:
            with monkeypatch.context() as earlier:
                earlier.setattr(CatalogKeeper, "note", lambda *_: asyncio.sleep(0))
                await process(engine, url)
            assert not shown
            run(url, "INSERT INTO t VALUES (2)")
            await process(engine, url)
            assert shown == {1: {"id": 1}, 2: {"id": 2}}

    with postgres() as server:
        create = "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id)"
        run(server.dsn, create, "CREATE TABLE a PARTITION OF t DEFAULT", "INSERT INTO t VALUES (1)")
        asyncio.run(follow(server.dsn))


@pytest.mark.parametrize("started", [MARIADB, MYSQL])
def test_the_catalog_of_mysql_follows_migrations_and_masks(started, tmp_path):
    async def described(engine, cdc):
        await cdc._is_idle({})
        found = await CatalogReader(engine.cluster, "shop").read(engine.deadline(None))
        (table,) = found.catalog.named("t")
        return table.key, [(column.name, column.type, column.members) for column in table.columns]

    async def follow(url):
        masks = {"t": CDCConfig(masks={"secret": "*"}, reveal=["c"])}
        async with (
            StreamingEngine.open(tmp_path) as engine,
            CDCEngine(engine, MySQLSource(url, name="shop"), tables=masks) as cdc,
        ):
            columns = [("a", "time", ()), ("b", "enum", ("z", "it's")), ("secret", "", ())]
            assert await described(engine, cdc) == (("b", "a"), columns)
            run(url, "ALTER TABLE t DROP PRIMARY KEY, ADD PRIMARY KEY (a), ADD c decimal(5, 2)")
            assert await described(engine, cdc) == (("a",), [*columns, ("c", "decimal(5,2)", ())])

    with started() as server:
        columns = "a time, b enum('z', 'it''s'), secret enum('x'), PRIMARY KEY (b, a)"
        run(server.url, f"CREATE TABLE t ({columns})")
        asyncio.run(follow(server.url))
