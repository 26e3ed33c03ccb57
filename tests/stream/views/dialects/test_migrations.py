"""A running view follows migrations of its source, and `wait` returns only the current answer."""

import asyncio

import pytest

from aegis_cluster.cli.programs.view_files import GivenViews
from aegis_cluster.errors import ProcessingFailed
from aegis_cluster.stream import StreamProcessor
from aegis_cluster.stream.views.dialects import definition_watch, recomputation
from chaos.cdc.databases import run
from tests.needs import needs_mariadb, needs_postgres
from tests.stream.views.dialects.test_running import running

pytestmark = pytest.mark.slow

ORDERS = (
    "CREATE TABLE orders (id int PRIMARY KEY, total int, placed timestamptz)",
    "INSERT INTO orders VALUES (1, 10, '2026-03-02 02:00+00'), (2, 5, '2026-03-02 15:00+00')",
)
DAILY = "SELECT placed::date AS day, sum(total) AS total FROM orders GROUP BY 1"
SETTING = "DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET {}', current_database()); END $$"
MIGRATIONS = {
    "a time zone": [SETTING.format("timezone = ''America/New_York''")],
    "a search path": [
        "CREATE SCHEMA v2; CREATE TABLE v2.orders (LIKE orders INCLUDING ALL)",
        "INSERT INTO v2.orders VALUES (7, 70, '2026-01-01 00:00+00')",
        SETTING.format("search_path = v2"),
    ],
    "a copy in another schema": [
        "CREATE SCHEMA backup; CREATE TABLE backup.orders (LIKE orders INCLUDING ALL)",
        "ALTER TABLE orders ADD note text",
    ],
    "a dropped key": [
        "ALTER TABLE orders DROP CONSTRAINT orders_pkey",
        "INSERT INTO orders VALUES (1, 1, '2026-03-02 02:00+00')",
    ],
    "another key": [
        "ALTER TABLE orders DROP CONSTRAINT orders_pkey",
        "INSERT INTO orders VALUES (1, 1, '2026-03-02 02:00+00')",
        "ALTER TABLE orders ADD PRIMARY KEY (id, total)",
    ],
    "a table that becomes a view": [
        "ALTER TABLE orders RENAME TO sales",
        "CREATE VIEW orders AS SELECT * FROM sales WHERE total > 5",
    ],
}


