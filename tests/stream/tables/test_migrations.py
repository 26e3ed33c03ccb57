"""A live table follows the migrations of PostgreSQL on which other systems have failed."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, PostgresSource
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.stream import Max, StreamProcessor, changes
from aegis_cluster.testing.postgres_server import postgres
from chaos.cdc.databases import run
from chaos.tables.trial import Trial
from tests.needs import needs_postgres
from tests.stream.tables.test_server_catalogs import select
from tests.stream.tables.test_servers import LONG
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.release, pytest.mark.timeout(900), pytest.mark.usefixtures("quiet")]
COLUMNS = "id int CONSTRAINT own_key PRIMARY KEY, n int, level mood, body text"
ROWS = f"n, 30 - n, (enum_range(NULL::mood))[1 + n % 3], {LONG} FROM generate_series(1, 20) n"
MIGRATIONS = [
    f"INSERT INTO t SELECT {ROWS}",
    "ALTER TABLE t ADD b bool DEFAULT false NOT NULL; UPDATE t SET n = 70 WHERE id = 1",
    "ALTER TYPE mood RENAME VALUE 'happy' TO 'glad'",
    "CREATE TABLE copy (LIKE t INCLUDING ALL); INSERT INTO copy SELECT * FROM t WHERE id > 2;"
    " DROP TABLE t; ALTER TABLE copy RENAME TO t",
    "ALTER TYPE mood RENAME TO before; CREATE TYPE mood AS ENUM ('glad', 'sad', 'ok');"
    " ALTER TABLE t ALTER level TYPE mood USING level::text::mood",
    "ALTER TABLE t REPLICA IDENTITY FULL; UPDATE t SET n = n + 1;"
    " ALTER TABLE t REPLICA IDENTITY DEFAULT; DELETE FROM t WHERE id = 3",
    "ALTER TABLE t RENAME TO t0; CREATE TABLE t (LIKE t0 INCLUDING ALL) PARTITION BY RANGE (id);"
    " ALTER TABLE t ATTACH PARTITION t0 FOR VALUES FROM (0) TO (100)",
    "CREATE TABLE t1 (b bool NOT NULL, body text, level mood, n int, id int PRIMARY KEY);"
    " ALTER TABLE t ATTACH PARTITION t1 FOR VALUES FROM (100) TO (200);"
    " UPDATE t SET id = id + 100 WHERE id % 2 = 0",
    "ALTER TABLE t RENAME id TO number; UPDATE t SET n = n + 1",
    "TRUNCATE t0; INSERT INTO t VALUES (1, 1, 'sad', 'x', true)",
    "ALTER TABLE t DETACH PARTITION t1 CONCURRENTLY",
    f"DROP TABLE t; CREATE TABLE t ({COLUMNS}); INSERT INTO t SELECT {ROWS}",
    "ALTER TABLE t DROP CONSTRAINT own_key, ADD PRIMARY KEY (n); UPDATE t SET id = 0",
    "ALTER TABLE t SET SCHEMA other; UPDATE t SET id = 1",
]


@needs_postgres()
@pytest.mark.parametrize(("partitions", "expires"), [(1, False), (3, False), (3, True)])
def test_a_table_equals_its_database_after_each_migration(tmp_path, partitions, expires):
    rows, highest, app = {}, {}, StreamProcessor(None, "app")
    table = app.table(changes("shop", "t"))
    table.sink(rows.__setitem__, with_key=True)
    table.group_by(lambda _: 0).aggregate(Max("level")).sink(highest.__setitem__, with_key=True)

    def in_order(found):
        return sorted(sorted(row.items()) for row in found if row)

    async def until_equal(url, running, migration):
        wanted = in_order(row for (row,) in select(url, "SELECT to_jsonb(t) FROM t"))
        ((level,),) = select(url, "SELECT max(level)::text FROM t")
        end = asyncio.get_running_loop().time() + WAIT_MAX_S
        while (in_order(rows.values()), highest.get(0)) != (wanted, level):
            assert await running.healthy(), migration
            assert asyncio.get_running_loop().time() < end, migration
            await asyncio.sleep(0.1)

    async def follow(url):
        source, topic = PostgresSource(url, name="shop"), TopicConfig(partitions)
        async with (
            StreamingEngine.open(tmp_path) as engine,
            CDCEngine(engine, source, topic=topic) as cdc,
        ):
            running = await app.start(engine)
            for migration in MIGRATIONS:
                if expires:
                    await running.stop()
                await asyncio.to_thread(run, url, migration)
                if expires:
                    await cdc._is_idle({})
                    await Trial.expire(engine)
                    running = await app.start(engine)
                await until_equal(url, running, migration)
            await running.stop()

    with postgres(search_path="public,other") as server:
        types = "CREATE SCHEMA other; CREATE TYPE mood AS ENUM ('sad', 'ok', 'happy')"
        run(server.dsn, types, f"CREATE TABLE t ({COLUMNS})")
        asyncio.run(follow(server.dsn))
