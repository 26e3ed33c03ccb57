"""An ordered queue keeps each key's order when its topic grows."""

import asyncio
import random

import pytest

from aegis_cluster import Worker
from aegis_cluster.broker.subscriptions.scan import LogScan
from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC
from tests.growth.rig import KEYS, TOPIC, by_key, described, in_cluster, in_order, write_generations

pytestmark = pytest.mark.simulation


def handled_by_workers(*, starts_first=False, loses_coordinator=False, **options):
    """Return each key's messages in the order of their first success, and the right order."""
    rng, handled = random.Random(1), {}

    async def handle(message):
        await asyncio.sleep(rng.random() / 2)
        if rng.random() < 0.05:
            await message.nack(delay=1)
        else:
            handled.setdefault((message.key, message.payload), message)

    async def work(world, engine):
        await engine.persistent_subscription(TOPIC, "q", ordered=True, **options).create()
        writing = asyncio.create_task(write_generations(engine, rounds=5))
        if not starts_first:
            await writing
        workers = [Worker(TOPIC, "q", handle, concurrency=4) for _ in range(2)]
        running = [asyncio.create_task(worker.run(engine)) for worker in workers]
        rounds = await writing
        logs = [each.log_id for each in (await described(engine, SUBSCRIPTIONS_TOPIC)).partitions]
        while len(handled) < rounds * len(KEYS):
            await asyncio.sleep(2)
            for node in world.nodes if loses_coordinator and rng.random() < 0.3 else ():
                for log in logs:
                    node.partition(log).step_aside()
        for task in running:
            task.cancel()
        await asyncio.wait(running)
        return by_key(handled.values()), in_order(rounds)

    return in_cluster(work)


@pytest.mark.parametrize(
    "options",
    [{}, {"starts_first": True}, {"loses_coordinator": True}, {"rate_limit": "1000/s"}],
    ids=str,
)
def test_workers_handle_each_key_in_order(options):
    handled, wanted = handled_by_workers(**options)
    assert handled == wanted


def test_a_coordinator_that_takes_all_reports_is_found(monkeypatch):
    monkeypatch.setattr(LogScan, "limit_of", lambda *_: None)
    handled, wanted = handled_by_workers()
    assert handled != wanted