@pytest.fixture(autouse=True)
def _only_when_asked(monkeypatch):
    monkeypatch.setattr(recomputation, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(definition_watch, "POLL_S", 3600)


@needs_postgres()
@pytest.mark.parametrize("name", MIGRATIONS)
def test_waiting_after_a_migration_gives_the_sources_answer(new_database, tmp_path, name):
    run(source := new_database("postgres"), *ORDERS, SETTING.format("timezone = UTC"))
    into = new_database("postgres")
    queries = {"daily": DAILY, "codes": "SELECT to_hex(total) AS code, placed::date FROM orders"}

    async def work():
        async with running(tmp_path, source, queries, into, ["orders*"]) as views:
            await views.check()
            for statement in MIGRATIONS[name]:
                await views.commit(statement)
            await views.check()
            await views.commit("INSERT INTO orders VALUES (3, 8, '2026-03-03 01:00+00')")
            await views.check()

    asyncio.run(work())


@needs_postgres()
def test_an_unrelated_migration_runs_no_query(new_database, tmp_path, monkeypatch):
    run(source := new_database("postgres"), *ORDERS)
    answers = []
    answer = recomputation.AnswerRows
    monkeypatch.setattr(recomputation, "AnswerRows", lambda *a: answers.append(1) or answer(*a))
    into = new_database("postgres")
    queries = {"daily": DAILY, "codes": "SELECT to_hex(total) AS code FROM orders"}

    async def work():
        async with running(tmp_path, source, queries, into, ["orders*"]) as views:
            await views.check()
            before = len(answers)
            await views.commit(
                "CREATE SCHEMA backup; CREATE TABLE backup.orders AS TABLE orders",
                "CREATE VIEW other AS SELECT 1; CREATE FUNCTION f() RETURNS int RETURN 1",
            )
            await views.check()
            assert len(answers) == before
            assert not await views.is_computed("daily")

    asyncio.run(work())


@needs_postgres()
def test_waiting_includes_the_clock_and_what_nested_functions_read(new_database, tmp_path):
    run(
        source := new_database("postgres"),
        *ORDERS,
        "CREATE TABLE rates (rate int); INSERT INTO rates VALUES (2)",
        "CREATE FUNCTION rate() RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT rate FROM rates'",
        "CREATE FUNCTION gross(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT $1 * rate()'",
    )
    queries = {
        "published": "SELECT id FROM orders WHERE placed <= now()",
        "codes": "SELECT to_hex(id) AS code FROM orders WHERE placed <= now()",
        "gross": "SELECT id, gross(total) FROM orders",
    }

    async def work():
        async with running(tmp_path, source, queries, tables=["orders*"], refresh="1000d") as views:
            await views.check()
            assert not await views.is_computed("published")
            await views.commit("INSERT INTO orders VALUES (3, 8, now())")
            await views.check()
            await views.commit("UPDATE rates SET rate = 3")
            await views.check()

    asyncio.run(work())


@needs_mariadb
def test_a_view_follows_a_setting_of_mariadb(new_database, tmp_path):
    source = new_database("mariadb")
    run(source, "CREATE TABLE t (id int PRIMARY KEY, a int)", "INSERT INTO t VALUES (1, 1)")

    async def work():
        async with running(
            tmp_path, source, {"v": "SELECT id, concat(a / 3) AS a FROM t"}
        ) as views:
            await views.check()
            await views.commit("SET GLOBAL div_precision_increment = 2")
            assert await views.rows("v") == [[1, "0.33"]]

    try:
        asyncio.run(work())
    finally:
        run(source, "SET GLOBAL div_precision_increment = DEFAULT")


def test_a_failed_view_is_unhealthy_until_a_migration_mends_it(new_database, tmp_path):
    view = "CREATE VIEW base AS SELECT id FROM t"
    run(source := new_database("sqlite"), "CREATE TABLE t (id INTEGER PRIMARY KEY)", view)

    async def work():
        async with running(tmp_path, source, {"v": "SELECT id FROM base"}) as views:
            await views.check()
            await views.commit("DROP VIEW base")
            with pytest.raises(ProcessingFailed):
                await views.rows("v")
            assert "View v has failed" in (await views.worker.healthy()).reason
            await views.commit(view, "INSERT INTO t VALUES (1)")
            await views.check()
            assert await views.worker.healthy()

    asyncio.run(work())


@pytest.mark.parametrize(
    "kind",
    [
        "sqlite",
        pytest.param("postgres", marks=needs_postgres()),
        pytest.param("mariadb", marks=needs_mariadb),
    ],
)
def test_a_unique_index_is_a_key_only_without_nulls(new_database, tmp_path, kind):
    source = new_database(kind)
    run(source, "CREATE TABLE t (id int NOT NULL PRIMARY KEY, mail varchar(9), n int NOT NULL)")
    cases = {
        "SELECT id, n AS x, mail FROM t": {"id": ("id",), "mail": ()},
        "SELECT mail, count(*) AS n FROM t GROUP BY mail": {"mail": ("mail",)},
        "SELECT b.id FROM t a LEFT JOIN t b ON b.id = a.n": {"id": ()},
    }
    for query, keys in cases.items():
        for column, key in keys.items():
            (file := tmp_path / "v.sql").write_text(
                f"CREATE MATERIALIZED VIEW v AS {query}; CREATE UNIQUE INDEX i ON v ({column});"
            )
            given = GivenViews(file, source, dialect="source")
            given.add(*given.read(), processor := StreamProcessor(None, "app"), "shop", None)
            assert processor.topology.views[0].spec.key == key, (query, column)
