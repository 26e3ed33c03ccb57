"""No new task takes the ID of an unfinished one, however old that is."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from aegis_cluster import versions
from aegis_cluster.broker.delayed import reservations, scheduler, task_rows
from aegis_cluster.broker.delayed.scheduler import Scheduler
from aegis_cluster.client.subscriptions.replay import DeadLetters
from aegis_cluster.errors import AegisError
from aegis_cluster.wire.task_records import Slot
from tests.engine.test_queue_controls import run, world  # noqa: F401
from tests.engine.test_tasks import until_state, working
from tests.engine.test_unfinished_work import keeping, start_after_expiry, stay_off_for_days
from tests.places import SimulatedCluster

# ruff: noqa: F811


def days_apart(world, *visits):
    """Run each visit after the records of all names have expired."""

    async def create(engine):
        await engine.create_topic("jobs", retention="2s")

    place = SimulatedCluster(world)
    place.run_with_engine(create)
    for visit in visits:
        place.run_with_engine(visit)
        if visit is not visits[-1]:
            stay_off_for_days(world)


async def enqueue(engine, **options):
    task = await engine.enqueue("jobs", "first", id="may", **options)
    await asyncio.sleep(3)  # its records reach the disk
    return task


async def fail(engine, **options):
    async with keeping(engine, **options) as jobs:
        task = await enqueue(engine)
        await (await anext(jobs)).nack(retry=False)
        await until_state(task, "failed")
        await asyncio.sleep(3)


async def assert_first_runs_alone(engine, **options):
    task = await engine.enqueue("jobs", "second", id="may")
    assert not task.is_new
    await task.retry()
    async with working(engine, "jobs", **options):
        assert await task.result(timeout=60) == "first"
    assert await engine.task("jobs:may").result(timeout=60) == "first"


@pytest.mark.parametrize("state", ["without a queue", "waiting", "delayed", "retrying", "failed"])
def test_an_unfinished_task_keeps_its_id(world, state):
    async def begin(engine):
        if state == "without a queue":
            await enqueue(engine)
        elif state == "failed":
            await fail(engine)
        elif state == "retrying":
            async with keeping(engine) as jobs:
                await enqueue(engine)
                await (await anext(jobs)).nack("1h")
        else:
            await keeping(engine).create()
            await enqueue(engine, delay="1h" if state == "delayed" else None)

    days_apart(world, begin, assert_first_runs_alone)


def test_an_overdue_task_keeps_its_id_until_it_arrives(world, monkeypatch):
    async def begin(engine):
        await enqueue(engine, delay="1h")
        monkeypatch.setattr(Scheduler, "_send", lambda *_: None)

    async def repeat(engine):
        with pytest.raises(AegisError, match="overdue"):
            await engine.enqueue("jobs", "second", id="may", timeout=20)
        monkeypatch.undo()
        await assert_first_runs_alone(engine)

    days_apart(world, begin, repeat)


def test_a_task_keeps_its_id_after_a_repeated_shipment(world, monkeypatch):
    note = Scheduler._note_departures

    def note_bound(self, target, tasks, arrival):
        log, reply = arrival
        note(self, target, tasks, (log, replace(reply, is_exact=False)))

    async def wait(engine):
        await keeping(engine).create()
        await enqueue(engine)

    async def fail_first(engine):
        assert not (await engine.enqueue("jobs", "second", id="may")).is_new
        assert (await engine.task("jobs:may").status()).state == "waiting"
        await fail(engine)

    monkeypatch.setattr(Scheduler, "_note_departures", note_bound)
    days_apart(world, wait, fail_first, assert_first_runs_alone)


@pytest.mark.parametrize("placed_by", ["caller", "worker"])
def test_a_task_that_is_published_again_from_its_dead_letter_keeps_its_id(
    world, monkeypatch, placed_by
):
    if placed_by == "worker":  # as if the caller were killed after its commit
        monkeypatch.setattr(DeadLetters, "_replace_task", AsyncMock())

    async def replay(engine):
        await fail(engine, dead_letter="dead")
        assert await start_after_expiry(engine) == 1
        assert await engine.task("jobs:may").retry()
        await asyncio.sleep(3)

    async def retry_later(engine):
        assert not (await engine.enqueue("jobs", "second", id="may")).is_new
        async with keeping(engine, dead_letter="dead") as jobs:
            await (await anext(jobs)).nack("1h")
            await asyncio.sleep(3)

    async def finish(engine):
        await assert_first_runs_alone(engine, dead_letter="dead")

    days_apart(world, replay, retry_later, finish)


@pytest.mark.parametrize("then", ["work", "cancel"])
@pytest.mark.parametrize("by", ["retry", "replay"])
def test_a_task_that_is_published_again_waits_before_a_worker_has_read_it(world, by, then):
    namings = [{"id": "may"}, {"id": "june"}, {"unique": "july"}, {"delay": "1s"}]

    async def work(engine):
        await engine.create_topic("jobs", partitions=3)
        async with keeping(engine, dead_letter="dead") as jobs:
            tasks = [
                await engine.enqueue("jobs", number, key=str(number) if number else None, **naming)
                for number, naming in enumerate(namings)
            ]
            for _ in tasks:
                await (await anext(jobs)).nack(retry=False)
            for task in tasks:
                await until_state(task, "failed")
            await asyncio.sleep(3)
        await start_after_expiry(engine)
        ends = await engine.offsets("jobs")
        assert sum(ends[number].log_start for number in range(3)) == 4
        if by == "retry":
            assert [await task.retry() for task in tasks] == [True] * 4
        else:
            assert await jobs.replay_dead_letters() == 4
        assert [(await task.status()).state for task in tasks] == ["waiting"] * 4
        assert await engine.enqueue("jobs", "again", unique="july") == tasks[2]
        if then == "cancel":
            assert [await task.cancel() for task in tasks] == [True] * 4
        async with working(engine, "jobs", dead_letter="dead"):
            await asyncio.sleep(5)
        return [((status := await task.status()).state, status.result) for task in tasks]

    ended = SimulatedCluster(world).run_with_engine(work)
    assert ended == [("succeeded", n) if then == "work" else ("cancelled", None) for n in range(4)]


def test_the_id_of_a_finished_task_expires_while_its_message_is_kept(world):
    async def finish(engine):
        async with keeping(engine) as jobs:
            await engine.enqueue("jobs", "keeps the later messages")
            await (await anext(jobs)).nack(retry=False)
            await enqueue(engine)
            await (await anext(jobs)).ack()

    async def repeat(engine):
        assert (await engine.task("jobs:may").status()).state == "unknown"
        assert (await enqueue(engine)).is_new

    days_apart(world, finish, repeat, assert_first_runs_alone)


def test_reservations_go_with_their_messages(run, monkeypatch):
    counts = []
    reserved_logs = reservations._reserved_logs

    def count(timetable):
        with timetable.file.opened() as db:
            query = f"SELECT key FROM facts WHERE slot = {Slot.RESERVATION} AND state = ?"
            counts.append(sorted(key for (key,) in db.execute(query, (task_rows.RESERVED,))))
        return reserved_logs(timetable)

    async def work(engine, queue):
        async with queue:
            for name in "abcd":
                await engine.enqueue("jobs", name, id=name)
            for _ in "abc":
                await (await anext(queue)).ack()
        assert await start_after_expiry(engine) == 3
        await asyncio.sleep(11)
        assert ["#a", "#b", "#c", "#d"] in counts
        assert counts[-1] == ["#d"]

    monkeypatch.setattr(reservations, "_reserved_logs", count)
    monkeypatch.setattr(reservations, "EVERY_MS", 5_000)
    monkeypatch.setattr(reservations, "AT_ONCE", 1)
    run(work)


def test_no_id_is_reserved_before_the_cluster_is_finalized(run, monkeypatch):
    slots = set()
    listed_as = task_rows._listed_as

    def note(row):
        slots.add(row.slot)
        return listed_as(row)

    async def work(engine, queue):
        await fail(engine, dead_letter="dead")
        assert await start_after_expiry(engine) == 1
        assert await engine.task("jobs:may").retry()
        async with keeping(engine, dead_letter="dead") as jobs:
            await (await anext(jobs)).ack()
        await asyncio.sleep(3)
        assert Slot.DEPARTURE in slots
        assert Slot.RESERVATION not in slots

    later = versions.RESERVED_IDS._replace(since=versions.NEWEST + 1)
    monkeypatch.setattr(versions, "RESERVED_IDS", later)
    monkeypatch.setattr(scheduler, "RESERVED_IDS", later)
    monkeypatch.setattr(task_rows, "_listed_as", note)
    run(work)
