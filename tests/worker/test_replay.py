"""Dead letters go back once, to their own subscription."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import UnsupportedVersion
from aegis_cluster.testing import simulated
from tests.worker.helpers import DEAD, with_jobs, work_off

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


def test_the_error_outlasts_its_worker_and_all_nodes(world):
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


def test_before_finalize_letters_have_errors_and_cannot_be_replayed():
    async def work(_, jobs):
        await work_off(jobs, fails)
        with pytest.raises(UnsupportedVersion, match="finalize"):
            await jobs.replay_dead_letters()
        return [letter.error for letter in await jobs.dead_letters()]

    with simulated(finalized=2) as world:
        assert with_jobs(world, [1], work, **RULES) == ["ValueError: odd"]
