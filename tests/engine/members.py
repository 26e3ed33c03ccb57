"""Helpers that the tests of consumer groups share: a topic with messages, and members that read
it."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from aegis_cluster import Offset, SubscribeConfig, TopicConfig
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster import StreamingEngine, Subscriber


def member(group: str, **more: Any) -> SubscribeConfig:
    return SubscribeConfig(
        group_id=group, **{"start": Offset.EARLIEST, "ack_mode": "manual", **more}
    )


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_MAX_S):
        while not condition():  # noqa: ASYNC110 - these conditions have no event
            await asyncio.sleep(0.01)


async def read(subscriber: Subscriber, count: int, *, ack: bool = True) -> list[Any]:
    found: list[Any] = []
    async with asyncio.timeout(WAIT_MAX_S):
        while len(found) < count:
            for message in await subscriber.poll(count - len(found)):
                found.append(message.payload)
                if ack:
                    await message.ack()
    return found


async def fill(engine: StreamingEngine, topic: str, count: int, partitions: int = 1) -> None:
    await engine.create_topic(topic, TopicConfig(partitions=partitions))
    await engine.publish_many(topic, range(count), keys=map(str, range(count)))
