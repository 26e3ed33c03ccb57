"""PostgreSQL sinks: errors of rows and of statements, types of columns, and a restart."""

from __future__ import annotations

import asyncio
from contextlib import closing
from datetime import UTC, date, datetime, timedelta
from typing import TYPE_CHECKING, Any
from uuid import UUID

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.stream import (
    Count,
    DatabaseSink,
    ProcessingFailed,
    StreamProcessor,
    TableSink,
    reset_application,
)
from aegis_cluster.testing.postgres_server import postgres
from tests.needs import needs_postgres
from tests.stream.test_running import until
from tests.stream.test_sinks import driver_for

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300), needs_postgres()]

INSERT = "INSERT INTO kept VALUES (%s, %s)"


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    with postgres() as server:
        with closing(server.connect()) as connection:
            connection.cursor().execute(
                "CREATE TABLE kept (id int, v text CHECK (v <> 'bad'));"
                "CREATE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
                " IF NEW.v = 'no' THEN RAISE EXCEPTION 'not this one'; END IF;"
                " IF NEW.v = 'own' THEN RAISE SQLSTATE 'U0001'; END IF; RETURN NEW; END $$;"
                "CREATE TRIGGER no BEFORE INSERT ON kept FOR EACH ROW EXECUTE FUNCTION no()"
            )
        yield server


def write(server: Any, statement: str, rows: list[Any]) -> list[int]:
    import psycopg2

    return [*DatabaseSink(lambda: psycopg2.connect(server.dsn), statement, tuple)._write(rows)]


@pytest.mark.parametrize(
    "bad",
    [
        (2, {"a": 1}),
        (2, "a\0"),
        (2, "bad"),
        (2, "no"),
        (2, "own"),
        (1 << 40, "2"),
        ("x", "2"),
        ([1], ""),
    ],
)
def test_a_row_that_postgres_refuses_is_reported_alone(server: Any, bad: Any) -> None:
    assert write(server, INSERT, [(1, "1"), bad, (3, "3")]) == [1]
    assert write(server, INSERT, [bad]) == [0]


@pytest.mark.parametrize(
    "statement", [INSERT.replace("kept", "gone"), "INSERT %s %s", "SELECT no_such(%s, %s)"]
)
def test_an_error_of_the_statement_is_not_blamed_on_a_row(server: Any, statement: str) -> None:
    with pytest.raises(Exception, match=r"does not exist|syntax error"):
        write(server, statement, [(1, "1"), (2, "2")])


def ask(server, sql):
    with closing(server.connect()) as connection, connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.description and cursor.fetchall()


def test_a_table_sink_creates_its_table_and_rounds_nothing(server):
    row = {"at": datetime(2026, 1, 1, tzinfo=UTC), "doc%s": [{"a": 1}], "long": timedelta(1)}
    driver = driver_for(TableSink(server.dsn, "My t"), on_error="dead_letter")
    driver.pipe("in", [[None, {"n": 1, "at": None}]])
    driver.pipe("in", [[None, {"n": -2.5}], [7, {"n": 10**30, **row}], [8, {}]])
    driver.pipe("in", [[8, None], [9, {"n": "\0"}]])
    assert ask(server, 'TABLE "My t" ORDER BY 1') == [
        (7, 10**30, *row.values()), (None, -2.5, None, None, None)
    ]  # fmt: skip
    assert len(driver.read("app.dead")) == 1


def test_a_table_sink_respects_the_table_of_a_user(server):
    ask(
        server,
        "CREATE TABLE ranks (id int PRIMARY KEY, value int UNIQUE, tags text[] DEFAULT '{a}');"
        "CREATE ROLE writer LOGIN; CREATE TABLE IF NOT EXISTS aegis_cdc_offsets (feed text,"
        " partition int, next bigint, PRIMARY KEY (feed, partition));"
        "GRANT SELECT, INSERT, UPDATE, DELETE ON ranks, aegis_cdc_offsets TO writer",
    )
    driver = driver_for(TableSink(server.dsn.replace("postgres@", "writer@"), "ranks"))
    driver.pipe("in", [[1, 1], [2, 2]])
    driver.pipe("in", [[1, 2], [2, 1]])
    ask(server, "CREATE TABLE prizes (id int REFERENCES ranks ON DELETE CASCADE)")
    ask(server, "INSERT INTO prizes VALUES (1), (2)")
    driver.pipe("in", [[2, 2], [1, 3]])
    with pytest.raises(ProcessingFailed, match=r"would round 0\.5"):
        driver.pipe("in", [[1, 0.5]])
    assert ask(server, "SELECT * FROM ranks JOIN prizes USING (id) ORDER BY 1") == [
        (1, 3, ["a"]), (2, 2, ["a"])
    ]  # fmt: skip
    with pytest.raises(ProcessingFailed, match="does not exist"):
        driver_for(TableSink(server.dsn.replace("postgres@", "nobody@"), "t")).pipe("in", [])


