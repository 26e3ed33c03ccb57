"""Tasks and dead letters as release 0.5 has stored them, on a bad day after the upgrade."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager

import pytest

from aegis_cluster import TaskExpired
from aegis_cluster.broker.delayed.scheduler import Scheduler
from aegis_cluster.client.subscriptions import letter_headers
from aegis_cluster.testing import simulated
from aegis_cluster.wire.task_records import Slot, Submission
from tests.engine.test_lost_messages import delete_records, queue
from tests.engine.test_tasks import until_state, working
from tests.places import SimulatedCluster


@pytest.fixture
def run():
    with simulated(nodes=1) as world:
        yield SimulatedCluster(world).run_with_engine


@contextmanager
def as_release_5():
    """Store no departures, no unique names in submissions, and no options in dead letters."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Scheduler, "_note_departures", lambda *_: None)
        patch.setattr(Submission, "row", lambda self: self._row(Slot.SUBMISSION, self.schedule))
        patch.setattr(letter_headers, "TASK_OPTIONS", f"{letter_headers.PREFIX}other")
        yield


async def old_task(engine, **options):
    await engine.create_topic("jobs")
    async with working(engine, "jobs"):
        await (await engine.enqueue("jobs", "first")).result()
    with as_release_5():
        task = await engine.enqueue("jobs", "old", **options)
        await asyncio.sleep(15)
    return task


async def skip(engine, how):
    if how == "purge":
        await queue(engine).purge(delayed=False)
    elif how == "reset":
        await queue(engine).reset("latest")
    else:
        await delete_records(engine)
        async with working(engine, "jobs"):
            await asyncio.sleep(3)


@pytest.mark.parametrize("how", ["purge", "reset", "retention"])
def test_a_skipped_task_absorbs_no_new_one(run, how):
    async def work(engine):
        await old_task(engine, unique="sync")
        await skip(engine, how)
        new = await engine.enqueue("jobs", "new", unique="sync")
        assert await engine.enqueue("jobs", "again", unique="sync") == new
        async with working(engine, "jobs"):
            assert await new.result(timeout=30) == "new"

    run(work)


@pytest.mark.parametrize("how", ["purge", "reset", "retention"])
def test_a_skipped_task_is_expired(run, how):
    async def work(engine):
        task = await old_task(engine, id="named")
        await skip(engine, how)
        with pytest.raises(TaskExpired, match="its message was removed"):
            await task.result(timeout=30)

    run(work)


@pytest.mark.parametrize("is_delayed", [False, True])
def test_a_task_that_still_waits_keeps_its_unique_name(run, is_delayed):
    async def work(engine):
        task = await old_task(engine, unique="sync", **({"delay": 40} if is_delayed else {}))
        if is_delayed:
            await skip(engine, "reset")
        assert (await task.status()).state == ("delayed" if is_delayed else "waiting")
        assert await engine.enqueue("jobs", "new", unique="sync") == task
        async with working(engine, "jobs"):
            assert await task.result(timeout=40) == "old"

    run(work)


def test_a_task_behind_an_open_transaction_still_waits(run):
    async def work(engine):
        await old_task(engine, id="other")
        await skip(engine, "purge")
        async with engine.producer(transactional_id="t") as producer, producer.transaction() as tx:
            await (await tx.send("jobs", "open"))
            with as_release_5():
                task = await engine.enqueue("jobs", "behind", id="named")
                await asyncio.sleep(12)
            assert (await task.status()).state == "waiting"

    run(work)


def test_a_task_whose_delivery_is_overdue_still_waits(run, monkeypatch):
    async def work(engine):
        await old_task(engine, id="other")
        await skip(engine, "purge")
        monkeypatch.setattr(Scheduler, "_send", lambda *_: None)
        task = await engine.enqueue("jobs", "overdue", id="named")
        await asyncio.sleep(12)
        assert (await task.status()).state == "waiting"

    run(work)


def test_a_task_that_is_retried_from_its_dead_letter_keeps_its_id(run):
    async def work(engine):
        await engine.create_topic("jobs")
        with as_release_5():
            task = await engine.enqueue("jobs", "old", id="named")
            async with queue(engine, dead_letter="dead") as jobs:
                await (await anext(jobs)).nack(retry=False)
        await delete_records(engine)
        assert await task.retry()
        async with working(engine, "jobs"):
            assert (await until_state(task, "succeeded")).result == "old"

    run(work)
