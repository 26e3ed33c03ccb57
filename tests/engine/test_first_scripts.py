"""Calls that would lose a beginner's data in silence log a warning."""

import asyncio

import pytest

from aegis_cluster.event import Event, EventStore
from aegis_cluster.stream import StreamProcessor, Sum
from aegis_cluster.testing import simulated
from tests.places import SimulatedCluster


@pytest.fixture
def run():
    with simulated(nodes=1) as world:
        yield SimulatedCluster(world).run_with_engine


@pytest.mark.parametrize(
    ("topic", "options", "warns"),
    [
        ("news", {}, True),
        ("*", {}, True),
        ("quiet", {}, False),
        ("news", {"start": "latest"}, False),
    ],
)
def test_messages_between_subscribe_and_the_first_read(run, caplog, topic, options, warns):
    async def work(engine):
        for name in ("news", "quiet"):
            await engine.create_topic(name)
            await engine.publish(name, "old")
        await asyncio.sleep(1)
        subscriber = engine.subscribe(topic, **options)
        await engine.publish("news", "missed")
        await asyncio.sleep(1)
        assert await subscriber.poll(timeout=1) == []

    run(work)
    assert ("starts only at its first read" in caplog.text) == warns


@pytest.mark.parametrize("is_entered", [False, True])
def test_events_between_subscribe_and_the_first_read(run, caplog, is_entered):
    async def work(engine):
        store = EventStore(engine, partitions=1)
        await store.append("cart", Event("Opened"))
        await asyncio.sleep(1)
        subscription = store.subscribe(from_now=True)
        if is_entered:
            await subscription.__aenter__()
        await store.append("cart", Event("Paid"))
        await asyncio.sleep(1)
        assert len(await subscription.poll(timeout=1)) == is_entered

    run(work)
    assert ("starts only at its first read" in caplog.text) != is_entered


@pytest.mark.parametrize(
    "edit",
    [
        {},
        {"source": "b"},
        {"least": 1},
        {"size": "2m"},
        {"field": "tax"},
        {"sink": "b"},
        {"key": "shop"},
    ],
    ids=str,
)
def test_steps_that_are_added_twice(run, caplog, edit):
    def cell(processor, *, source="a", least=0, size="1m", field="total", sink="out", key="user"):
        large = processor.source(source).filter(lambda order: order["total"] > least)
        large.key_by(key).window(size, grace=0).aggregate(Sum(field)).sink(sink)

    async def work(engine):
        for name in ("a", "b", "out"):
            await engine.create_topic(name)
        processor = StreamProcessor(engine, "sums")
        cell(processor)
        cell(processor, **edit)
        async with await processor.start():
            assert ("each result twice" in caplog.text) == (not edit)

    run(work)


def test_events_that_are_appended_again_after_a_deletion(run, caplog):
    async def work(engine):
        store = EventStore(engine, partitions=1)
        event = Event("Opened")
        await store.append("cart", event)
        await store.delete("cart")
        assert "stored nothing" not in caplog.text
        for _ in range(2):
            await store.append("cart", event)
            assert caplog.text.count("stored nothing") == 1

    run(work)


@pytest.mark.parametrize("polls", [False, True])
@pytest.mark.parametrize("nacks", [False, True])
def test_reading_on_after_an_exception_warns_of_the_skipped_message(run, caplog, polls, nacks):
    seen = []

    def handle(message):
        seen.append(message)
        if len(seen) == 3:
            raise ConnectionError

    async def read(subscriber):
        if polls:
            for message in await subscriber.poll():
                handle(message)
        else:
            async for message in subscriber:
                handle(message)

    async def work(engine):
        await engine.create_topic("news")
        await engine.publish_many("news", range(5))
        async with engine.subscribe("news", group="readers", start="earliest") as subscriber:
            with pytest.raises(ConnectionError):
                await read(subscriber)
            if nacks:
                await seen[-1].nack()
            message = (await subscriber.poll())[0] if polls else await anext(subscriber)
            assert message.payload == (2 if nacks else 3)

    run(work)
    assert ("An exception has ended the loop at news/0@2" in caplog.text) == (not nacks)