def test_a_table_sink_deletes_by_a_uuid(server):
    ask(server, "CREATE TABLE things (id uuid PRIMARY KEY, n int)")
    driver, ids = driver_for(TableSink(server.dsn, "things")), [UUID(int=n) for n in (1, 2)]
    driver.pipe("in", [[key, {"id": key, "n": key.int}] for key in ids])
    driver.pipe("in", [[ids[0], None]])
    assert ask(server, "SELECT n FROM things") == [(2,)]


def test_both_sinks_wait_through_a_restart(server, tmp_path, caplog):
    ask(server, "CREATE TABLE counts (key text, n int)")
    by_sql = DatabaseSink(server.connect, "INSERT INTO counts VALUES (%s, %s)", lambda *row: row)

    async def work():
        async with StreamingEngine.open(tmp_path) as engine:
            await engine.create_topic("in")
            await engine.publish("in", 1, key="k")
            workers = [
                await StreamProcessor(engine, name).source("in").aggregate(Count()).sink(to).start()
                for name, to in (("one", by_sql), ("two", TableSink(server.dsn, "last")))
            ]
            await until(lambda: all(worker.totals.read for worker in workers))
            await asyncio.to_thread(server.stop)
            await engine.publish("in", 1, key="k")
            await until(lambda: "one waits" in caplog.text and "two waits" in caplog.text)
            await asyncio.to_thread(server.start)
            for worker in workers:
                await worker.finish(close_windows=True)

    asyncio.run(work())
    assert ask(server, "TABLE counts UNION ALL TABLE last") == [("k", 1), ("k", 2), ("k", 2)]
    assert "cannot fence" not in caplog.text


def types_in(server, table):
    columns = f"pg_attribute WHERE attrelid = '{table}'::regclass AND attnum > 0"
    return dict(ask(server, f"SELECT attname, format_type(atttypid, atttypmod) FROM {columns}"))


def test_a_table_sink_changes_only_the_types_that_it_has_guessed(server):
    driver = driver_for(TableSink(server.dsn, "typed", columns={"price": "numeric(5, 1)"}))
    first = {"price": 1, "guessed": 1, "altered": 1, "late": None, "day": date(2026, 1, 1)}
    driver.pipe("in", [[1, first]])
    ask(
        server,
        "ALTER TABLE typed ALTER altered TYPE numeric(12, 2), ADD mine text; CREATE ROLE reader;"
        "CREATE VIEW shown AS TABLE typed; GRANT SELECT ON shown TO reader",
    )
    second = dict.fromkeys(["price", "guessed", "altered", "late", "mine"], 2.5)
    driver.pipe("in", [[2, second | {"day": "infinity"}]])
    assert types_in(server, "typed") == types_in(server, "shown") == {
        "key": "bigint", "price": "numeric(5,1)", "guessed": "numeric", "altered": "numeric(12,2)",
        "late": "double precision", "day": "date", "mine": "text",
    }  # fmt: skip
    assert ask(server, "SET ROLE reader; SELECT max(guessed) FROM shown") == [(2.5,)]
    ask(server, "CREATE VIEW doubled AS SELECT late * 2 FROM typed")
    with pytest.raises(ProcessingFailed, match=r"Column 'late' .* view public\.doubled"):
        driver.pipe("in", [[3, {"late": "soon"}]])


def test_a_table_sink_refuses_the_rows_of_others_and_creates_a_declared_table_at_once(server):
    ask(server, "CREATE TABLE nightly (key int PRIMARY KEY); INSERT INTO nightly VALUES (1)")
    with pytest.raises(ProcessingFailed, match=r"has rows that .* has not written"):
        driver_for(TableSink(server.dsn, "nightly")).pipe("in", [])
    driver_for(TableSink(server.dsn, "early", key="id", columns={"id": "uuid"})).pipe("in", [])
    assert (ask(server, "TABLE nightly"), types_in(server, "early")) == ([(1,)], {"id": "uuid"})


def test_a_reset_keeps_the_windows_before_its_input(server, tmp_path):
    def execute(statement):
        with closing(server.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(statement)
            return cursor.description and cursor.fetchall()

    async def work():
        async with StreamingEngine.open(tmp_path) as engine:
            await engine.create_topic("visits")
            for hour in (0, 24, 36, 48, 72):
                await engine.publish(
                    "visits", 1, key="ann", timestamp=start + timedelta(hours=hour)
                )
            app = StreamProcessor(engine, "days")
            counts = app.source("visits").window("1d", grace=0).aggregate(Count())
            counts.sink(TableSink(server.dsn, "days"))
            await (await app.start()).finish(close_windows=False)
            execute("UPDATE days SET value = -value")
            await reset_application(engine, "days", start + timedelta(hours=36))
            await (await app.start()).finish(close_windows=False)

    start = datetime(2026, 1, 1, tzinfo=UTC)
    asyncio.run(work())
    assert execute("SELECT value FROM days ORDER BY window_start") == [(-1,), (-2,), (1,), (1,)]
