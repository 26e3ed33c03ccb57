"""Clients that live long: they outlast any number of failures, and forget deleted topics."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.publish.sender import Sender
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.testing import simulated

FAILURES = 10_000
"""More than an outage of an hour makes."""


@pytest.mark.parametrize(("kind", "method"), [(Fetcher, "_pause"), (Sender, "_retry")])
def test_clients_go_on_after_thousands_of_failures_in_a_row(kind, method, monkeypatch):
    failed, original = [], getattr(kind, method)

    def after_many(self, place, *arguments, **options):
        failed.append(place)
        place.failures += FAILURES
        original(self, place, *arguments, **options)

    monkeypatch.setattr(kind, method, after_many)

    async def main(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("orders")
            async with engine.subscribe("orders", start="earliest") as orders:
                await engine.publish("orders", 1)
                assert (await anext(orders)).payload == 1
                await asyncio.sleep(0.1)
                world.nodes[0].kill()
                asyncio.get_running_loop().call_later(1, world.nodes[0].start)
                await engine.publish("orders", 2)
                assert (await anext(orders)).payload == 2

    with simulated(nodes=1) as world:
        world.run(main(world))
    assert failed


def test_a_client_forgets_the_partitions_of_deleted_topics():
    async def main(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("stays")
            async with engine.subscribe("*", group="all", start="earliest") as messages:
                for name in ("goes-1", "goes-2", "goes-3"):
                    await engine.create_topic(name)
                    await engine.publish(name, 1)
                    assert (await anext(messages)).topic == name
                    await engine.delete_topic(name)
                    await asyncio.sleep(3)
                await engine.create_topic("last")
                await engine.publish("last", 1)
                await anext(messages)
                member = messages.consumer.membership
                assert {place.topic for place in member.positions.logs} == {"stays", "last"}
                assert not member._revoked
            metadata = engine.cluster.metadata
            log_ids = {
                partition.log_id
                for info in metadata.topics.values()
                for partition in info.partitions
            }
            assert {*metadata.leaders, *metadata._asked, *metadata._failed} <= log_ids
            assert list(engine._publisher._accumulator._partitions) == [("last", 0)]

    with simulated(nodes=1) as world:
        world.run(main(world))


def test_a_producer_keeps_its_sequence_in_a_topic_whose_description_is_outdated():
    """With a new sequence, the leader would take the next batch for a repeat."""

    async def main(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            for name in ("orders", "goes", "other"):
                await engine.create_topic(name)
            await engine.publish("orders", 1)
            await engine.delete_topic("goes")
            engine.cluster.metadata.invalidate("orders")
            await engine.publish("other", 1)
            await engine.publish("orders", 2)
            return [message.payload for message in await engine.history("orders", 10)]

    with simulated(nodes=1) as world:
        assert world.run(main(world)) == [1, 2]


def test_the_delay_of_a_job_runs_while_its_coordinator_is_suspended():
    async def main(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("jobs")
            await engine.publish("jobs", 1)
            async with engine.persistent_subscription("jobs", "workers") as jobs:
                await (await anext(jobs)).nack(delay=3_600)
            await asyncio.sleep(1)
            world.scheduler.skip(3_590 * 1_000_000)
            await asyncio.sleep(1)
            async with engine.persistent_subscription("jobs", "workers") as jobs:
                return [len(await jobs.poll(timeout=seconds)) for seconds in (5, 10)]

    with simulated(nodes=1) as world:
        assert world.run(main(world), timeout=4_000) == [0, 1]
