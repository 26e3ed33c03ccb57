"""The database of views on a simulated node: restarts, lost files, and the state of release 0.5."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, SQLiteSource
from aegis_cluster.stream import MaterializedView, Sum, TableSink, changes
from aegis_cluster.stream.runtime.commits import Committer
from aegis_cluster.stream.runtime.table_sinks import Databases
from aegis_cluster.stream.sinks.table_writer import _TableWrite
from aegis_cluster.stream.views import input_log, relations, view_set
from aegis_cluster.stream.views.results import ResultStep
from aegis_cluster.stream.views.sources import SharedTable
from chaos.cdc.databases import read_tables, run
from tests.stream.views.test_running import REVENUE, capture, reported, sent_by, shop, viewing

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]
__all__ = ["shop"]
AT_FIRST = [("Chile", 10, 100), ("Ghana", 10, 100), (None, 10, 100)]
WITHOUT_ONE = [("Chile", 9, 90), *AT_FIRST[1:]]


@pytest.fixture
def work(monkeypatch):
    """Count the changes that reach DuckDB, and the results that are compared as a whole."""

    def counted_stage(self, changes):
        counts["staged"] += len(changes)
        return stage(self, changes)

    def counted_replace(self, *arguments):
        counts["compared"] += 1
        return replace(self, *arguments)

    counts = {"staged": 0, "compared": 0}
    stage, replace = SharedTable.stage, ResultStep._replace_rows
    monkeypatch.setattr(SharedTable, "stage", counted_stage)
    monkeypatch.setattr(ResultStep, "_replace_rows", counted_replace)
    return counts


def file_of(shop):
    (path,) = shop.directory.rglob("*.duckdb")
    return path


def two_views(shop):
    app = viewing(shop, REVENUE)
    app.sql("SELECT max(total) AS most FROM shop.orders", name="w")
    return app


def damage(path):
    data = bytearray(path.read_bytes())
    data[20_000::1_000] = bytes(byte ^ 1 for byte in data[20_000::1_000])
    path.write_bytes(data)


@pytest.mark.parametrize(
    ("event", "staged"), [("stop", 1), ("crash", 3), ("lost", 36), ("damaged", 36)]
)
def test_a_restart_replays_only_what_the_file_lacks(shop, work, event, staged):
    capture(shop)
    shop.process(two_views(shop))
    assert work == {"staged": 33, "compared": 2}, "each table is loaded once"
    earlier = file_of(shop).read_bytes()
    capture(
        shop, "UPDATE orders SET total = 7 WHERE id = 0", "UPDATE users SET id = id WHERE false"
    )
    capture(shop, "UPDATE orders SET total = 10 WHERE id = 0")
    shop.process(two_views(shop))
    match event:
        case "crash":
            file_of(shop).write_bytes(earlier)
        case "damaged":
            damage(file_of(shop))
        case "lost":
            shutil.rmtree(file_of(shop).parents[1])
    capture(shop, "DELETE FROM orders WHERE id = 0")
    work.update(staged=0, compared=0)
    assert sent_by(shop, two_views(shop)) == [
        ("Chile", {"country": "Chile", "orders": 9, "revenue": 90})
    ]
    assert work == {"staged": staged, "compared": 0}


STEPS_OF_A_CHANGE = [
    (view_set.ViewSet, "catch_up"),
    (Committer, "_send"),
    (Committer, "_transact"),
    (Committer, "commit"),
    (Databases, "write"),
    (view_set.ViewSet, "_save"),
]


def test_a_view_is_right_after_a_kill_at_each_step_of_a_change(shop, monkeypatch):
    """Each change deletes the greatest row that the file has, but not the least one."""
    richest = f"{REVENUE} ORDER BY revenue DESC LIMIT 1"
    stopped_after = set()

    async def work():
        async with StreamingEngine.connect(shop.bootstrap) as engine:
            running = await viewing(shop, richest).start(engine)
            await running.wait()

    def stopping_after(step):
        async def run_and_stop(*arguments, **options):
            await step(*arguments, **options)
            stopped_after.add(step)
            await asyncio.Event().wait()

        return run_and_stop

    def started_worker(revenue):
        worker = shop.world.program("worker")
        worker.start(work())
        shop.until("the view is right", lambda: reported(shop) == [("Chile", 10, revenue)])
        shop.run(MaterializedView(shop.engine, "v").wait())
        return worker

    monkeypatch.setattr(view_set, "SAVE_EVERY_MS", 0)
    monkeypatch.setattr(view_set, "WORK_PER_SAVE", 0)
    database = f"sqlite:{shop.directory}/shop.db"
    run(database, "UPDATE orders SET total = 100 WHERE user_id = 0")
    connector = CDCEngine(shop.engine, SQLiteSource(shop.directory / "shop.db"))
    shop.run(connector.__aenter__())
    worker = started_worker(1_000)
    for number, (owner, name) in enumerate(STEPS_OF_A_CHANGE, 1):
        step = getattr(owner, name)
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, stopping_after(step))
            run(database, "UPDATE orders SET total = total - 1 WHERE id = 0")
            shop.until(f"{name} has run", lambda step=step: step in stopped_after)
            worker.kill()
        run(database, "UPDATE orders SET total = total - 1 WHERE id = 3")
        worker = started_worker(1_000 - 2 * number)
    shop.run(connector.__aexit__(None, None, None))


def test_new_and_lost_tables_are_each_written_once(shop, monkeypatch):
    def counted_apply(self, step, *page):
        written.append(step.sink.table)
        apply(self, step, *page)

    apply = _TableWrite._apply
    monkeypatch.setattr(_TableWrite, "_apply", counted_apply)
    report = shop.directory / "report.db"
    capture(shop)
    for total in (11, 12):
        app = shop.app()
        for name in "abc":
            view = app.sql("SELECT count(*) AS n FROM shop.orders", name=name, key="n")
            view.sink(TableSink(report, name))
        written = []
        shop.process(app)
        assert sorted(written) == [*"abc"]
        assert [read_tables(f"sqlite:{report}")[name] for name in "abc"] == [[{"n": 30}]] * 3
        capture(shop, f"UPDATE orders SET total = {total} WHERE id = 0")
        shop.process(app)  # this commit deletes the written pages
        report.unlink()


def test_expired_rows_and_messages_survive_a_lost_disk(shop, work):
    def app():
        processor = viewing(shop, REVENUE)
        processor.sql("SELECT sum(total) AS total FROM orders", name="sold", key="total")
        return processor

    capture(shop)
    shop.order(1, 2)
    shop.process(app())
    shop.order(4)
    work.update(staged=0)
    assert [*shop.process(app())["sold"]] == [7]
    assert work["staged"] == 1
    for topic in ("shop", "orders"):
        shop.expire(topic)
    shutil.rmtree(next(shop.directory.rglob("worker-0")))
    shop.order(0.5)
    capture(shop, "DELETE FROM orders WHERE id = 0")
    assert [*shop.process(app())["sold"]] == [7.5]
    assert reported(shop) == WITHOUT_ONE


def test_an_edit_reads_another_column_without_the_feed(shop):
    capture(shop)
    shop.process(viewing(shop, "SELECT count(*) AS n FROM shop.orders", key="n"))
    shop.expire("shop")
    shop.process(viewing(shop, "SELECT sum(total) AS n FROM shop.orders", key="n"))
    assert reported(shop) == [(300,)]


def test_a_table_serves_queries_and_other_steps_too(shop):
    def app(*, is_shared):
        processor = viewing(shop, REVENUE)
        if is_shared:
            orders = processor.table(changes("shop", "orders"))
            orders.group_by("user_id").aggregate(Sum("total"), name="sums")
        return processor

    capture(shop)
    running = shop.start(app(is_shared=False))
    capture(shop, "DELETE FROM orders WHERE id = 0")
    shop.until("it shows", lambda: reported(shop) == WITHOUT_ONE)
    row = {"id": 4, "user_id": 1, "total": 10}
    assert shop.run(running.query(4)) == {"shop.orders": row}
    assert shop.run(running.query(0)) == {"shop.users": {"id": 0, "country": "Chile"}}
    assert shop.run(running.range(4, 4, step="shop.orders")) == {"shop.orders": {4: row}}
    shop.run(running.stop())
    assert shop.process(app(is_shared=True))["sums"] == {0: 90, 1: 100, 2: 100}
    capture(shop, "DELETE FROM orders WHERE user_id = 2")
    assert shop.process(app(is_shared=True))["sums"] == {0: 90, 1: 100}
    assert reported(shop) == WITHOUT_ONE[:2]


def test_a_transaction_of_several_batches_is_one_commit(shop, monkeypatch):
    monkeypatch.setattr(view_set, "STAGED_ROWS_MAX", 5)
    capture(shop)
    shop.process(viewing(shop, REVENUE))
    capture(shop, "UPDATE orders SET total = 1 WHERE user_id < 2")
    assert [row["revenue"] for _, row in sent_by(shop, viewing(shop, REVENUE))] == [10, 10]


def test_endless_updates_leave_log_and_file_level(shop, monkeypatch):
    monkeypatch.setattr(input_log, "GARBAGE_BYTES", 5_000)
    monkeypatch.setattr(relations, "UNSORTED_ROWS", 50)
    monkeypatch.setattr(view_set, "SAVE_EVERY_MS", 0)
    monkeypatch.setattr(view_set, "WORK_PER_SAVE", 0)
    capture(shop)
    running = shop.start(viewing(shop, REVENUE))
    sizes = []

    async def update():
        async with CDCEngine(shop.engine, SQLiteSource(shop.directory / "shop.db")):
            for total in range(11, 27):
                run(f"sqlite:{shop.directory}/shop.db", f"UPDATE orders SET total = {total}")
                await MaterializedView(shop.engine, "v").wait()
                assert ("Chile", 10, 10 * total) in reported(shop)
                sizes.append((log.header.rows, file_of(shop).stat().st_size))

    shop.until("it shows", lambda: reported(shop))
    (task,) = running._tasks.values()
    log = task.step("shop.orders").log
    shop.run(update())
    shop.run(running.stop())
    assert log.end > 500
    assert max(rows for rows, _ in sizes) <= 150
    assert max(size for _, size in sizes[8:]) <= max(size for _, size in sizes[:8])
