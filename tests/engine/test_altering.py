"""A topic can be altered while programs use it, and invalid changes are refused."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, Offset, StreamingEngine, SubscribeConfig, TopicConfig
from aegis_cluster.errors import (
    ConfigError,
    InvalidTopic,
    MessageTooLarge,
    Misuse,
    NotEnoughReplicas,
    TopicNotFound,
)
from tests.places import ON_REAL_NODES, everywhere

if TYPE_CHECKING:
    from tests.places import Run

EARLIEST = SubscribeConfig(start=Offset.EARLIEST)


@everywhere
def test_altering_a_topic_changes_only_the_given_settings(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(retention="1h", retention_bytes="1GB"))
        await engine.alter_topic(topic, TopicConfig(retention="2h", compression="lz4"))
        found = (await engine.describe_topic(topic)).settings
        assert (found.retention_ms, found.retention_bytes) == (7_200_000, 2**30)
        assert found.compression == "lz4"
        await engine.alter_topic(topic, retention="unlimited", retention_bytes="unlimited")
        found = (await engine.channel(topic).describe()).settings
        assert (found.retention_ms, found.retention_bytes) == (None, None)
        assert found.compression == "lz4"

    engine_run(work)


def test_a_new_message_limit_applies_to_the_next_message_of_every_producer(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(max_message_size="10KB"))
        large = Message(payload=bytes(100_000))
        with pytest.raises(MessageTooLarge):
            await engine.publish(topic, large)
        async with engine.producer() as producer:
            await producer.send(topic, Message(payload="small"))
            await engine.alter_topic(topic, max_message_size="200KB")
            await engine.publish(topic, large)
            await (await producer.send(topic, large))
        await engine.alter_topic(topic, max_message_size="10KB")
        with pytest.raises(MessageTooLarge):
            await engine.publish(topic, large)

    engine_run(work)


def test_open_producers_and_subscribers_use_new_partitions(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=1))
        await engine.publish_many(topic, range(10), [str(n) for n in range(10)])
        async with engine.subscribe(topic, EARLIEST) as named, engine.subscribe(topic) as tail:
            assert len(await take(named, 10)) == 10
            await engine.alter_topic(topic, partitions=4)
            await engine.publish_many(topic, range(40), [str(n) for n in range(40)])
            assert sorted(await take(named, 40)) == list(range(40))
            assert sorted(await take(tail, 40)) == list(range(40))
            assert len(named.assignment) == 4
        offsets = await engine.offsets(topic)
        assert all(found.high_watermark > 0 for found in offsets.values())
        assert len(offsets) == 4

    engine_run(work)


async def take(subscriber: Any, count: int) -> list[Any]:
    found: list[Any] = []
    async with asyncio.timeout(100):
        while len(found) < count:
            found += [message.payload for message in await subscriber.poll(timeout=1)]
    return found


@pytest.mark.parametrize(
    ("changes", "error", "says"),
    [
        ({"partitions": 1}, InvalidTopic, "cannot have fewer"),
        ({"retention": "soon"}, ConfigError, "retention"),
        ({"cleanup": "burn"}, InvalidTopic, "cleanup"),
        ({"compression": "rar"}, InvalidTopic, "compression"),
        ({"max_message_size": "1TB"}, InvalidTopic, "max_message_size"),
        ({"replication_factor": 7}, NotEnoughReplicas, "7 replicas need 7 nodes"),
        ({"replication_factor": 8}, InvalidTopic, "8 replicas"),
        ({"config": TopicConfig(kind="cdc")}, ConfigError, "kind"),
        ({"config": TopicConfig(retention="1d"), "retention": "2d"}, Misuse, "not both"),
        ({}, Misuse, "Nothing to alter was given"),
    ],
    ids=str,
)
def test_invalid_changes_of_a_topic_are_refused(
    engine_run: Run, topic: str, changes: dict[str, Any], error: type[Exception], says: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=2))
        before = await engine.describe_topic(topic)
        with pytest.raises(error, match=says):
            await engine.alter_topic(topic, **changes)
        assert await engine.describe_topic(topic) == before

    engine_run(work)


def test_a_missing_topic_raises_topic_not_found(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        with pytest.raises(TopicNotFound, match=topic):
            await engine.alter_topic(topic, retention="1d")

    engine_run(work)


@pytest.mark.parametrize("place", [ON_REAL_NODES], indirect=True)  # for threads and two clients
def test_a_query_covers_the_partitions_that_another_client_has_added(place, topic):
    async def work(engine):
        await engine.create_topic(topic, partitions=1)
        await engine.publish(topic, 0)
        async with place.new_engine() as other:
            await other.alter_topic(topic, partitions=3)
            for key in range(11):
                await other.publish(topic, key, key=str(key))
        return len(await engine.sql(f'SELECT key FROM "{topic}"'))

    assert place.run_with_engine(work) == 12
