"""No unsettled message leaves a queue unnoticed, and no limit stops a queue in silence."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import TopicPartition
from aegis_cluster.broker.subscriptions import consumers, coordinator, dispatcher, live
from aegis_cluster.broker.subscriptions.table import SubscriptionStateMachine
from aegis_cluster.client.connection.leaders import ask_leader
from aegis_cluster.errors import (
    SubscriptionNotFound,
    Throttled,
    TopicNotFound,
)
from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC
from aegis_cluster.testing import simulated
from aegis_cluster.wire.messages.records import DeleteRecords
from tests.places import SimulatedCluster

JOBS = TopicPartition("jobs", 0)
DAY_S = 86_400


@pytest.fixture
def world():
    with simulated(nodes=1) as simulation:
        yield simulation


@pytest.fixture
def run(world):
    return SimulatedCluster(world).run_with_engine


def queue(engine, **options):
    return engine.persistent_subscription("jobs", "workers", **options)


async def fill(engine, *payloads, **options):
    await engine.create_topic("jobs", **options)
    async with queue(engine):
        pass
    await engine.publish_many("jobs", payloads)


async def delete_records(engine, before=None, topic="jobs"):
    cluster, deadline = engine.cluster, engine.deadline(None)

    def ask(leader, log, until):
        return cluster.ask(leader.endpoint, DeleteRecords(log, before), until)

    await ask_leader(cluster, lambda: cluster.topic(topic, deadline), 0, ask, deadline, try_s=2)


async def restart(world):
    world.nodes[0].kill()
    world.nodes[0].start()


async def counts(engine):
    found = await queue(engine).describe()
    return found.lost, found.skipped, found.lag[JOBS]


async def unread(jobs):
    pass


async def known_to_the_coordinator(jobs):
    await jobs.__aenter__()
    await asyncio.sleep(0.5)


async def given_back(jobs):
    await anext(jobs)


async def put_off(jobs):
    await (await anext(jobs)).nack(delay=4)


async def replayed(jobs):
    await (await anext(jobs)).park()
    await jobs.close()
    await jobs.replay_parked()


@pytest.mark.parametrize(
    ("leave", "remove", "fails_over"),
    [
        (unread, delete_records, False),
        (known_to_the_coordinator, delete_records, False),
        (given_back, delete_records, False),
        (given_back, delete_records, True),
        (put_off, delete_records, False),
        (put_off, delete_records, True),
        (replayed, delete_records, False),
        (replayed, delete_records, True),
    ],
)
def test_a_lost_message_is_counted_logged_and_skipped(
    world, run, caplog, leave, remove, fails_over
):
    async def work(engine):
        await fill(engine, "lost")
        jobs = queue(engine)
        await leave(jobs)
        await jobs.close()
        assert await counts(engine) == (0, 0, 1)
        await remove(engine)
        if fails_over:
            await restart(world)
        assert await counts(engine) == (1, 0, 1)
        await engine.publish("jobs", "next")
        async with queue(engine) as jobs:
            job = await anext(jobs)
            await job.ack()
            assert (job.payload, await jobs.poll(timeout=5)) == ("next", [])
        await restart(world)
        assert await counts(engine) == (1, 1, 0)
        async with queue(engine) as jobs:
            assert await jobs.poll(timeout=2) == []

    run(work)
    assert caplog.text.count("were removed before") == 1


def test_a_running_consumer_hears_of_a_loss_long_before_the_job_is_due(run):
    async def work(engine):
        await fill(engine, "later", "in hand")
        async with queue(engine) as jobs:
            later, in_hand = await anext(jobs), await anext(jobs)
            await later.nack(delay=DAY_S)
            await delete_records(engine)
            assert await jobs.poll(timeout=5) == []
            await in_hand.ack()
            assert await counts(engine) == (1, 1, 0)
            await engine.publish("jobs", "next")
            assert (await anext(jobs)).payload == "next"

    run(work)


@pytest.mark.parametrize("fails_over", [False, True])
def test_lost_jobs_that_are_put_off_are_skipped_at_once(world, run, monkeypatch, fails_over):
    """Until they are due, they would hold back their key, and take all room."""
    monkeypatch.setattr(dispatcher, "SUBSCRIPTION_UNSETTLED_MAX", 2)

    async def work(engine):
        await engine.create_topic("jobs")
        await engine.publish_many("jobs", ["later", "later", "now"], ["a", "b", "a"])
        async with queue(engine, ordered=True) as jobs:
            await jobs.nack([await anext(jobs), await anext(jobs)], delay=DAY_S)
        await delete_records(engine, 2)
        if fails_over:
            await restart(world)
        async with queue(engine, ordered=True) as jobs:
            assert [job.payload for job in await jobs.poll(timeout=5)] == ["now"]
        assert await counts(engine) == (2, 2, 1)

    run(work)


def test_settled_messages_among_lost_ones_do_not_count(world, run):
    async def work(engine):
        await fill(engine, *range(4))
        async with queue(engine) as jobs:
            messages = [await anext(jobs) for _ in range(4)]
            await jobs.ack(messages[1:3])
        await engine.publish_many("jobs", range(4, 8))
        await delete_records(engine, 7)
        await restart(world)
        assert await counts(engine) == (5, 0, 6)
        async with queue(engine) as jobs:
            await (await anext(jobs)).ack()
            assert await jobs.poll(timeout=2) == []
        assert await counts(engine) == (5, 5, 0)
        await jobs.reset("earliest")
        assert await counts(engine) == (0, 0, 1)

    run(work)


@pytest.mark.parametrize("names_them", [False, True])
def test_a_lost_parked_message_is_a_warning_and_stays_out_of_a_replay(run, caplog, names_them):
    async def work(engine):
        await fill(engine, "odd", "kept")
        async with queue(engine) as jobs:
            await (await anext(jobs)).park()
            await (await anext(jobs)).park()
        await delete_records(engine, 1)
        assert await counts(engine) == (1, 0, 0)
        async with queue(engine) as jobs:
            assert await jobs.poll(timeout=3) == []
            assert "1 of the parked messages" in caplog.text
            assert await jobs.replay_parked(await jobs.parked() if names_them else None) == 1
            assert [job.payload for job in await jobs.poll()] == ["kept"]
            assert await jobs.dismiss_parked() == 1

    run(work)
    assert "were not replayed" in caplog.text


def test_retrying_a_task_from_its_dead_letter_warns_of_the_new_id(run, caplog):
    async def work(engine):
        await engine.create_topic("jobs")
        task = await engine.enqueue("jobs", "odd")
        async with queue(engine, dead_letter="dead") as jobs:
            await (await anext(jobs)).nack(retry=False)
        await delete_records(engine)
        assert await task.retry()

    run(work)
    assert "runs under a new ID" in caplog.text


@pytest.mark.parametrize("options", [{}, {"id": "named"}])
def test_a_task_that_loses_its_message_before_a_retry_is_expired_for_that_reason(run, options):
    async def work(engine):
        await engine.create_topic("jobs")
        task = await engine.enqueue("jobs", "odd", **options)
        async with queue(engine) as jobs:
            await (await anext(jobs)).nack()
        assert (await task.status()).state == "retrying"
        await delete_records(engine)
        statuses = [await task.status()]
        async with queue(engine) as jobs:
            assert await jobs.poll(timeout=3) == []
        statuses.append(await task.status())
        for status in statuses:
            assert status.state == "expired"
            assert "its message was removed" in status.error

    run(work)


def test_a_lost_message_without_tries_left_gets_a_letter_and_is_counted(run, monkeypatch):
    # The first consumer ends before it has written the letter.
    monkeypatch.setattr("aegis_cluster.client.subscriptions.session.LETTERS_S", 0)
    rules = {"max_deliveries": 1, "dead_letter": "dead"}

    async def work(engine):
        await engine.create_topic("jobs")
        await engine.publish("jobs", "poison")
        async with queue(engine, **rules) as jobs:
            await anext(jobs)
        await delete_records(engine)
        async with queue(engine, **rules) as jobs:
            assert await jobs.poll(timeout=3) == []
        (letter,) = await engine.history("dead", 5)
        assert "aegis-dead-letter-lost" in letter.headers
        assert await counts(engine) == (1, 1, 0)

    run(work)


# ---- deleted topics


@pytest.mark.parametrize("is_made_again", [False, True])
def test_a_queue_ends_with_its_topic(run, is_made_again):
    async def work(engine):
        await fill(engine, "later")
        async with queue(engine) as jobs:
            await (await anext(jobs)).nack(delay=1)
            await engine.delete_topic("jobs")
            if is_made_again:
                await engine.create_topic("jobs")
            assert await engine.list_subscriptions() == []
            with pytest.raises(TopicNotFound):
                await jobs.poll(timeout=5)
        with pytest.raises(TopicNotFound):
            await jobs.describe()
        if is_made_again:
            await engine.publish("jobs", "new")
            async with queue(engine, max_deliveries=9) as again:
                assert (await anext(again)).payload == "new"
                assert (await again.describe()).unsettled == 1
        await jobs.delete()
        with pytest.raises(SubscriptionNotFound):
            await jobs.delete()

    run(work)


def test_the_state_of_such_a_queue_is_dropped(world, run, monkeypatch):
    monkeypatch.setattr(coordinator, "ORPHANS_EVERY_MS", 1_000)

    async def work(engine):
        await fill(engine, "never")
        await engine.create_topic("stays")
        async with engine.persistent_subscription("stays", "workers"):
            await engine.delete_topic("jobs")
        await asyncio.sleep(3)

    run(work)
    homes = [
        partition
        for _, partition in world.nodes[0].partitions()
        if partition.name.topic == SUBSCRIPTIONS_TOPIC
    ]
    kept = [
        key
        for partition in homes
        for key in partition.state.of(SubscriptionStateMachine).table.subscriptions
    ]
    assert kept == [("stays", "workers")]


# ---- limits


def test_the_limit_of_unsettled_messages_is_named(run, monkeypatch, caplog):
    monkeypatch.setattr(dispatcher, "SUBSCRIPTION_UNSETTLED_MAX", 2)

    async def work(engine):
        await fill(engine, "later", "later", "now")
        async with queue(engine) as jobs:
            await jobs.nack([await anext(jobs), await anext(jobs)], delay=6)
            assert await jobs.poll(timeout=4) == []
            assert (await jobs.describe()).limits == ("unsettled",)
            for _ in range(3):
                await (await anext(jobs)).ack()
            assert (await jobs.describe()).limits == ()

    run(work)
    assert caplog.text.count("delayed by nack, which is the limit") == 1


def test_the_limit_of_looking_ahead_is_named(run, monkeypatch, caplog):
    monkeypatch.setattr("aegis_cluster.broker.subscriptions.dispatcher.SUBSCRIPTION_READY_MAX", 3)

    async def work(engine):
        await engine.create_topic("jobs")
        await engine.publish_many("jobs", range(5), ["hot"] * 5)
        async with queue(engine, ordered=True) as jobs:
            await anext(jobs)
            await engine.publish("jobs", "waits", key="other")
            assert await jobs.poll(timeout=4) == []
            assert (await jobs.describe()).limits == ("look_ahead",)

    run(work)
    assert "later messages of other keys wait too" in caplog.text


def test_the_limits_of_parked_messages_and_of_one_consumer_are_named(run, monkeypatch, caplog):
    monkeypatch.setattr(live, "SUBSCRIPTION_PARKED_MAX", 1)

    async def work(engine):
        await fill(engine, *range(3))
        async with queue(engine, max_in_flight=1) as jobs:
            await (await anext(jobs)).park()
            await anext(jobs)
            assert await jobs.poll(timeout=5) == []
            assert (await jobs.describe()).limits == ("parked",)

    run(work)
    assert "are parked, which is the limit" in caplog.text
    assert caplog.text.count("its limit (max_in_flight)") == 1


def test_a_consumer_too_many_is_refused_until_there_is_space(run, monkeypatch):
    monkeypatch.setattr(consumers, "SUBSCRIPTION_CONSUMERS_MAX", 1)

    async def work(engine):
        await fill(engine, "job")
        async with queue(engine) as first:
            await anext(first)
            async with queue(engine) as second:
                with pytest.raises(Throttled, match="1 consumers, which is the limit"):
                    await second.poll(timeout=15)
                assert (await first.describe()).limits == ("consumers",)
                await first.close()
                assert len(await second.poll(timeout=5)) == 1

    run(work)
