"""Views in their source's dialect, with a worker and a real database."""

from __future__ import annotations

import asyncio
import logging
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from decimal import Decimal
from random import Random

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.basics.concurrency import tasks
from aegis_cluster.cdc import CDCEngine
from aegis_cluster.cdc.configuration import source_at
from aegis_cluster.cdc.verify.holds import Holds
from aegis_cluster.errors import ConfigError, ProcessingFailed
from aegis_cluster.stream import MaterializedView, StreamProcessor, TableSink
from aegis_cluster.stream.runtime import view_verification as first_load
from aegis_cluster.stream.views.dialects import definition_watch, recomputation, step
from aegis_cluster.stream.views.dialects.source_query import session_at
from aegis_cluster.stream.views.dialects.sqlite import rules
from aegis_cluster.stream.views.dialects.terms import Term
from aegis_cluster.stream.views.verify.verification import CheckedView, ViewVerification
from chaos.cdc.databases import connect, run
from tests.needs import needs_postgres
from tests.planted import assert_found
from tests.stream.views.dialects.judging import DATABASES, MARIADB, MYSQL, POSTGRES, answer_of
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


class RunningViews:
    def __init__(self, engine, source, into, queries):
        self.engine = engine
        self.source = source
        self.into = into
        self.queries = queries

    async def commit(self, *statements):
        await asyncio.to_thread(run, self.source, *statements)

    async def rows(self, name):
        """Return those of a view's table, once it includes all commits."""
        await MaterializedView(self.engine, name).wait(timeout=WAIT_MAX_S)
        rows, columns = answer_of(self.into, f'SELECT * FROM "{name}"')
        kept = [at for at, column in enumerate(columns) if column.name != "_row"]
        return sorted(([row[at] for at in kept] for row in rows), key=repr)

    async def check(self):
        for name, query in self.queries.items():
            assert await self.rows(name) == sorted(answer_of(self.source, query)[0], key=repr), name

    async def until_equal(self):
        """Wait for the effect of a migration that no feed reports."""
        async with asyncio.timeout(WAIT_MAX_S):
            for name, query in self.queries.items():
                expected = sorted(answer_of(self.source, query)[0], key=repr)
                while await self.rows(name) != expected:  # noqa: ASYNC110 - a thread polls
                    await asyncio.sleep(0.05)

    async def until_failed(self, name):
        """Wait for a view again and again, without any write, until that raises."""
        async with asyncio.timeout(WAIT_MAX_S):
            while True:
                await MaterializedView(self.engine, name).wait(timeout=WAIT_MAX_S)
                await asyncio.sleep(0.05)

    async def is_computed(self, name):
        await MaterializedView(self.engine, name).wait(timeout=WAIT_MAX_S)
        return (await MaterializedView(self.engine, name).freshness()).is_computed

    async def verify(self, name, query=None):
        query = query or self.queries[name]
        with session_at(self.source) as session:
            view = CheckedView.of(name, query, session.outline(query), None)
        return await ViewVerification(
            self.engine, "app", "shop", self.source, self.into, WAIT_MAX_S
        ).verify(view)


@asynccontextmanager
async def running(directory, source, queries, into=None, tables=None, freshness=None, **options):
    into = into or f"sqlite:{directory}/report.db"
    app = StreamProcessor(None, "app", view_freshness=freshness)
    for name, query in queries.items():
        view = app.sql(query, name=name, feed="shop", dialect="source", source=source, **options)
        view.sink(TableSink(into, name))
    async with (
        StreamingEngine.open(directory / "data") as engine,
        CDCEngine(engine, source_at(source, name="shop", tables=tables)),
        await app.start(engine) as worker,
    ):
        views = RunningViews(engine, source, into, queries)
        views.worker = worker
        yield views


async def until(is_true):
    async with asyncio.timeout(WAIT_MAX_S):
        while not is_true():  # noqa: ASYNC110 - another task logs it
            await asyncio.sleep(0.05)


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(recomputation, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(definition_watch, "POLL_S", 0.2)


@pytest.fixture
def shop(new_database):
    run(
        address := new_database("sqlite"),
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, item TEXT, total INTEGER)",
        "INSERT INTO orders VALUES (1, 'a', 7), (2, 'A', 2), (3, 'a', 8)",
    )
    return address


