"""A view over several partitions gets its tables as pages, also through upgrades and kills."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.stream.operators.source_step import SourceStep, part_of
from aegis_cluster.stream.runtime.commits import Committer
from aegis_cluster.stream.runtime.task import Task
from aegis_cluster.stream.views import input_log, view_set
from aegis_cluster.stream.views.input_log import InputLog
from aegis_cluster.stream.views.transfers import TableSenderStep, ViewInputStep
from tests.stream.views.test_running import capture, reported, sent_by, shop, viewing

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]
__all__ = ["shop"]
TOTAL = "SELECT 'all' AS name, count(*) AS n, sum(total) AS total FROM shop.orders GROUP BY 1"


def write(shop, *statements):
    capture(shop, *statements, partitions=2)


def totals_sent(shop):
    return [row and row["total"] for _, row in sent_by(shop, viewing(shop, TOTAL))]


@pytest.fixture
def single_records(monkeypatch):
    """Give the view one record at a time, so that it could show each part of a transfer."""

    async def process_each(task, records, *times):
        task.context.consistency.has_more = False
        for index in range(len(records.offsets)):
            await process(task, part_of(records, index, index + 1), *times)

    process = Task.process
    monkeypatch.setattr(Task, "process", process_each)


def test_no_row_is_decoded_and_none_is_lost_with_the_feed_and_the_disk(shop, monkeypatch):
    monkeypatch.delattr(SourceStep, "read")
    write(shop)
    shop.process(viewing(shop, TOTAL))
    shop.expire("shop")
    shutil.rmtree(next(shop.directory.rglob("worker-0")))
    write(shop, "DELETE FROM orders WHERE id = 0")
    assert totals_sent(shop) == [290]
    shop.process(viewing(shop, TOTAL.replace("sum(total)", "sum(user_id)")))
    assert reported(shop) == [("all", 29, 30)]


def test_rows_that_move_to_other_partitions_count_once(shop):
    write(shop)
    shop.process(viewing(shop, TOTAL))
    write(shop, "ALTER TABLE orders RENAME id TO number", "DELETE FROM orders WHERE number < 5")
    shop.process(viewing(shop, TOTAL))
    assert reported(shop) == [("all", 25, 250)]


@pytest.mark.usefixtures("single_records")
def test_a_log_that_was_compacted_before_it_was_sent_is_sent_whole(shop, monkeypatch):
    write(shop)
    shop.process(viewing(shop, TOTAL))
    monkeypatch.setattr(InputLog, "continues", lambda *_: False)
    write(shop, "DELETE FROM orders WHERE id = 0")
    assert totals_sent(shop) == [290]


def test_the_logs_of_the_senders_are_compacted(shop, monkeypatch):
    monkeypatch.setattr(input_log, "GARBAGE_BYTES", 1_000)
    monkeypatch.setattr(view_set, "SAVE_EVERY_MS", 0)
    write(shop)
    running = shop.start(viewing(shop, TOTAL))
    write(shop, *["UPDATE orders SET total = total + 1"] * 5)
    shop.until("it shows", lambda: reported(shop) == [("all", 30, 450)])
    logs = [table.log for task in running._tasks.values() for table in task.captured]
    assert sum(log.end for log in logs) >= 180
    shop.until("they are compacted", lambda: sum(log.header.rows for log in logs) <= 60)
    shop.run(running.stop())


def test_a_view_is_right_after_a_kill_at_each_step_of_a_transfer(shop, monkeypatch):
    async def work():
        async with StreamingEngine.connect(shop.bootstrap) as engine:
            running = await viewing(shop, TOTAL).start(engine)
            await running.wait()

    def stopping_after(step):
        async def run_and_stop(*arguments, **options):
            await step(*arguments, **options)
            stopped_after.add(step)
            await asyncio.Event().wait()

        return run_and_stop

    def started_worker(total):
        worker = shop.world.program("worker")
        worker.start(work())
        shop.until("the view is right", lambda: reported(shop) == [("all", 30, total)])
        return worker

    stopped_after = set()
    steps = [(TableSenderStep, "_send_value"), (Committer, "_transact"), (ViewInputStep, "process")]
    write(shop)
    worker = started_worker(300)
    for number, (owner, name) in enumerate(steps, 1):
        step = getattr(owner, name)
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, stopping_after(step))
            write(shop, "UPDATE orders SET total = total + 1")
            shop.until(f"{name} has run", lambda step=step: step in stopped_after)
            worker.kill()
        worker = started_worker(300 + 30 * number)
