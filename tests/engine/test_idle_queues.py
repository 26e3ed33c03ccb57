"""Idle queues cost next to nothing, and are as quick as busy ones."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

from aegis_cluster.broker.subscriptions.live import LiveSubscription
from aegis_cluster.broker.subscriptions.tasks.requests import TaskRequests
from aegis_cluster.client.read.sessions import FetchSession
from aegis_cluster.client.subscriptions.holdings import LockedMessages
from aegis_cluster.client.subscriptions.runner import Runner
from tests.engine.test_tasks import now, working
from tests.places import in_simulated_time

TIMERS = [
    (LiveSubscription, "tick"),
    (LiveSubscription, "poll"),
    (TaskRequests, "_visit"),
    (FetchSession, "poll"),
    (LockedMessages, "forget_lost"),
    (Runner, "_locks_at"),
]


def count_calls(monkeypatch):
    calls = Counter()

    def counted(method):
        def call(*args):
            calls[method.__qualname__] += 1
            return method(*args)

        return call

    for owner, name in TIMERS:
        monkeypatch.setattr(owner, name, counted(getattr(owner, name)))
    return calls


@in_simulated_time
def test_an_idle_worker_is_seldom_visited_and_starts_a_task_at_once(engine_run, topic, monkeypatch):
    calls = count_calls(monkeypatch)

    async def main(engine):
        await engine.create_topic(topic)
        async with working(engine, topic):
            assert await (await engine.enqueue(topic, 1)).result() == 1
            await asyncio.sleep(40)
            assert len(calls) == len(TIMERS)
            calls.clear()
            await asyncio.sleep(60)
            assert max(calls.values()) <= 10, calls
            begun = now()
            assert await (await engine.enqueue(topic, 2)).result() == 2
            assert now() - begun < 0.5

    engine_run(main)


@in_simulated_time
def test_the_waits_stay_short_in_an_engine_with_very_many_consumers(engine_run, topic, monkeypatch):
    monkeypatch.setattr("aegis_cluster.client.subscriptions.polls.IDLE_CONSUMERS_MAX", 0)
    calls = count_calls(monkeypatch)

    async def main(engine):
        await engine.create_topic(topic)
        async with working(engine, topic):
            await asyncio.sleep(15)
        assert min(calls["LiveSubscription.poll"], calls["FetchSession.poll"]) >= 9

    engine_run(main)


@in_simulated_time
def test_idle_workers_read_a_new_partition_at_once(engine_run, topic):
    async def main(engine):
        await engine.create_topic(topic)
        async with AsyncExitStack() as stack:
            for _ in range(2):
                await stack.enter_async_context(working(engine, topic))
            await asyncio.sleep(30)
            await engine.alter_topic(topic, partitions=4)
            begun = now()
            tasks = await engine.enqueue_many(topic, range(12), [f"k{n}" for n in range(12)])
            assert [await task.result() for task in tasks] == list(range(12))
            assert now() - begun < 2

    engine_run(main)
