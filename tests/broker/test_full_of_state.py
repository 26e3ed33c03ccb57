"""Groups and queues fill the disks until they take no more. Deleting them brings writes back."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import count

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.replica import last_snapshot
from aegis_cluster.cluster import controller
from aegis_cluster.errors import AegisError
from aegis_cluster.testing import simulated
from aegis_cluster.testing import world as worlds

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]


async def commit(engine, name):
    async with engine.subscribe("wide", group=name, start="earliest") as subscriber:
        await subscriber.poll()
        await subscriber.commit()


async def open_queue(engine, name):
    async with engine.persistent_subscription("wide", name):
        pass


KINDS = {
    "groups": (
        commit,
        lambda engine, name: engine.group(name).delete(),
    ),
    "queues": (
        open_queue,
        lambda engine, name: engine.persistent_subscription("wide", name).delete(),
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("nodes", [1, 3])
def test_deleting_them_needs_no_space(nodes, kind, monkeypatch):
    monkeypatch.setattr(controller, "INTERNAL_PARTITIONS", 2)
    limits = replace(worlds.SMALL_STORE, reserve_bytes=8_192)
    monkeypatch.setattr(worlds, "SMALL_STORE", limits)
    monkeypatch.setattr(last_snapshot, "OWN_SNAPSHOT_BYTES", limits.reserve_bytes // 32)
    add, delete = KINDS[kind]

    async def main():
        async with StreamingEngine.connect(world.bootstrap, request_timeout=30) as engine:
            await engine.create_topic("wide", partitions=4)
            await engine.publish("wide", 0)
            await add(engine, "kept")
            await asyncio.sleep(3)
            stores = [shard.store for node in world.nodes for shard in node.running()]
            for node in world.nodes:
                node.disk.capacity = node.disk.used() + 5 * limits.reserve_bytes
            names = []
            with suppress(AegisError):
                for number in count():
                    await add(engine, name := f"{number:0>200}")
                    names.append(name)
                    await asyncio.sleep(0.3)
            assert any(store.space.is_exhausted for store in stores)
            for name in names:
                await delete(engine, name)
            await engine.publish("wide", 1)

    with simulated(0, nodes=nodes) as world:
        world.run(main(), timeout=600)
