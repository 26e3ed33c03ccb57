"""Tables that only the source's own computations read have no rows in the feed or the worker."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.cdc import signals
from aegis_cluster.cdc.engine import running_connector
from aegis_cluster.cdc.envelope import RowChange
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.source import SourceBatch
from aegis_cluster.cli.programs import views as program_module
from aegis_cluster.cli.programs.view_files import GivenViews
from aegis_cluster.cli.programs.views import ViewsProgram
from aegis_cluster.errors import SourceUnavailable
from aegis_cluster.stream import MaterializedView
from chaos.cdc.databases import run
from tests.needs import needs_mariadb, needs_postgres
from tests.stream.views.dialects.test_running import RunningViews, _quick, until  # noqa: F401
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

COMPUTED = {
    "sqlite": "SELECT hex(sum(total)) AS n FROM orders",
    "postgres": "SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY total) AS n FROM orders",
    "mariadb": "SELECT hex(sum(total)) AS n FROM orders",
}
TOP = "SELECT count(*) AS n, max(total) AS top FROM orders"
USERS = "SELECT count(*) AS n FROM users"
KINDS = [
    "sqlite",
    pytest.param("postgres", marks=needs_postgres()),
    pytest.param("mariadb", marks=needs_mariadb()),
]


@pytest.fixture(autouse=True)
def _quick_signals(monkeypatch):
    monkeypatch.setattr(signals, "POLL_S", 0.05)


def shop_in(address):
    run(
        address,
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER)",
        "CREATE TABLE users (id INTEGER PRIMARY KEY)",
        "INSERT INTO orders VALUES " + ", ".join(f"({n}, {n})" for n in range(1, 301)),
        "INSERT INTO users VALUES (1), (2)",
    )
    return address


class Command(RunningViews):
    """Runs the program of `aegis view run` in this process."""

    async def serve(self, engine, parts):
        async with AsyncExitStack() as stack:
            for part in parts:
                await stack.enter_async_context(part.block)
                await part.start(engine)
            self.worker = parts[-1].running
            self.is_started.set()
            await asyncio.Future()

    async def until_incremental(self, name):
        """Check the views until one has got the rows of its tables, and then."""
        async with asyncio.timeout(WAIT_MAX_S):
            while await self.is_computed(name):
                await self.check()
        await self.check()

    async def operations(self, table):
        """Return those that the feed has of a table."""
        found = []
        end = (await self.engine.offsets("app-source"))[0].high_watermark
        async with self.engine.subscribe("app-source", start="earliest") as messages:
            async for message in messages:
                if message.payload and message.payload["source"]["table"] == table:
                    found.append(message.payload["op"])
                if message.offset + 1 == end:
                    return found

    def stored_rows(self):
        """Return the numbers of rows in DuckDB, by table."""
        (task,) = self.worker._tasks.values()
        return {step.source.table: rows.size for step, rows in task.view_set._tables.items()}


@asynccontextmanager
async def started(directory, source, queries, dialect=None, **options):
    file = directory / "app.sql"
    file.write_text("".join(f"CREATE MATERIALIZED VIEW {n} AS {q};" for n, q in queries.items()))
    into = f"sqlite:{directory}/report.db"
    program = ViewsProgram(
        GivenViews(file, source, (), dialect), into, None, refresh=None, **options
    )
    program.load()
    async with StreamingEngine.open(directory / "data") as engine:
        command = Command(engine, source, into, queries)
        command.is_started = asyncio.Event()
        command.program = program
        async with background_tasks(program.run(engine, command)) as (running,):
            await until(lambda: command.is_started.is_set() or running.done())
            if running.done():
                running.result()
            yield command


@pytest.mark.parametrize("kind", KINDS)
def test_rows_are_kept_only_while_an_incremental_view_reads_them(kind, new_database, tmp_path):
    source = shop_in(new_database(kind))
    computed = {"v": COMPUTED[kind], "u": USERS}

    async def work():
        async with started(tmp_path, source, computed) as views:
            await views.check()
            await views.commit("UPDATE orders SET total = 1000 WHERE id = 1")
            await views.check()
            assert await views.operations("orders") == ["t", "t"]
            assert views.stored_rows() == {"orders": 0, "users": 2}
        run(source, "DELETE FROM orders WHERE id = 2")
        async with started(tmp_path, source, computed) as views:
            await views.check()
            assert await views.operations("orders") == ["t", "t", "t"]
        async with started(tmp_path, source, computed | {"top": TOP}) as views:
            await views.until_incremental("top")
            assert views.stored_rows() == {"orders": 299, "users": 2}
        async with started(tmp_path, source, computed) as views:
            await views.check()
            await until(lambda: views.stored_rows()["orders"] == 0)
            (tmp_path / "app.sql").write_text(f"CREATE MATERIALIZED VIEW top AS {TOP}")
            given = GivenViews(tmp_path / "app.sql", source, (), "duckdb")
            edited = ViewsProgram(given, views.into, None, refresh=None)
            edited.load()
            *_, planner = (await edited.find_parts(views.engine)).planners
            assert not (await planner.plan(views.engine)).refusals
        async with started(tmp_path, source, {"top": TOP}, dialect="duckdb") as views:
            await views.check()

    asyncio.run(work())


def test_a_batch_has_one_signal_for_each_transaction_that_it_has_rows_of():
    orders, users = (ChangeSource("shop", "public", name) for name in ("o", "u"))
    ends_transaction = [False, False, False, True, False, False]
    changes = [
        RowChange(users if at == 1 else orders, "c", (1, at), 0, {"id": at}, None, {}, is_last=ends)
        for at, ends in enumerate(ends_transaction)
    ]
    tables = signals.SignalTables(None, "feed", None, {"public.o"}, print)
    kept = tables.reduced(SourceBatch(changes)).changes
    assert [(each.op, each.position[1], each.is_last) for each in kept] == [
        ("c", 1, False),
        ("t", 3, True),
        ("t", 5, False),
    ]


@pytest.mark.parametrize("kind", KINDS)
def test_a_wait_ends_the_read_of_an_idle_source(kind, new_database, tmp_path, monkeypatch):
    monkeypatch.setattr("aegis_cluster.cdc.source_thread.IDLE_S", 3600)
    monkeypatch.setattr("aegis_cluster.cdc.sqlite.source.IDLE_S", 3600)
    source = shop_in(new_database(kind))

    async def work():
        async with started(tmp_path, source, {"v": TOP}) as views:
            await views.check()
            await views.check()

    asyncio.run(work())


def test_changes_that_only_views_read_make_larger_commits(new_database, tmp_path):
    async def work():
        async with started(tmp_path, shop_in(new_database("sqlite")), {"v": TOP}) as views:
            await views.check()
            (task,) = views.worker._tasks.values()
            assert task.absorbed(100) == 80

    asyncio.run(work())


def test_a_snapshot_that_is_owed_survives_a_stop(new_database, tmp_path, monkeypatch):
    source = shop_in(new_database("sqlite"))

    async def fail(*_, **__):
        raise SourceUnavailable("It is away.")

    async def work():
        async with started(tmp_path, source, {"v": COMPUTED["sqlite"]}) as views:
            await views.check()
        with monkeypatch.context() as patch:
            patch.setattr("aegis_cluster.cdc.snapshot_notes.NotedSnapshots.take", fail)
            patch.setattr(program_module, "OWED_WAIT_S", 0)
            async with started(tmp_path, source, {"v": TOP}) as views:
                await views.commit("INSERT INTO orders VALUES (0, 0)")
                await views.check()
                assert await views.is_computed("v")
        async with started(tmp_path, source, {"v": TOP}) as views:
            await views.until_incremental("v")

    asyncio.run(work())


@needs_postgres()
def test_a_migration_that_makes_a_view_incremental_brings_its_rows(new_database, tmp_path):
    run(
        source := new_database("postgres"),
        "CREATE TABLE orders (id int PRIMARY KEY, total money) PARTITION BY RANGE (id)",
        "CREATE TABLE early PARTITION OF orders FOR VALUES FROM (0) TO (100)",
        "INSERT INTO orders SELECT n, n FROM generate_series(1, 50) n",
    )
    query = "SELECT count(DISTINCT total) AS n FROM orders"

    async def work():
        async with started(tmp_path, source, {"v": query}) as views:
            await views.check()
            await views.commit(
                "CREATE TABLE late PARTITION OF orders DEFAULT",
                "INSERT INTO orders VALUES (100, 0)",
            )
            await views.check()
            assert {*await views.operations("early"), *await views.operations("late")} == {"t"}
            await views.commit("ALTER TABLE orders ALTER total TYPE int USING total::numeric")
            await views.until_incremental("v")
            await views.commit("DELETE FROM orders WHERE id = 1")
            await views.check()
            assert views.stored_rows() == {"orders": 50}
        async with started(tmp_path, source, {"v": query}) as views:
            await views.check()
            assert (await views.operations("early"))[-1] == "d"

    asyncio.run(work())


@needs_postgres()
def test_changes_wait_in_postgres_unless_somebody_waits(new_database, tmp_path, monkeypatch):
    monkeypatch.setattr(program_module, "PAUSE_S_MAX", 3600)
    source = shop_in(new_database("postgres"))

    async def work():
        async with started(tmp_path, source, {"v": TOP}, view_freshness=3600) as views:
            await views.check()
            connector = running_connector(views.engine, "app-source")
            await until(lambda: connector.checkpoints._requested._waiters)
            await views.commit("DELETE FROM orders WHERE id = 300")
            await MaterializedView(views.engine, "v").wait(timeout=WAIT_MAX_S)
            assert await views.rows("v") == [[299, 299]]

    asyncio.run(work())
