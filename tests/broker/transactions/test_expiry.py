"""Unused transactional ids cost no work, and go by their stored age or with their producer."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.replica.log_time import LogClock
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.event import Event, EventStore, Outgoing
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.scheduler import SECOND

pytestmark = pytest.mark.usefixtures("quiet")

DAY_S = 86_400


async def begin(engine, name):
    return await transaction_calls.begin_producer(
        engine.cluster, name, timeout_ms=60_000, client="test", deadline=engine.deadline(None)
    )


async def names(engine):
    listed = await transaction_calls.list_all(engine.cluster, engine.deadline(None))
    return {transaction.name for transaction in listed}


def run(world, work):
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            return await work(engine)

    return world.run(main())


def test_timers_look_at_no_unused_id(monkeypatch):
    calls = Counter()
    age = LogClock.age

    def counted(self, time_ms):
        calls["age"] += 1
        return age(self, time_ms)

    async def work(engine):
        await asyncio.gather(*(begin(engine, f"job-{number}") for number in range(300)))
        monkeypatch.setattr(LogClock, "age", counted)
        await asyncio.sleep(3)

    with simulated(1, nodes=1) as world:
        run(world, work)
    assert calls["age"] < 300


@pytest.mark.parametrize("nodes", [1, 3])
def test_ids_expire_as_in_a_plain_model_across_restarts(nodes):
    rng = random.Random(nodes)
    last_used = {}
    day = 0

    async def work(engine):
        await asyncio.sleep(3)
        assert await names(engine) == {name for name, at in last_used.items() if day - at < 7}
        for name in rng.sample("abcdefghijkl", 3):
            await begin(engine, name)
            last_used[name] = day

    with simulated(1, nodes=nodes) as world:
        for _ in range(8):
            run(world, work)
            days = rng.choice((2, 4))
            world.scheduler.skip(days * DAY_S * SECOND)
            day += days
            if rng.random() < 0.6:
                node = rng.choice(world.nodes)
                node.kill()
                node.start()
    assert any(day - at > 11 for at in last_used.values())


def test_an_engine_releases_the_ids_of_its_appends():
    async def work(engine):
        await engine.create_topic("mail", exist_ok=True)
        before = await names(engine)
        store = EventStore(engine, "events")
        await store.append("order-1", Event("Paid"), publish=Outgoing("mail", "paid"))
        return before, await names(engine)

    with simulated(1, nodes=3) as world:
        for _ in range(3):
            before, during = run(world, work)
            assert not before
            assert len(during) == 1
        assert len(run(world, lambda engine: engine.history("mail", 10))) == 3


def test_an_id_with_a_transaction_or_another_producer_is_not_released():
    async def work(engine):
        async def release(identity):
            await transaction_calls.release(engine.cluster, "x", identity, engine.deadline(None))
            return await names(engine)

        await engine.create_topic("t")
        first = await begin(engine, "x")
        second = await begin(engine, "x")
        assert await release(first) == {"x"}
        deadline = engine.deadline(None)
        await transaction_calls.join(engine.cluster, "x", second, [("t", 0)], deadline)
        assert await release(second) == {"x"}
        ended = await transaction_calls.end(
            engine.cluster, "x", second, committed=True, deadline=deadline
        )
        assert await release(ended.follower) == set()
        assert await release(ended.follower) == set()

    with simulated(1, nodes=1) as world:
        run(world, work)