def test_the_source_computes_what_is_not_allowed_and_only_the_difference_is_sent(shop, tmp_path):
    queries = {
        "halves": "SELECT item, sum(total) / 2 AS half FROM orders GROUP BY 1",
        "labels": "SELECT item, printf('%03d', max(total)) AS label FROM orders GROUP BY 1",
        "plain": "SELECT hex(item) AS code FROM orders",
        "constant": "SELECT 7 / 2 AS n",
    }

    async def work():
        async with running(tmp_path, shop, queries) as views:
            await views.check()
            assert [await views.is_computed(name) for name in queries] == [False, True, True, True]
            await views.commit(
                "UPDATE orders SET total = 9 WHERE id = 2", "DELETE FROM orders WHERE id = 1"
            )
            await views.check()
            sent = await views.engine.sql('SELECT count(*) AS n FROM "app.labels.view"')
            assert sent.to_pylist() == [{"n": 4}]  # its header, two rows, and one change
            assert (await views.engine.sql("FROM constant")).to_pylist() == [{"n": 3}]

    asyncio.run(work())


def test_the_source_steps_in_while_a_value_is_in_doubt(shop, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(step, "FOLLOW_AGAIN_MS", 0)
    monkeypatch.setattr(step, "WORK_PER_ATTEMPT", 0)

    async def work():
        async with running(tmp_path, shop, {"v": "SELECT sum(total) AS n FROM orders"}) as views:
            await views.commit("INSERT INTO orders VALUES (4, 'b', '1.5 kg')")
            assert (await views.rows("v"), await views.is_computed("v")) == ([[18.5]], True)
            await views.commit("UPDATE orders SET total = 3 WHERE id = 4")
            assert (await views.rows("v"), await views.is_computed("v")) == ([[20]], False)

    asyncio.run(work())
    assert "View v is computed by SQLite for now" in caplog.text


def test_a_view_pauses_for_four_times_as_long_as_its_query_took(shop, monkeypatch):
    clock = iter(range(0, 100, 3))
    monkeypatch.setattr(recomputation, "system", type("System", (), {"monotonic": clock.__next__}))
    app = StreamProcessor(None, "app")
    app.sql("SELECT hex(item) FROM orders", name="v", dialect="source", source=shop)
    pauses = []
    with closing(
        recomputation.Recomputation("v", app.builder.nodes[-1].spec.origin, (), None)
    ) as work:
        monkeypatch.setattr(work._closed, "wait", pauses.append)
        work.request(1)
        asyncio.run(until(lambda: pauses and not work._load.busy))
        assert (work.take().request, sum(pauses)) == (1, 12)


def test_a_view_pauses_for_other_views_only_while_they_are_busy():
    load = recomputation.SourceLoad("sqlite:shop.db")
    load.busy = {*range(10)}
    assert sum(load.pauses_after(1)) == pytest.approx(49)
    pauses = load.pauses_after(1)
    first = next(pauses)
    load.busy = {0}
    assert first + sum(pauses) == pytest.approx(5.8)


@needs_postgres()
def test_names_types_and_values_are_those_of_postgres(new_database, tmp_path):
    source = new_database("postgres")
    into = new_database("postgres")
    run(
        source,
        "CREATE TABLE t (id int PRIMARY KEY, n numeric, m numeric(8, 2), s varchar(9), c char(3),"
        " r real, j jsonb, a int[], i interval, u uuid, b bytea, d date, z timestamptz)",
        "INSERT INTO t VALUES (1, 1.50, 10.05, 'x', 'y', 0.1, '{\"k\": 1.10}', '{1,NULL}',"
        " '1 mon -1 hour',"
        " gen_random_uuid(), '\\x00ff', '0044-03-15 BC', now()),"
        " (2, 2, 10.10, '', '', 0, '\"s\"', '{}',"
        " '0', NULL, '', 'infinity', NULL)",
    )
    queries = {
        "copied": "SELECT *, j ->> 'k' AS K FROM t",
        "means": "SELECT avg(m) AS Mean, sum(n), count(*)::int AS rows FROM t",
        "computed": "SELECT *, inet '10.0.0.1', int4range(0, id), to_json(s) AS doc,"
        " ARRAY[j] AS docs,"
        " ARRAY[[1], [id]] AS nested, ARRAY[n] AS ns, point(1, 2), B'01' AS bits FROM t",
    }
    described = (
        "SELECT attname, format_type(atttypid, atttypmod) FROM pg_attribute"
        " WHERE attrelid = '{}'::regclass AND attnum > 0 AND attname <> '_row' ORDER BY attnum"
    )

    async def work():
        async with running(tmp_path, source, queries, into) as views:
            await views.check()
            assert [await views.is_computed(name) for name in queries] == [False, False, True]
            for name, query in queries.items():
                run(source, f"CREATE VIEW {name} AS {query}")
                assert (
                    answer_of(into, described.format(name))[0]
                    == answer_of(source, described.format(name))[0]
                )
                run(source, f"DROP VIEW {name}")
                assert (await views.verify(name)).verdict == "equal"
                assert len(await views.engine.sql(f"FROM {name}")) == len(await views.rows(name))
            mean = (await views.engine.sql("SELECT mean FROM means")).to_pylist()
            assert mean == [{"mean": Decimal("10.075")}]
            await views.commit(
                "ALTER TABLE t ALTER s TYPE varchar(20)", "UPDATE t SET s = repeat('x', 20)"
            )
            await views.check()
            assert ["s", "character varying(20)"] in answer_of(into, described.format("copied"))[0]

    asyncio.run(work())


DOCUMENTS = ["null", '{"price": 10.50, "b": [1.0, null]}', '"10"', "1e20", '{"a":1,  "a":2}']


def as_texts(address, query, columns):
    """Let the database spell its values, so that none of our conversions is the judge."""
    texts = ", ".join(f"{column}::text" for column in columns)
    with closing(connect(address)) as connection, closing(connection.cursor()) as cursor:
        cursor.execute(f"SELECT {texts} FROM ({query}) q")
        return sorted(cursor.fetchall(), key=repr)


@needs_postgres()
def test_a_table_gets_documents_as_the_source_spells_them(new_database, tmp_path):
    source = new_database("postgres")
    into = new_database("postgres")
    run(
        source,
        "CREATE TABLE t (id int PRIMARY KEY, b jsonb, j json)",
        "INSERT INTO t VALUES (9, NULL, NULL)",
        *(f"INSERT INTO t VALUES ({at}, '{text}', '{text}')" for at, text in enumerate(DOCUMENTS)),
    )
    queries = {
        "copied": "SELECT id, b, j, b ->> 'price' AS more FROM t",
        "computed": "SELECT id, b -> 'price' AS b, j, ARRAY[b] AS more FROM t",
        "bounded": "SELECT id, b, j, array_fill(id, ARRAY[2], ARRAY[id]) AS more FROM t",
    }
    columns = ("id", "b", "j", "more")

    async def check(views):
        for name, query in queries.items():
            await MaterializedView(views.engine, name).wait(timeout=WAIT_MAX_S)
            assert as_texts(into, f"TABLE {name}", columns) == as_texts(source, query, columns)

    async def work():
        async with running(tmp_path, source, queries, into) as views:
            await check(views)
            await views.commit(
                """UPDATE t SET b = '{"price": 10.5, "b": [1.0, null]}' WHERE id = 1""",
                "UPDATE t SET b = NULL WHERE id = 0; UPDATE t SET j = 'null' WHERE id = 9",
            )
            await check(views)
            assert [await views.is_computed(name) for name in queries] == [False, True, True]
            assert {(await views.verify(name)).verdict for name in queries} == {"equal"}
            run(into, "UPDATE copied SET b = 'null' WHERE id = 0")
            assert (await views.verify("copied")).verdict == "differs"

    asyncio.run(work())


@pytest.mark.parametrize("kind", [POSTGRES, MYSQL])
def test_python_gets_parsed_documents_and_a_later_table_their_text(new_database, tmp_path, kind):
    source = new_database(kind)
    into = f"sqlite:{tmp_path}/report.db"
    run(
        source,
        f"CREATE TABLE t (id int PRIMARY KEY, doc {'jsonb' if kind == 'postgres' else 'json'})",
        """INSERT INTO t VALUES (1, 'null'), (2, '{"a": [1]}'), (3, '"x"'), (4, NULL)""",
    )
    documents = {1: None, 2: {"a": [1]}, 3: "x", 4: None}

    def app_with(*tables):
        app = StreamProcessor(None, "app")
        view = app.sql("SELECT * FROM t", name="v", feed="shop", dialect="source", source=source)
        view.sink("rows")
        for table in tables:
            view.sink(TableSink(into, table))
        return app

    async def work():
        async with (
            StreamingEngine.open(tmp_path / "data") as engine,
            CDCEngine(engine, source_at(source, name="shop")),
        ):
            await engine.create_topic("rows")
            async with await app_with("first").start(engine):
                await MaterializedView(engine, "v").wait(timeout=WAIT_MAX_S)
            async with await app_with("first", "later").start(engine) as worker:
                await MaterializedView(engine, "v").wait(timeout=WAIT_MAX_S)
                queried = (await worker.range(step="v"))["v"].values()
                assert {row["id"]: row["doc"] for row in queried} == documents
                await worker.finish()
            rows = [message.payload for message in await engine.history("rows", 10)]
            assert {row["id"]: row["doc"] for row in rows} == documents
        for table in ("first", "later"):
            stored, _ = answer_of(into, f"SELECT doc FROM {table} ORDER BY id")
            assert stored == [["null"], ['{"a": [1]}'], ['"x"'], [None]]

    asyncio.run(work())


@needs_postgres()
def test_a_verification_reports_the_array_bounds_that_a_feed_lacks(new_database, tmp_path):
    source = new_database("postgres")
    run(source, "CREATE TABLE t (id int PRIMARY KEY, a int[]); INSERT INTO t VALUES (1, '{1}')")

    async def work():
        async with running(tmp_path, source, {"v": "TABLE t"}, new_database("postgres")) as views:
            assert (await views.verify("v")).verdict == "equal"
            await views.commit("UPDATE t SET a[0] = 0")
            verdict = (await views.verify("v")).verdict
            # The verification after the first load may find it sooner, and have the source compute.
            assert verdict == "differs" or await views.is_computed("v")

    asyncio.run(work())


@needs_postgres()
def test_a_document_in_a_key_is_found_by_its_value(new_database, tmp_path):
    source = new_database("postgres")
    into = new_database("postgres")
    run(
        source,
        "CREATE TABLE t (id int PRIMARY KEY, b jsonb)",
        """INSERT INTO t VALUES (1, '"x"'), (2, '2.5')""",
    )
    queries = {"copied": "SELECT b, id FROM t", "computed": "SELECT b #> '{}' AS b, id FROM t"}

    async def work():
        async with running(tmp_path, source, queries, into, key="b") as views:
            await views.check()
            await views.commit("DELETE FROM t WHERE id = 1; UPDATE t SET id = 3")
            await views.check()

    asyncio.run(work())


@needs_postgres()
def test_what_no_feed_reports_is_followed_too_and_a_failure_names_its_row(new_database, tmp_path):
    run(
        source := new_database("postgres"),
        "CREATE TABLE t (id int PRIMARY KEY, n text); INSERT INTO t VALUES (1, '2')",
        "CREATE TABLE log (n int)",
        "CREATE FUNCTION logged() RETURNS bigint STABLE LANGUAGE plpgsql AS"
        " 'BEGIN RETURN (SELECT count(*) FROM log); END'",
    )
    queries = {
        "keyless": "SELECT sum(n) FROM log",
        "called": "SELECT id, logged() FROM t",
        "numbers": "SELECT sum(n::int) FROM t",
    }

    async def work():
        async with running(tmp_path, source, queries, tables=["t"]) as views:
            await views.check()
            await views.commit("INSERT INTO log VALUES (5)")
            await views.check()
            await views.commit("INSERT INTO t VALUES (4711, '')")
            with pytest.raises(ProcessingFailed, match=r"invalid input syntax.*id = 4711"):
                await views.rows("numbers")
            await views.commit("UPDATE t SET n = '3' WHERE id = 4711")
            await views.check()

    asyncio.run(work())


@pytest.mark.parametrize("kind", DATABASES)
def test_a_view_follows_a_replaced_view_of_its_source(new_database, kind, tmp_path):
    source = new_database(kind)
    run(
        source,
        "CREATE TABLE t (id int PRIMARY KEY, a int)",
        "INSERT INTO t VALUES (1, 1), (2, 2)",
        "CREATE VIEW base AS SELECT id, a FROM t WHERE a > 0",
    )
    replacement = "VIEW base AS SELECT id, a FROM t WHERE a > 1"
    migration = [f"CREATE OR REPLACE {replacement}"]
    if kind == "sqlite":
        migration = ["BEGIN", "DROP VIEW base", f"CREATE {replacement}", "COMMIT"]

    async def work():
        async with running(tmp_path, source, {"v": "SELECT id, a FROM base"}) as views:
            assert await views.rows("v") == [[1, 1], [2, 2]]
            assert not await views.is_computed("v")
            await views.commit(*migration)
            await views.until_equal()
            await views.commit("INSERT INTO t VALUES (3, 1), (4, 4)")
            assert await views.rows("v") == [[2, 2], [4, 4]]

    asyncio.run(work())


def test_waiting_raises_if_a_view_has_failed_without_any_change_of_rows(shop, tmp_path):
    run(shop, "CREATE VIEW base AS SELECT id FROM orders")

    async def work():
        async with running(tmp_path, shop, {"v": "SELECT id FROM base"}) as views:
            await views.check()
            await views.commit("DROP VIEW base")
            with pytest.raises(ProcessingFailed, match="View v has failed"):
                await views.until_failed("v")

    asyncio.run(work())


@needs_postgres()
def test_a_view_notices_a_replaced_function_and_a_child_without_a_key(new_database, tmp_path):
    source = new_database("postgres")
    function = "CREATE OR REPLACE FUNCTION f(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT {}'"
    run(
        source,
        "CREATE TABLE t (id int PRIMARY KEY, a int)",
        "INSERT INTO t VALUES (1, 1)",
        function.format("$1 * 2"),
    )
    queries = {"called": "SELECT id, f(a) AS y FROM t", "plain": "SELECT id, a FROM t"}

    async def work():
        async with running(tmp_path, source, queries) as views:
            await views.check()
            await views.commit(function.format("$1 * 3"))
            await views.until_equal()
            await views.commit(
                "CREATE TABLE child () INHERITS (t)", "INSERT INTO child VALUES (5, 5)"
            )
            await views.check()
            assert await views.is_computed("plain")

    asyncio.run(work())


@pytest.mark.parametrize("kind", [POSTGRES, MARIADB])
def test_a_new_member_of_an_enum_takes_its_place_in_the_order(new_database, kind, tmp_path):
    source = new_database(kind)
    is_postgres = kind == "postgres"
    declared = "level" if is_postgres else "enum('low', 'high')"
    run(
        source,
        *["CREATE TYPE level AS ENUM ('low', 'high')"] * is_postgres,
        f"CREATE TABLE t (id int PRIMARY KEY, p {declared})",
        "INSERT INTO t VALUES (1, 'low'), (2, 'high')",
    )

    async def work():
        async with running(
            tmp_path, source, {"v": "SELECT id FROM t ORDER BY p DESC LIMIT 1"}
        ) as views:
            assert await views.rows("v") == [[2]]
            alter = (
                "TYPE level ADD VALUE 'all'"
                if is_postgres
                else "TABLE t MODIFY p enum('low', 'high', 'all')"
            )
            await views.commit(f"ALTER {alter}", "INSERT INTO t VALUES (3, 'all')")
            assert (await views.rows("v"), await views.is_computed("v")) == ([[3]], False)

    asyncio.run(work())


# ---- verifying


def write(source, stop, seed):
    rng = Random(seed)
    with closing(connect(source)) as connection, closing(connection.cursor()) as cursor:
        while not stop.wait(0.002):
            cursor.execute(f"UPDATE t SET n = n + 1, x = x + 0.1 WHERE id = {rng.randrange(20)}")


def verify_while_writing(source, directory):
    run(
        source,
        "CREATE TABLE t (id integer PRIMARY KEY, n integer, x double precision)",
        f"INSERT INTO t VALUES {', '.join(f'({n}, 0, 0.{n}1)' for n in range(20))}",
    )
    query = "SELECT id % 2 AS k, sum(n) AS n, sum(x) AS x FROM t GROUP BY 1"
    stop = threading.Event()

    async def work():
        async with running(directory, source, {"v": query}) as views:
            return await views.verify("v"), await views.verify(
                "v", query.replace("sum(n)", "sum(n) + 1")
            )

    with ThreadPoolExecutor() as threads:
        writers = [threads.submit(write, source, stop, seed) for seed in range(2)]
        try:
            return asyncio.run(work())
        finally:
            stop.set()
            for writer in writers:
                writer.result()


@pytest.mark.parametrize("kind", DATABASES)
def test_a_verification_meets_the_sources_commit_while_it_is_written_to(
    new_database, kind, tmp_path
):
    right, wrong = verify_while_writing(new_database(kind), tmp_path)
    assert (right.verdict, right.rows, right.note) == ("equal", 2, "")
    assert wrong.verdict == "differs"
    for ours, theirs in zip(wrong.of_view.extra, wrong.of_view.missing, strict=True):
        assert int(theirs[1]) == int(ours[1]) + 1


def test_a_view_that_the_source_computes_is_compared_between_writes(shop, tmp_path, monkeypatch):
    query = "SELECT json_quote(id) AS id, total AS total FROM orders"

    async def begin_and_write(holds, name):
        await begin(holds, name)
        await asyncio.to_thread(run, shop, "UPDATE orders SET total = total + 1 WHERE id = 1")

    async def write_and_end(holds, name):
        await asyncio.to_thread(run, shop, "UPDATE orders SET total = total + 1 WHERE id = 1")
        return await end(holds, name)

    async def work():
        async with running(tmp_path, shop, {"v": query}) as views:
            assert (await views.verify("v")).verdict == "equal"
            wrong = await views.verify("v", query.replace("total AS", "total + (id = 3) AS"))
            assert (wrong.verdict, wrong.of_view) == ("differs", ([("3", "9")], [("3", "8")]))

    begin, end = Holds.begin, Holds.end
    monkeypatch.setattr(Holds, "begin", begin_and_write)
    monkeypatch.setattr(Holds, "end", write_and_end)
    asyncio.run(work())


def a_verification_has_no_cutoff(patch):
    patch.setattr(Holds, "_are_later", lambda _, changes, cutoff: [True] * len(changes))


@pytest.mark.release
@pytest.mark.parametrize("mistake", [a_verification_has_no_cutoff])
def test_a_planted_mistake_is_found(mistake, new_database, tmp_path_factory):
    def differs():
        result, _ = verify_while_writing(new_database("sqlite"), tmp_path_factory.mktemp("run"))
        return result.verdict == "differs"

    assert_found(mistake, differs)


def test_ties_raise_no_alarm_but_a_changed_table_does(shop, tmp_path):
    top = "SELECT id, total FROM orders ORDER BY {} LIMIT 1"
    run(shop, "UPDATE orders SET total = 8 WHERE id = 1")

    async def work():
        async with running(tmp_path, shop, {"v": top.format("total DESC, id DESC")}) as views:
            tied = await views.verify("v", top.format("total DESC"))
            assert (tied.verdict, tied.note) == ("equal", "It has other rows among ties.")
            assert (await views.verify("v", top.format("total DESC, id"))).verdict == "differs"
            run(views.into, "UPDATE v SET total = 1")
            assert [*(await views.verify("v")).lines(5)] == [
                "Missing in the table: id = '3', total = '8'.",
                "Only in the table: id = '3', total = '1'.",
            ]

    asyncio.run(work())


def test_a_wrong_translation_is_found_at_the_first_load(shop, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(first_load, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(rules, "_negated", lambda term: Term(term.sql, term.type))
    caplog.set_level(logging.INFO)
    queries = {
        "right": "SELECT sum(total) AS n FROM orders",
        "wrong": "SELECT -sum(total) AS n FROM orders",
    }

    async def work():
        async with running(tmp_path, shop, queries) as views:
            await until(lambda: "Only in the source: n = '-17'" in caplog.text)
            assert "View right equals the answer of SQLite" in caplog.text
            await until(lambda: answer_of(views.into, "SELECT n FROM wrong")[0] == [[-17]])

    asyncio.run(work())


# ---- mistakes


@pytest.mark.parametrize(
    ("query", "options", "words"),
    [
        ("SELECT nothing_here FROM orders", {}, "View v is wrong. SQLite says: no such column"),
        ("DELETE FROM orders", {}, "View v is wrong"),
        ("SELECT 1; DELETE FROM orders", {}, "Give one query"),
        ("SELECT id FROM orders", {"key": "ib"}, "no column 'ib' for its key"),
        ("SELECT id FROM orders", {"source": None}, "needs the address of its database"),
        ("SELECT id FROM orders", {"source": "sqlite:missing.db"}, "There is no database"),
        ("SELECT id FROM orders", {"dialect": "postgres"}, '"source" or "duckdb"'),
        ("SELECT id FROM orders", {"dialect": "duckdb"}, "leave source= out"),
        ("SELECT id FROM other", {}, "another dialect"),
    ],
)
def test_a_mistake_is_refused_at_once(shop, query, options, words):
    app = StreamProcessor(None, "app")
    app.sql("FROM shop.orders", name="other")
    with pytest.raises(ConfigError, match=words):
        app.sql(query, name="v", **{"dialect": "source", "source": shop, **options})
    assert len(answer_of(shop, "SELECT * FROM orders")[0]) == 3


@pytest.mark.parametrize("kind", DATABASES)
def test_a_list_without_an_order_is_verified_by_its_items(new_database, kind, tmp_path):
    listing = {"postgres": "json_agg", "sqlite": "json_group_array"}.get(kind, "json_arrayagg")
    run(
        source := new_database(kind),
        "CREATE TABLE tags (id integer PRIMARY KEY, name varchar(9))",
        "CREATE INDEX by_name ON tags (name)",
        "INSERT INTO tags VALUES (3, 'ab'), (2, 'cd'), (1, 'ef')",
        f"CREATE VIEW listed AS SELECT {listing}(name) AS names FROM tags WHERE name > 'a'",
    )

    async def work():
        async with running(tmp_path, source, {"names": "SELECT * FROM listed"}) as views:
            ((names,),) = await views.rows("names")
            assert re.findall(r"\w+", str(names)) == ["ef", "cd", "ab"]
            ((scanned,),) = answer_of(source, "SELECT * FROM listed")[0]
            assert re.findall(r"\w+", str(scanned)) == ["ab", "cd", "ef"]
            assert (await views.verify("names")).verdict == "equal"
            assert not await views.is_computed("names")
            fewer = f"SELECT {listing}(name) AS names FROM tags WHERE id > 1"
            assert (await views.verify("names", fewer)).verdict == "differs"

    asyncio.run(work())


def test_a_worker_stops_while_it_verifies_a_view_whose_connector_has_stopped(
    shop, tmp_path, monkeypatch
):
    is_holding = asyncio.Event()

    async def advance(*_):
        is_holding.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(Holds, "advance", advance)
    monkeypatch.setattr(tasks, "CANCEL_AGAIN_S", 10 * WAIT_MAX_S)
    app = StreamProcessor("app")
    app.sql("SELECT id, total FROM orders", name="v", feed="shop", source=shop)

    async def work():
        async with StreamingEngine.open(tmp_path / "data") as engine, asyncio.timeout(WAIT_MAX_S):
            async with CDCEngine(engine, source_at(shop, name="shop")):
                worker = await app.start(engine)
                await is_holding.wait()
            await worker.stop()
            assert (await worker.healthy()).reason == "app has stopped."

    asyncio.run(work())
