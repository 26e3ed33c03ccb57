"""A client finds a topic that another one has just created, whichever node it asks."""

from __future__ import annotations

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import TopicNotFound
from aegis_cluster.testing import simulated

pytestmark = pytest.mark.usefixtures("quiet")


@pytest.mark.parametrize(
    "call",
    [
        lambda engine, name: engine.describe_topic(name),
        lambda engine, name: engine.publish(name, 1),
        lambda engine, name: engine.subscribe(name).__aenter__(),
    ],
    ids=["describe", "publish", "subscribe"],
)
def test_a_node_that_is_behind_does_not_hide_a_topic(call):
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as admin:
            await admin.create_topic("first", replication_factor=3)
            others = [n for n in (1, 2, 3) if n != admin.cluster.metadata.controller]
            behind = others[0]
            async with StreamingEngine.connect(world.bootstrap.split(",")[behind - 1]) as engine:
                pairs = [(n, behind) for n in (1, 2, 3) if n != behind]
                world.network.cut(pairs, break_after_us=None)
                await admin.create_topic("new", replication_factor=3)
                await engine.cluster.refresh(["new"], engine.deadline(None))
                assert "new" not in engine.cluster.metadata.topics
                await call(engine, "new")
                with pytest.raises(TopicNotFound):
                    await call(engine, "missing")

    with simulated(0) as world:
        world.run(main())
