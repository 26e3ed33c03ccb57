"""A topic grows or is made again while a client or a processor knows it otherwise."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.message import from_ms
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import ConfigError, TopicNotFound
from aegis_cluster.event import Event, EventStore
from aegis_cluster.stream import Count, StreamProcessor, reset_application
from aegis_cluster.testing import simulated
from aegis_cluster.testing.knobs import patched
from chaos.application.cluster import FOR_SPEED

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]


def with_two_engines(work, nodes=1):
    async def main():
        async with (
            StreamingEngine.connect(world.bootstrap) as engine,
            StreamingEngine.connect(world.bootstrap) as other,
        ):
            await engine.create_topic("in", partitions=2)
            await engine.create_topic("out")
            await work(engine, other)

    with patched(FOR_SPEED), simulated(nodes=nodes) as world:
        world.run(main(), timeout=60)


async def make_again(engine, partitions):
    await engine.delete_topic("in")
    await engine.create_topic("in", partitions=partitions)


async def publish(engine, second=0):
    """Twelve keys, which reach every partition."""
    for key in range(12):
        await engine.publish("in", key, key=str(key), timestamp=from_ms(second * 1_000))


async def by_offsets(engine):
    return sum(ends.high_watermark for ends in (await engine.offsets("in")).values())


async def by_history(engine):
    return len(await engine.history("in", 100))


async def by_history_after(engine):
    return len(await engine.history_after("in", from_ms(0)))


async def by_find(engine):
    return len([message async for message in engine.find("in")])


async def by_a_groups_reset(engine):
    return sum((await engine.group("readers").reset("latest", "in")).values())


async def by_a_queues_reset(engine):
    return sum((await engine.persistent_subscription("in", "workers").reset("latest")).values())


async def by_a_queues_lag(engine):
    return sum((await engine.persistent_subscription("in", "workers").lag()).values())


CHANGES = {
    "grown": lambda engine: engine.alter_topic("in", partitions=3),
    "smaller": lambda engine: make_again(engine, 1),
    "larger": lambda engine: make_again(engine, 3),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize(
    "count",
    [
        by_offsets,
        by_history,
        by_history_after,
        by_find,
        by_a_groups_reset,
        by_a_queues_reset,
        by_a_queues_lag,
    ],
)
def test_a_call_covers_the_partitions_that_the_topic_has_now(count, change):
    async def work(engine, other):
        async with other.subscribe("out", group="readers") as reader:
            await reader.poll(timeout=0.1)
        await CHANGES[change](other)
        async with other.persistent_subscription("in", "workers"):
            pass
        await publish(other)
        assert await count(engine) == 12

    with_two_engines(work)


def test_offsets_follow_a_topic_that_is_made_again_during_the_call():
    async def work(engine, other):
        await make_again(other, 1)
        assert [*await list_offsets(engine.cluster, "in", engine.deadline(5))] == [0]

    with_two_engines(work)


def test_no_leader_acknowledges_a_write_once_the_deletion_has_returned():
    async def work(engine, other):
        for topic in "abcdef":
            await engine.create_topic(topic)
            await engine.publish(topic, "early")
            await other.delete_topic(topic)
            with pytest.raises(TopicNotFound):
                await engine.publish(topic, "late")

    with_two_engines(work, nodes=3)


def test_the_advice_for_a_deleted_event_store_gives_a_new_one():
    async def work(engine, other):
        store = EventStore(engine, partitions=1)
        await store.append("cart", Event("Old", {}))
        await other.delete_topic("events")
        with pytest.raises(TopicNotFound, match="Call again"):
            await store.append("cart", Event("New", {}))
        await store.append("cart", Event("New", {}))
        assert [event.event_type for event in await store.load("cart")] == ["New"]

    with_two_engines(work)


def test_a_running_processor_stops_when_its_keys_move_to_fewer_partitions(tmp_path):
    async def work(engine, other):
        app = StreamProcessor(engine, "app", state_dir=tmp_path)
        app.source("in").aggregate(Count()).sink("out")
        running = await app.start()
        await publish(other)
        await asyncio.sleep(1)
        await make_again(other, 1)
        await publish(other)
        with pytest.raises(ConfigError, match=r"had 2 partitions .* has 1 now.* key_by\(\)"):
            await running.wait()
        assert [count.payload for count in await other.history("out", 100)] == [1] * 12

    with_two_engines(work)


@pytest.mark.parametrize("joins", [False, True])
def test_joins_and_windows_do_not_wait_for_a_deleted_partition(tmp_path, joins):
    async def work(engine, other):
        await engine.create_topic("table")
        app = StreamProcessor(engine, "app", state_dir=tmp_path, idle_timeout="1s")
        stream = app.source("in").key_by(lambda _: "all")
        if joins:
            stream = stream.join(app.table("table"), lambda value, _: value, how="left", wait=0)
        stream.window("10s", grace=0).aggregate(Count()).sink("out")
        running = await app.start()
        await publish(other)
        await asyncio.sleep(1)
        await running.stop()
        await make_again(other, 1)
        await reset_application(engine, "app", keep_state=True)
        running = await app.start()
        for second in (1, 10, 20):
            await publish(other, second)
        await asyncio.sleep(8)
        await running.stop()
        assert [count.payload for count in await other.history("out", 100)] == [24, 12]

    with_two_engines(work)
