"""Pausing a queue, postponing a task, and retries that wait on disk."""

import asyncio
import pickle
from collections import Counter

import pytest

from aegis_cluster import Misuse, PersistentConfig, Postpone, TaskFailed
from aegis_cluster.broker.subscriptions import dispatcher
from aegis_cluster.errors import SubscriptionNotFound
from aegis_cluster.testing import simulated
from tests.engine.test_tasks import now, until_state, working
from tests.places import SimulatedCluster


@pytest.fixture
def world():
    with simulated() as cluster:
        yield cluster


@pytest.fixture
def run(world):
    def with_topic(work):
        async def main(engine):
            await engine.create_topic("jobs")
            await work(engine, engine.persistent_subscription("jobs", "workers"))

        SimulatedCluster(world).run_with_engine(main)

    return with_topic


def restart_all(world):
    for node in world.nodes:
        node.kill()
    for node in world.nodes:
        node.start()


def test_a_paused_queue_finishes_what_runs_and_starts_nothing_even_after_a_restart(run, world):
    begun = []

    async def handler(job):
        begun.append(job.payload)
        await asyncio.sleep(2)

    async def work(engine, queue):
        with pytest.raises(SubscriptionNotFound):
            await queue.pause()
        async with working(engine, "jobs", handler, max_deliveries=1):
            first, second = await engine.enqueue_many("jobs", [1, 2])
            await until_state(first, "running")
            await queue.pause()
            await queue.pause()
            third = await engine.enqueue("jobs", 3)
            await first.result()
            await queue.update(PersistentConfig(max_deliveries=1, limit=9))
            restart_all(world)
            await asyncio.sleep(30)
            described = await queue.describe()
            assert (begun, described.paused, described.limits) == ([1], True, ("paused",))
            await queue.resume()
            resumed_at = now()
            await until_state(second, "running")
            assert now() - resumed_at < 0.5
            await third.result()
            assert (begun, (await queue.describe()).paused) == ([1, 2, 3], False)

    run(work)


def test_a_pause_takes_back_the_messages_that_a_consumer_has_fetched_ahead(run):
    async def work(engine, queue):
        await engine.publish_many("jobs", range(1_000))
        async with engine.persistent_subscription("jobs", "workers") as jobs:
            for _ in range(100):
                await (await anext(jobs)).ack()
            assert (await queue.describe()).held
            await queue.pause()
            await asyncio.sleep(1.2)
            assert await jobs.poll(timeout=3) == []
            await queue.resume()
            message = await anext(jobs)
            assert (message.payload, message.delivery_count) == (100, 1)

    run(work)


async def by_raising(job):
    raise Postpone("5s")


async def by_calling(job):
    await job.postpone(5)


@pytest.mark.parametrize("postpone", [by_raising, by_calling])
def test_a_postponed_task_uses_no_attempt(run, postpone, caplog):
    starts = []

    async def handler(job):
        starts.append((now(), job.delivery_count))
        if len(starts) <= 4:
            await postpone(job)
        else:
            raise KeyError("gone")

    async def work(engine, queue):
        async with working(engine, "jobs", handler, max_deliveries=2):
            task = await engine.enqueue("jobs", 1)
            with pytest.raises(TaskFailed):
                await task.result()
            status = await task.status()
        assert [count for _, count in starts] == [1, 1, 1, 1, 1, 2]
        assert 20 <= starts[4][0] - starts[0][0] < 22
        assert [attempt.error for attempt in status.history] == ["KeyError: 'gone'"] * 2

    run(work)
    assert "Postpone" not in caplog.text


def test_a_task_can_be_postponed_beyond_the_retention(run):
    async def handler(job):
        raise Postpone("2h")

    async def work(engine, queue):
        await engine.alter_topic("jobs", retention="1h")
        async with working(engine, "jobs", handler, max_deliveries=1):
            await engine.enqueue("jobs", 2)
            await asyncio.sleep(1)
            assert (await queue.describe()).delayed == 1

    run(work)


def test_a_replayed_message_that_is_postponed_knows_its_last_attempt(run):
    async def work(engine, queue):
        await engine.publish("jobs", 1)
        async with engine.persistent_subscription("jobs", "workers", max_deliveries=2) as jobs:
            await (await anext(jobs)).park()
            await jobs.replay_parked()
            are_last = []
            for settle in ("postpone", "postpone", "nack", "nack"):
                are_last.append((message := await anext(jobs)).is_last_attempt)
                await getattr(message, settle)(0)
            assert are_last == [False, False, False, True]

    run(work)


