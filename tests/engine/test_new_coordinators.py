"""A queue's consumers count as running, even if its new coordinator has not heard them yet."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import ConfigError, StreamingEngine
from aegis_cluster.errors import SubscriptionInUse
from aegis_cluster.testing import simulated
from tests.engine.test_outages import stop
from tests.engine.test_tasks import Gate, working


def after_a_failover(operate):
    """Kill the coordinator of a queue whose worker is slow to notice that, and call `operate`."""
    handler = Gate()
    handler.opened.set()

    async def work(world):
        async with (
            StreamingEngine.connect(world.bootstrap) as engine,
            working(engine, "jobs", handler, name="old"),
        ):
            await asyncio.Future()

    async def main(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("jobs")
            worker = world.start(work(world))
            assert await (await engine.enqueue("jobs", "first")).result() == "first"
            described = await engine.persistent_subscription("jobs", "old").describe()
            await asyncio.sleep(2)
            worker.pause()
            asyncio.get_running_loop().call_later(3, worker.resume)
            stop(next(node for node in world.nodes if node.name == described.coordinator))
            await operate(engine, handler)

    with simulated() as world:
        world.run(main(world))


def test_a_reset_is_refused():
    async def operate(engine, handler):
        with pytest.raises(SubscriptionInUse):
            await engine.persistent_subscription("jobs", "old").reset("earliest")
        assert await (await engine.enqueue("jobs", "second")).result() == "second"
        assert handler.begun == ["first", "second"]

    after_a_failover(operate)


def test_a_second_queue_with_the_same_handler_does_not_take_over_the_tasks():
    async def operate(engine, handler):
        with pytest.raises(ConfigError, match="a second time"):
            async with working(engine, "jobs", handler, name="new"):
                pass

    after_a_failover(operate)
