"""An event store appends and reads at the leaders of its partitions."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.connection.delays import QuotaDelays
from aegis_cluster.errors import RequestTimeout, TopicNotFound
from aegis_cluster.event import Event, EventStore
from aegis_cluster.event.link import EventStoreClient
from aegis_cluster.testing import simulated

if TYPE_CHECKING:
    from aegis_cluster.testing.world import World


@pytest.mark.parametrize("later", [1, 8])
def test_a_read_fails_if_its_store_was_created_again_with_other_partitions(
    later: int,
) -> None:
    """The caller chose the partition for the earlier store, and the stream may be elsewhere now."""

    async def run() -> None:
        loop = asyncio.get_running_loop()
        counts = iter([4, later])

        async def topic(*_: Any) -> Any:
            partitions = [SimpleNamespace(log_id=n) for n in range(next(counts))]
            return SimpleNamespace(name="events", partitions=partitions)

        async def refresh(*_: Any) -> None: ...

        metadata = SimpleNamespace(topics={}, address_of=lambda *_: None)
        cluster: Any = SimpleNamespace(
            topic=topic, refresh=refresh, metadata=metadata, now=loop.time, delays=QuotaDelays()
        )
        with pytest.raises(TopicNotFound, match="created again"):
            await EventStoreClient(cluster, "events").read(3, "a", None, None, loop.time() + 5)

    asyncio.run(run())


def test_an_append_that_was_never_sent_times_out_and_is_not_sent_later() -> None:
    """All nodes are down, and the append is not sent when they are back."""

    async def main(world: World) -> list[object]:
        async with StreamingEngine.connect(world.bootstrap) as engine:
            store = EventStore(engine, partitions=1)
            await store.append("s", Event("before"))
            for node in world.nodes:
                node.kill()
            await asyncio.sleep(2)
            with pytest.raises(RequestTimeout):
                await store.append("s", Event("meanwhile"), timeout=0.3)
            for node in world.nodes:
                node.start()
            await store.append("s", Event("after"))
            return [event.event_type for event in await store.load("s")]

    with simulated(3) as world:
        assert world.run(main(world)) == ["before", "after"]