@pytest.mark.parametrize("state", ["parked", "retrying", "shelved"])
@pytest.mark.parametrize("rule", [{"limit_per_key": 1}, {"ordered": True}], ids=str)
def test_a_new_rule_for_keys_applies_to_messages_that_were_delivered_before(
    run, state, rule, monkeypatch
):
    if state == "shelved":
        monkeypatch.setattr(dispatcher, "SUBSCRIPTION_UNSETTLED_MAX", 100)
    running = Counter()
    most = Counter()
    attempts = []

    async def handler(job):
        attempts.append(job.delivery_count)
        running[job.key] += 1
        most[job.key] = max(most[job.key], running[job.key])
        await asyncio.sleep(0.5)
        running[job.key] -= 1

    async def work(engine, queue):
        await engine.publish_many("jobs", range(8), keys=["a"] * 4 + ["b", None] * 2)
        async with engine.persistent_subscription("jobs", "workers") as jobs:
            messages = [await anext(jobs) for _ in range(8)]
            await (jobs.park(messages) if state == "parked" else jobs.nack(messages, delay=11))
        await asyncio.sleep(0.5)
        await queue.update(**rule)
        await queue.replay_parked()
        async with working(engine, "jobs", handler, concurrency=8):
            while sum((await queue.lag()).values()):  # noqa: ASYNC110
                await asyncio.sleep(1)
        assert most == {"a": 1, "b": 1, None: 2}
        assert len(attempts) == 8
        assert state == "parked" or set(attempts) == {2}

    run(work)


def test_postpone_checks_its_delay_and_can_be_pickled():
    assert pickle.loads(pickle.dumps(Postpone("1m"))).delay == 60
    for delay in (-1, "31d", "soon"):
        with pytest.raises(Misuse):
            Postpone(delay)


def test_the_retries_of_many_tasks_wait_on_disk_and_hold_up_no_others(run, world, monkeypatch):
    monkeypatch.setattr(dispatcher, "SUBSCRIPTION_UNSETTLED_MAX", 100)

    async def work(engine, queue):
        tasks = await engine.enqueue_many("jobs", range(250), ["big"] * 250, priority="low")
        async with engine.persistent_subscription("jobs", "workers") as jobs:
            failed = 0
            while failed < 250:
                batch = await jobs.poll(50, timeout=5)
                assert batch
                await jobs.nack(batch, delay=60, reason="down")
                failed += len(batch)
            due_at = now() + 50
            await engine.enqueue("jobs", "urgent", key="small")
            (urgent,) = await jobs.poll(timeout=5)
            await urgent.ack()
            assert await tasks[7].cancel()
            restart_all(world)
            status = await tasks[0].status()
            assert (status.state, status.attempts) == ("retrying", 1)
            assert len(await engine.list_tasks("jobs", "retrying", 500)) == 249
            described = await queue.describe()
            assert (described.delayed, sum(described.lag.values())) == (249, 249)
            again = []
            while len(again) < 249:
                again += (batch := await jobs.poll(timeout=None))
                assert now() > due_at
                await jobs.ack(batch)
            assert await jobs.poll(timeout=5) == []
        assert sorted(job.payload for job in again) == [n for n in range(250) if n != 7]
        assert {job.delivery_count for job in again} == {2}
        assert [(await tasks[n].status()).state for n in (0, 7)] == ["succeeded", "cancelled"]
        assert sum((await queue.lag()).values()) == 0

    run(work)


def test_a_purge_does_not_count_tasks_that_were_cancelled_before(run):
    async def work(engine, queue):
        await queue.create()
        tasks = await engine.enqueue_many("jobs", range(3))
        await tasks[1].cancel()
        assert await queue.purge() == 2

    run(work)


def test_a_purge_warns_of_the_messages_behind_an_open_transaction(run, caplog):
    async def work(engine, queue):
        await queue.create()
        await queue.purge()
        assert "not purged" not in caplog.text
        async with engine.producer(transactional_id="t") as producer, producer.transaction() as tx:
            await (await tx.send("jobs", "open"))
            await engine.publish("jobs", "behind")
            assert await queue.purge() == 0
        assert "not purged" in caplog.text

    run(work)


def test_a_former_dead_letter_topic_is_remembered(run, caplog):
    async def work(engine, queue):
        await queue.create()
        await queue.update(dead_letter="dead")
        await queue.update(max_deliveries=1)
        await queue.update(dead_letter=None)
        assert "no longer lists" not in caplog.text
        assert (await queue.describe()).former_dead_letters == ("dead",)

    run(work)
