"""Dead letters go back once, to their own subscription."""

from __future__ import annotations

import asyncio

import msgpack
import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.subscriptions.commands import (
    Create,
    Key,
    MarkLettersResolved,
    OffsetRun,
    Rules,
)
from aegis_cluster.broker.subscriptions.table import SubscriptionTable
from aegis_cluster.client.subscriptions import letter_headers
from aegis_cluster.wire.messages.subscriptions import Period
from tests.background.worker.helpers import DEAD, with_jobs, work_off

RULES = {"dead_letter": DEAD, "max_deliveries": 1}


async def fails(job):
    raise ValueError("odd" if job.payload % 2 else "even")


async def handled(jobs):
    seen = []

    async def handle(job):
        seen.append(job)

    await work_off(jobs, handle, concurrency=10)
    return seen


async def payloads(jobs):
    return sorted(job.payload for job in await handled(jobs))


def test_letters_go_back_by_filter_once_and_to_their_own_queue(world):
    async def work(engine, jobs):
        other = engine.persistent_subscription("jobs", "other", **RULES)
        await other.__aenter__()
        await work_off(other, fails, concurrency=10)
        await work_off(jobs, fails, concurrency=10)
        assert await jobs.replay_dead_letters(lambda letter: "odd" in letter.error) == 5
        assert len(await jobs.dead_letters()) == 5
        assert len(await jobs.dead_letters(2)) == 2
        assert await payloads(jobs) == [1, 3, 5, 7, 9]
        for node in world.nodes:
            node.kill()
            node.start()
        counts = await asyncio.gather(jobs.replay_dead_letters(), jobs.replay_dead_letters())
        assert sum(counts) == 5
        assert await payloads(jobs) == [0, 2, 4, 6, 8]
        assert await jobs.replay_dead_letters() == 0
        assert await payloads(other) == []
        assert len(await other.dead_letters()) == 10
        assert len(await engine.history("jobs", 100)) == 10

    with_jobs(world, range(10), work, partitions=2, **RULES)


def test_a_replayed_job_has_all_its_tries_and_may_get_another_letter(world):
    tries = []

    async def handle(job):
        tries.append(job.delivery_count)
        raise ValueError(job.delivery_count)

    async def work(_, jobs):
        await work_off(jobs, handle)
        assert await jobs.replay_dead_letters() == 1
        await work_off(jobs, handle)
        return await jobs.dead_letters()

    [letter] = with_jobs(world, [1], work, dead_letter=DEAD, max_deliveries=2, ordered=True)
    assert (tries, letter.error) == ([1, 2, 3, 4], "ValueError: 4")


def test_letters_whose_messages_are_gone_are_published_once(world, caplog):
    async def work(engine, jobs):
        await engine.publish("jobs", 1, key="k", headers={"from": "shop"})
        await work_off(jobs, fails)
        await engine.delete_topic("jobs")
        await engine.create_topic("jobs")
        await engine.publish("jobs", 2)  # at the offset that the letter names
        async with engine.persistent_subscription("jobs", "workers", **RULES) as anew:
            assert await payloads(anew) == [2]
            assert [await anew.replay_dead_letters() for _ in range(2)] == [1, 0]
            return await handled(anew)

    [job] = with_jobs(world, [], work, **RULES)
    assert (job.key, job.payload, job.headers) == ("k", 1, {"from": "shop"})
    assert "published again" in caplog.text


async def change_queue(engine, change):
    queue = engine.persistent_subscription("jobs", "workers")
    match change.split():
        case "reset", to:
            await queue.reset(to)
        case "anew", start:
            await queue.delete()
            async with engine.persistent_subscription("jobs", "workers", start=start, **RULES):
                pass
        case ["restore"]:  # the same messages at the same offsets, in a new topic
            stored = await engine.history("jobs", 9)
            await engine.delete_topic("jobs")
            await engine.create_topic("jobs")
            for message in stored:
                await engine.publish("jobs", message.payload, timestamp=message.timestamp)
            await engine.persistent_subscription("jobs", "workers", **RULES).create()
        case ["work"]:
            async with queue:
                assert await payloads(queue) == [0, 1]


@pytest.mark.parametrize(
    ("changes", "left", "is_old"),
    [
        ("anew latest", [1], False),
        ("anew earliest, work", [], False),
        ("reset earliest, work, anew latest", [], False),
        ("reset earliest, reset latest", [1], False),
        ("reset earliest, work", [], True),
        ("restore, work", [], False),
    ],
)
def test_a_replay_gives_only_the_jobs_that_are_not_done(world, monkeypatch, changes, left, is_old):
    async def work(engine, jobs):
        with monkeypatch.context() as patch:
            if is_old:
                patch.setattr(letter_headers, "ORIGIN", "unknown")
            await work_off(jobs, fails)
        await jobs.replay_dead_letters(lambda letter: letter.offset == 0)
        assert await payloads(jobs) == [0]
        await jobs.close()
        for change in changes.split(", "):
            await change_queue(engine, change)
        async with engine.persistent_subscription("jobs", "workers") as queue:
            assert [letter.offset for letter in await queue.dead_letters()] == left
            assert await queue.replay_dead_letters() == len(left)
            assert await payloads(queue) == left

    with_jobs(world, [0, 1], work, **RULES)


def test_two_queues_with_a_letter_of_one_expired_message_get_it_once_each(world):
    async def work(engine, jobs):
        async with engine.persistent_subscription("jobs", "other", **RULES) as other:
            for queue in (jobs, other):
                await work_off(queue, fails)
            await engine.alter_topic("jobs", retention="1s")
            while await engine.history("jobs", 1):  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(1)
            await engine.alter_topic("jobs", retention="1d")
            assert [await queue.replay_dead_letters() for queue in (jobs, other)] == [1, 1]
            return [await payloads(queue) for queue in (jobs, other)]

    assert with_jobs(world, [7], work, **RULES) == [[7], [7]]


def test_a_snapshot_has_the_periods_and_what_deleted_queues_have_left():
    table, copy, periods = SubscriptionTable(), SubscriptionTable(), (Period("t", 5, ((9, 0, 4),)),)
    live, left = (
        Key("jobs", "live"),
        MarkLettersResolved(Key("jobs", "gone"), periods, (OffsetRun(8, 0, 2),)),
    )
    created = Create(live, "t", Rules(1_000, 1, DEAD, "round_robin", False), ())
    for command in (created, MarkLettersResolved(live, periods), left):
        table.apply(command, 0)
    for chunk in table.slices():
        copy.add(msgpack.unpackb(msgpack.packb(chunk)))
    assert (copy.subscriptions[live].periods, copy.left) == (periods, {left.key: left})


def test_the_error_survives_its_worker_and_all_nodes(world):
    async def fail_and_die():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            jobs = engine.persistent_subscription("jobs", "workers")
            [job] = await jobs.poll(timeout=5)
            jobs._consumer._polling.cancel()  # so that it is not asked to write the letter
            await job.nack(reason=KeyError("price"))
            assert (await jobs.describe()).to_bury == 1

    async def work(engine, jobs):
        await jobs.close()
        await fail_and_die()
        for node in world.nodes:
            node.kill()
            node.start()
        await work_off(engine.persistent_subscription("jobs", "workers"), pytest.fail)
        return await jobs.dead_letters()

    assert [letter.error for letter in with_jobs(world, [1], work, **RULES)] == [
        "KeyError: 'price'"
    ]
