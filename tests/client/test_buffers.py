"""All that a client holds, by a count of its references, stays near the size of its buffer."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.read import fetcher
from aegis_cluster.errors import RequestTimeout
from aegis_cluster.limits import KIB, MIB
from aegis_cluster.testing import simulated
from chaos.age.memory import held_bytes


def run(work) -> None:
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("t", partitions=3)
            await work(engine, world.nodes[0])

    with simulated(1, nodes=1) as world:
        world.run(main())


def test_a_subscriber_that_does_not_read_stops_fetching(monkeypatch):
    async def work(engine, _node):
        for _ in range(60):
            await engine.publish("t", bytes(30 * KIB))
        before = held_bytes(engine)
        async with engine.subscribe("t", start="earliest") as subscriber:
            await anext(subscriber)
            await asyncio.sleep(3)
            assert buffer / 2 < held_bytes(engine, subscriber) - before < 3 * buffer

    buffer = 256 * KIB
    monkeypatch.setattr(fetcher, "BUFFER_BYTES_MAX", buffer)
    run(work)


def test_a_producer_takes_no_more_than_its_buffer_while_the_cluster_does_not_answer():
    async def work(engine, node):
        async with engine.producer(buffer_size=buffer) as producer:
            await (await producer.send("t", b"before"))
            before = held_bytes(engine, producer)
            node.pause()
            for _ in range(buffer // size):
                await producer.send("t", bytes(size))
            for _ in range(30):
                with pytest.raises(RequestTimeout):
                    await producer.send("t", bytes(size), timeout=0.1)
            assert buffer / 2 < held_bytes(engine, producer) - before < 3 * buffer
            node.resume()
        assert len(await engine.history("t", 100)) == 1 + buffer // size

    buffer, size = 8 * MIB, 900 * KIB  # no buffer may be smaller
    run(work)
