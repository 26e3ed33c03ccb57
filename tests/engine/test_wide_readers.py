"""A message costs a reader and its node the same, however many quiet partitions there are.

The cost is counted in calls of functions and in turns of loops, in the modules that serve readers.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.testing import simulated
from aegis_cluster.testing.load.clients import keys_for

MESSAGES = 10
WATCHED = ("/client/read/", "/client/subscriptions/", "/broker/records/", "/broker/subscriptions/")


@contextlib.contextmanager
def counted_lines():
    counts = [0]

    def count(frame, event, _):
        counts[0] += 1
        return count

    def enter(frame, event, _):
        return count if any(part in frame.f_code.co_filename for part in WATCHED) else None

    before = sys.gettrace()
    sys.settrace(enter)
    try:
        yield counts
    finally:
        sys.settrace(before)


@contextlib.asynccontextmanager
async def subscriber(engine, **options):
    async with engine.subscribe("t", start="earliest", **options) as messages:
        yield lambda: anext(messages)


@contextlib.asynccontextmanager
async def queue(engine):
    async with engine.persistent_subscription("t", "jobs") as jobs:

        async def receive():
            job = await anext(jobs)
            await job.ack()
            return job

        yield receive


READERS = {
    "subscriber": subscriber,
    "group": lambda engine: subscriber(engine, group_id="g"),
    "queue": queue,
}


def lines_with(reader, partitions):
    keys = keys_for(partitions)

    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("t", partitions=partitions)
            async with reader(engine) as receive:
                for number in range(partitions):  # so that each has been used
                    await engine.publish("t", number, key=keys[number])
                for _ in range(partitions):
                    await receive()
                await asyncio.sleep(1)
                with counted_lines() as counts:
                    for number in range(MESSAGES):
                        await engine.publish("t", number, key=keys[number % 3])
                        assert (await receive()).payload == number
                        await asyncio.sleep(0.1)
                return counts[0]

    with simulated(nodes=1) as world:
        return world.run(main())


@pytest.mark.simulation
@pytest.mark.parametrize("reader", READERS)
def test_quiet_partitions_are_not_visited(reader):
    few, many = lines_with(READERS[reader], 3), lines_with(READERS[reader], 120)
    assert 0 < many < few + MESSAGES * 100
