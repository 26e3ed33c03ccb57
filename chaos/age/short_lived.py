"""Topics, groups, producers, transactional ids and queues that come and go, under ever new names.

The idea: a visit removes what a user has to remove, and leaves what the cluster promises to forget
by itself. So nothing of it may stay. Visits alternate between a process of their own, which is
killed afterwards, and one engine that lives for months.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

TOPIC: Final = "guestbook"
"""It outlives all visitors, and its messages expire."""
FOUND_S: Final = 1.5
"""The time in which readers of a pattern find a topic, and commit their offsets in it."""


async def topic(engine: StreamingEngine, name: str, kafka: str) -> None:
    """A topic is created, written, read and deleted."""
    await engine.create_topic(name, partitions=2)
    await engine.publish_many(name, [-1] * 4, list("abcd"))
    async with engine.subscribe(name, start="earliest") as messages:
        await anext(messages)
    await asyncio.sleep(FOUND_S)
    await engine.delete_topic(name)


async def producer(engine: StreamingEngine, name: str, kafka: str) -> None:
    """A producer writes, and so does a transactional id, which also aborts once."""
    async with engine.producer() as plain:
        await plain.send(TOPIC, name)
    async with engine.producer(transactional_id=name) as transactional:
        with suppress(_Abort):
            async with transactional.transaction() as transaction:
                await (await transaction.send(TOPIC, name))
                raise _Abort
        async with transactional.transaction() as transaction:
            await transaction.send(TOPIC, name)


class _Abort(Exception):
    pass


async def group(engine: StreamingEngine, name: str, kafka: str) -> None:
    """A group reads, commits, and is deleted."""
    await engine.publish(TOPIC, name)
    async with engine.subscribe(TOPIC, group=name, start="earliest") as messages:
        await anext(messages)
    await engine.group(name).delete()


async def queue(engine: StreamingEngine, name: str, kafka: str) -> None:
    """A queue is worked off, and deleted with a job that is parked and one that is put off."""
    await engine.publish_many(TOPIC, [name] * 3)
    async with engine.persistent_subscription(TOPIC, name) as jobs:
        await (await anext(jobs)).ack()
        await (await anext(jobs)).park()
        await (await anext(jobs)).nack(delay=3_600)
    await jobs.delete()


async def queue_of_a_topic(engine: StreamingEngine, name: str, kafka: str) -> None:
    """A topic is deleted, and nobody deletes its queue."""
    topic = f"queued-{name}"
    await engine.create_topic(topic)
    async with engine.persistent_subscription(topic, "workers"):
        pass
    await engine.delete_topic(topic)
