"""Calls that would lose a beginner's data in silence log a warning."""

import asyncio

import pytest

from aegis_cluster.event import Event, EventStore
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
