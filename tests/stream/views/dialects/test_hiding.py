"""A view passes no mask of its feed, and its own feed has no column that it does not read."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCConfig, CDCEngine
from aegis_cluster.cdc.configuration import source_at
from aegis_cluster.errors import ConfigError, ProcessingFailed
from aegis_cluster.stream import MaterializedView, StreamProcessor, TableSink
from aegis_cluster.stream.runtime import catalogs
from chaos.cdc.databases import run
from tests.needs import needs_postgres
from tests.stream.views.dialects.judging import GENERATED, answer_of
from tests.stream.views.dialects.test_running import _quick, until  # noqa: F401
from tests.stream.views.dialects.test_signals import _quick_signals, started  # noqa: F401
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SETTINGS = {
    "users": CDCConfig(masks={"mail": "***"}),
    "cards": CDCConfig(columns=["id"]),
    "notes": CDCConfig(where=lambda change: True),
}
REFUSED = [
    "SELECT id, mail FROM users",
    "SELECT id FROM users WHERE mail LIKE 'a%'",
    "SELECT * FROM users",
    "SELECT u.* FROM users u JOIN orders o ON o.id = u.id",
    "SELECT total FROM orders JOIN users USING (mail)",
    "SELECT total FROM orders NATURAL JOIN users",
    "SELECT (SELECT max(u.mail) FROM users u) AS m FROM orders",
    "SELECT address FROM contacts",
    "SELECT pin FROM cards",
    "SELECT count(*) AS n FROM notes",
]
REFUSED_IN_POSTGRES = [
    "SELECT to_json(u) AS whole FROM users u",
    "SELECT first_mail() AS m FROM orders",
    "SELECT mail FROM copied",
    "SELECT query_to_xml('TABLE users', true, true, '')::text AS x FROM orders",
]
ALLOWED = [
    "SELECT count(*) AS n FROM users",
    "SELECT o.mail, u.name FROM orders o JOIN users u ON u.id = o.id",
    "SELECT o.* FROM orders o JOIN cards c ON c.id = o.id",
]


@pytest.fixture(autouse=True)
def _no_wait_for_migrations(monkeypatch):
    monkeypatch.setattr(catalogs, "NOTICED_S", 0)
    monkeypatch.setattr(catalogs, "NOTICED_IN_POSTGRES_S", 0)


def shop_in(address):
    run(
        address,
        "CREATE TABLE users (id int PRIMARY KEY, name varchar(9), mail varchar(30))",
        "CREATE TABLE orders (id int PRIMARY KEY, total int, mail varchar(30))",
        "CREATE TABLE cards (id int PRIMARY KEY, pin varchar(30))",
        "CREATE TABLE notes (id int PRIMARY KEY)",
        "CREATE VIEW contacts AS SELECT mail AS address FROM users",
        "INSERT INTO users VALUES (1, 'Ann', 'SECRET 1')",
        "INSERT INTO orders VALUES (1, 7, 'SECRET 2')",
    )
    return address


def app_of(query, **options):
    app = StreamProcessor(None, "app")
    return app, app.sql(query, name="v", feed="shop", **options)


@pytest.mark.parametrize("kind", GENERATED)
def test_a_view_that_reads_something_hidden_is_refused(kind, new_database, tmp_path):
    source = shop_in(new_database(kind))
    if kind == "postgres":
        run(
            source,
            "CREATE FUNCTION first_mail() RETURNS text RETURN (SELECT min(mail) FROM users)",
            "CREATE MATERIALIZED VIEW copied AS TABLE users",
        )

    async def work():
        async with (
            StreamingEngine.open(tmp_path / "data") as engine,
            CDCEngine(engine, source_at(source, name="shop"), tables=SETTINGS),
        ):
            for query in [*REFUSED, *REFUSED_IN_POSTGRES * (kind == "postgres")]:
                app, _ = app_of(query, source=source)
                assert "of feed shop hides" in str((await app.plan(engine)).refusals), query
            with pytest.raises(ConfigError, match="of feed shop hides"):
                await app.start(engine)
            for query in ALLOWED:
                assert not (await app_of(query, source=source)[0].plan(engine)).refusals
            async with await app_of(REFUSED[0], dialect="duckdb")[0].start(engine):
                await MaterializedView(engine, "v").wait(timeout=WAIT_MAX_S)
            assert (await engine.sql("FROM v")).to_pylist() == [{"id": 1, "mail": "***"}]

    asyncio.run(work())


@pytest.mark.parametrize("column", ["mail", "hex(mail)"])
def test_a_running_view_is_emptied_by_a_new_mask(column, new_database, tmp_path):
    source, into = shop_in(new_database("sqlite")), f"sqlite:{tmp_path}/report.db"
    app, view = app_of(f"SELECT id, {column} AS mail FROM users", source=source)
    view.sink(TableSink(into, "v"))

    async def work():
        async with StreamingEngine.open(tmp_path / "data") as engine:
            shown = MaterializedView(engine, "v")
            async with CDCEngine(engine, source_at(source, name="shop")):
                worker = await app.start(engine)
                await shown.wait(timeout=WAIT_MAX_S)
            async with worker, CDCEngine(engine, source_at(source, name="shop"), tables=SETTINGS):
                await asyncio.to_thread(
                    run, source, "INSERT INTO users VALUES (2, 'Bob', 'SECRET 3')"
                )
                with pytest.raises(ProcessingFailed, match="hides the column mail"):
                    await shown.wait(timeout=WAIT_MAX_S)
                await until(lambda: not answer_of(into, "SELECT * FROM v")[0])
                assert not (await engine.sql("FROM v")).to_pylist()

    asyncio.run(work())


async def feed_of(views):
    return str([message.payload for message in await views.engine.history("app-source", 1000)])


@pytest.mark.parametrize("dialect", [None, "duckdb"])
@pytest.mark.parametrize("kind", GENERATED)
def test_a_column_is_captured_once_a_view_reads_it(kind, dialect, new_database, tmp_path):
    source = shop_in(new_database(kind))
    query = "SELECT u.name, o.total{} FROM users u JOIN orders o ON o.id = u.id"

    async def work():
        async with started(tmp_path, source, {"v": query.format("")}, dialect) as views:
            await views.check()
            await views.commit("ALTER TABLE users ADD pin varchar(30) DEFAULT 'SECRET 3'")
            await views.commit(
                "UPDATE users SET name = 'Anne', mail = 'SECRET 4', pin = 'SECRET 5'",
                "INSERT INTO orders VALUES (2, 1, 'SECRET 6')",
                "DELETE FROM orders WHERE id = 2",
            )
            await views.until_incremental("v")
            assert "Anne" in await feed_of(views)
            assert "SECRET" not in await feed_of(views)
        async with started(tmp_path, source, {"v": query.format(", u.mail")}, dialect) as views:
            await views.until_incremental("v")
            assert (await feed_of(views)).count("SECRET") == 1

    asyncio.run(work())


@needs_postgres()
def test_a_migration_brings_the_columns_that_a_view_reads_now(new_database, tmp_path):
    run(
        source := new_database("postgres"),
        "CREATE TABLE t (id int PRIMARY KEY, a int, b int, pin bytea) PARTITION BY RANGE (id)",
        "CREATE TABLE early PARTITION OF t FOR VALUES FROM (0) TO (10)",
        "CREATE VIEW base AS SELECT id, a AS n FROM t",
        "INSERT INTO t VALUES (1, 2, 3, 'x')",
    )

    async def work():
        async with started(tmp_path, source, {"v": "SELECT sum(n) AS n FROM base"}) as views:
            await views.check()
            await views.commit("CREATE OR REPLACE VIEW base AS SELECT id, b AS n FROM t")
            await views.until_incremental("v")
            await views.commit(
                "CREATE TABLE late PARTITION OF t DEFAULT", "INSERT INTO t VALUES (10, 4, 5, 'y')"
            )
            await views.until_incremental("v")
            await views.commit("ALTER TABLE t RENAME b TO c")
            await views.until_incremental("v")
            assert "pin" not in await feed_of(views)

    asyncio.run(work())
