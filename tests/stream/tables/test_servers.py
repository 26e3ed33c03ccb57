"""Live tables equal the tables and queries of real databases."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, MySQLSource, PostgresSource, SQLiteSource
from aegis_cluster.stream import StreamProcessor, changes
from aegis_cluster.testing.postgres_server import postgres
from chaos.cdc.databases import read_tables, run
from chaos.servers.mariadb_server import mariadb
from chaos.servers.mysql_server import mysql
from chaos.tables.processes import play
from chaos.tables.trial import CONFIG, Trial
from tests.needs import needs_mariadb, needs_mysql, needs_postgres
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("quiet")]
POSTGRES = pytest.param(postgres, marks=needs_postgres())
MARIADB = pytest.param(mariadb, marks=needs_mariadb)
MYSQL = pytest.param(mysql, marks=needs_mysql())

LONG = "(SELECT string_agg(md5(n::text), '') FROM generate_series(1, 200) n)"
STORIES = {
    PostgresSource: [
        "CREATE TABLE pages (id int PRIMARY KEY, views numeric, body text, old int)",
        f"INSERT INTO pages SELECT n, n, {LONG} || n, n FROM generate_series(1, 12) n",
        "UPDATE pages SET views = views + 0.1",
        "UPDATE pages SET id = id + 100 WHERE id < 9",
        "ALTER TABLE pages DROP old, ADD new int; UPDATE pages SET new = 1 WHERE id = 9",
        "ALTER TABLE pages RENAME views TO hits; UPDATE pages SET hits = 0 WHERE id = 9",
        "ALTER TABLE pages ALTER hits TYPE int USING hits * 10; DELETE FROM pages WHERE id = 9",
        "TRUNCATE pages; INSERT INTO pages VALUES (1)",
    ],
    MySQLSource: [
        "CREATE TABLE pages (id int PRIMARY KEY, up int, old int,"
        " FOREIGN KEY (up) REFERENCES pages (id) ON DELETE CASCADE)",
        "INSERT INTO pages VALUES (1, NULL, 0), (2, 1, 0), (3, NULL, 0), (4, 3, 0)",
        "DELETE FROM pages WHERE id = 1",
        "UPDATE pages SET id = 5 WHERE id = 4",
        "ALTER TABLE pages DROP old",
        "TRUNCATE pages",
    ],
}


@pytest.fixture
def source(request):
    with request.param() as server:
        yield server.dsn if request.param is postgres else server.url


@pytest.mark.parametrize("source", [POSTGRES, MARIADB], indirect=True)
def test_a_table_goes_from_one_state_of_its_database_straight_to_the_next(source, tmp_path):
    kind = MySQLSource if source.startswith("mysql") else PostgresSource
    create, *story = STORIES[kind]
    sent = asyncio.Queue()
    app = StreamProcessor(None, "app")
    app.table(changes("shop", "pages")).sink(lambda *row: sent.put_nowait(row), with_key=True)

    async def follow():
        shown = {}
        async with (
            StreamingEngine.open(tmp_path, config=CONFIG) as engine,
            CDCEngine(engine, kind(source, name="shop")),
            await app.start(engine),
        ):
            for statement in story:
                await asyncio.to_thread(run, source, statement)
                rows = {row["id"]: row for row in read_tables(source)["pages"]}
                while not shown or {key: row for key, row in shown.items() if row} != rows:
                    key, shown[key] = await asyncio.wait_for(sent.get(), WAIT_MAX_S)
                    assert shown[key] == rows.get(key), statement

    run(source, create)
    asyncio.run(follow())


@pytest.mark.parametrize("source", [POSTGRES, MARIADB, MYSQL], indirect=True)
def test_generated_pipelines_show_only_answers_of_the_database(source, tmp_path):
    async def follow(trial):
        async with StreamingEngine.open(tmp_path / "log", config=CONFIG) as engine:
            await trial.prepare(engine)
            for _ in range(2):
                writing = asyncio.create_task(trial.write_some(25))
                async with await trial.app.start(engine), trial.cdc(engine) as cdc:
                    await cdc.snapshot("accounts")
                    await writing
                    await trial.await_equal(engine)
                    await trial.write_some(5)

    asyncio.run(follow(Trial(source, 5, tmp_path)))


@pytest.mark.release
@pytest.mark.parametrize("source", [POSTGRES], indirect=True)
def test_they_do_so_while_real_processes_are_killed(source, tmp_path):
    asyncio.run(play(source, 6, tmp_path))


@pytest.mark.slow
def test_a_repair_reaches_the_table(tmp_path):
    source, sent, app = f"sqlite:{tmp_path}/shop.db", asyncio.Queue(), StreamProcessor(None, "app")
    app.table(changes("shop", "t")).sink(lambda *row: sent.put_nowait(row), with_key=True)
    missed = "DELETE FROM t WHERE a = 1", "UPDATE t SET n = 5", "DELETE FROM _aegis_cdc_log"

    async def follow():
        async with (
            StreamingEngine.open(tmp_path / "log") as engine,
            CDCEngine(engine, SQLiteSource(tmp_path / "shop.db")) as cdc,
            await app.start(engine),
        ):
            assert dict([await sent.get(), await sent.get()]).keys() == {(b"x", 1), (b"x", 2)}
            run(source, "BEGIN IMMEDIATE", *missed, "COMMIT")
            await cdc.verify(repair=True)
            return dict([await sent.get(), await sent.get()])

    run(source, "CREATE TABLE t (a, b, n, PRIMARY KEY (b, a))")
    run(source, "INSERT INTO t VALUES (1, x'78', 0), (2, x'78', 0)")
    assert asyncio.run(follow()) == {(b"x", 1): None, (b"x", 2): {"a": 2, "b": b"x", "n": 5}}
