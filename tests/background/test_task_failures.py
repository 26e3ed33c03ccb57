"""A failed task stays failed until exactly one retry or dismissal, and on-call can see why."""

import asyncio

import pytest

from aegis_cluster import Background, ConfigError, Schedule, StreamingEngine, TaskQueue
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.restore.topic import TopicRestore
from aegis_cluster.client.tasks.functions import summarize
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive

pytestmark = pytest.mark.simulation

WAYS = pytest.mark.parametrize("dead_letter", [None, "jobs.dead"])


class Shop:
    def __init__(self, engine, topic="jobs", name="workers", **options):
        self.tasks = TaskQueue(topic, name, engine=engine, max_deliveries=1, **options)
        self.queue = engine.persistent_subscription(topic, name)
        self.runs = []

        async def charge(order: int) -> int:
            self.runs.append(order)
            await asyncio.sleep(2)
            if order < 0 and self.runs.count(order) == 1:
                raise KeyError(order)
            return order

        self.charge = self.tasks.task(charge)

    async def failed(self, order=-1, **options):
        task = await self.charge.using(**options).enqueue(order)
        assert (await task.wait()).state == "failed"
        await asyncio.sleep(3)  # for its dead letter
        return task

    async def listed(self):
        return len(await self.queue.parked()) + len(await self.queue.dead_letters())


def run(work, seed=0):
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await work(engine)

    with simulated(seed, nodes=1) as world:
        world.run(main(), timeout=900)


@WAYS
def test_a_failure_outlives_the_results(dead_letter):
    async def work(engine):
        shop = Shop(engine, dead_letter=dead_letter, result_ttl=1)
        async with Background(engine, shop.tasks):
            task = await shop.failed(id="order-1")
            await asyncio.sleep(200)
            assert [status.id for status in await engine.list_tasks("jobs", "failed")] == [task.id]
            status = await task.status()
            assert (status.state, status.function) == ("failed", "charge")
            assert "in charge" in status.traceback
            assert "aegis_cluster" not in status.traceback
            assert await task.retry()
            assert await task.result() == -1

    run(work)


@WAYS
@pytest.mark.parametrize("seed", range(3))
def test_of_retries_and_dismissals_at_one_time_exactly_one_succeeds(dead_letter, seed):
    async def work(engine):
        shop = Shop(engine, dead_letter=dead_letter)
        async with Background(engine, shop.tasks):
            task = await shop.failed()
            verbs = [task.retry, task.dismiss, task.retry, task.dismiss][seed % 2 :]
            answers = await asyncio.gather(*(verb() for verb in verbs))
            assert sorted(answers) == [False] * (len(verbs) - 1) + [True]
            await asyncio.sleep(10)
            is_retried = verbs[answers.index(True)] == task.retry
            assert (await task.status()).state == ("succeeded" if is_retried else "cancelled")
            assert (len(shop.runs), await shop.listed()) == (1 + is_retried, 0)

    run(work, seed)


@pytest.mark.parametrize("then", [None, "other.dead"])
def test_dead_letters_stay_with_their_queue_when_its_topic_for_them_changes(then):
    async def work(engine):
        shop = Shop(engine, dead_letter="jobs.dead")
        async with Background(engine, shop.tasks):
            first, second = await shop.failed(-1), await shop.failed(-2)
            await shop.queue.update(dead_letter=then)
            assert await shop.listed() == 2
            assert await first.dismiss()
            assert await shop.queue.replay_dead_letters() == 1
            assert (await second.result(), await shop.listed()) == (-2, 0)

    run(work)


def test_a_restored_topic_runs_only_its_unfinished_tasks():
    async def work(engine):
        shop = Shop(engine)
        async with Background(engine, shop.tasks):
            await (await shop.charge.enqueue(1)).result()
            await shop.failed()
            await (await shop.charge.enqueue(5)).result()
        await (await shop.charge.enqueue(2)).cancel()
        await shop.charge.enqueue(3)
        await shop.charge.using(delay=30, id="later").enqueue(4)
        archive = MemoryArchive()
        await create_backup(engine.cluster, archive, timeout_s=10)
        restore = TopicRestore(SavedCluster(Backup(archive)), "jobs", "again", lambda *_: None)
        await restore.run(engine.cluster, 10, tasks=await restore.read_tasks(engine.session))
        restored = Shop(engine, "again")
        async with Background(engine, restored.tasks):
            await asyncio.sleep(5)
            assert restored.runs == []
            await restored.queue.resume()
            await asyncio.sleep(60)
            assert (restored.runs, await restored.listed()) == ([3, 4], 1)
            (failed,) = await engine.list_tasks("again", "failed")
            assert await engine.task(failed.id).retry()
            await asyncio.sleep(5)
        assert restored.runs == [3, 4, -1]

    run(work)


def test_tasks_are_listed_and_counted_by_function():
    async def work(engine):
        shop = Shop(engine)
        await shop.charge.enqueue(1)
        nightly = Schedule("jobs", "nightly", {"order": 7}, every=3_600, function=shop.charge)
        await engine.enqueue("jobs", {}, headers={"function": "gone"})
        async with Background(engine, shop.tasks):
            await engine.task(await nightly.enqueue(engine.session, 1) or "jobs:nightly@1").wait()
            await shop.failed()
            assert (await shop.queue.describe()).declined == {"the function 'gone' is unknown": 1}
        found = await engine.list_tasks("jobs", "succeeded", function="charge")
        assert sorted(status.result for status in found) == [1, 7]
        charge, gone = (await summarize(engine.session, "jobs")).functions
        assert (charge.counts["succeeded"], charge.counts["failed"]) == (2, 1)
        assert (round(charge.median_seconds), gone.counts["waiting"]) == (2, 1)

    run(work)


@pytest.mark.parametrize(("own", "attempts"), [({}, 2), ({"max_deliveries": 3}, 3)])
def test_a_call_by_name_gets_the_options_of_its_function(own, attempts):
    async def work(engine):
        tasks = TaskQueue("jobs", engine=engine)

        @tasks.task(max_deliveries=2, time_limit=5)
        async def charge() -> None:
            await asyncio.sleep(10)
            raise KeyError

        async with Background(engine, tasks):
            task = await engine.enqueue("jobs", {}, headers={"function": "charge"}, **own)
            status = await task.wait()
        assert (status.state, status.attempts) == ("failed", attempts)
        assert ("KeyError" in str(status.error)) == bool(own)

    run(work)


def test_a_second_task_queue_of_a_topic_is_refused():
    async def work(engine):
        shop, other = Shop(engine), TaskQueue("jobs", "mailers")
        other.task(name="mail")(lambda: None)
        async with Background(engine, shop.tasks):
            await (await shop.charge.enqueue(1)).result()
        with pytest.raises(ConfigError, match="a topic of its own"):
            async with Background(engine, other):
                pass

    run(work)
