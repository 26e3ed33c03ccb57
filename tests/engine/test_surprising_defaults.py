"""Released defaults that surprise users warn when they take effect, and have an alternative."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import Background, SubscribeConfig, Worker
from aegis_cluster.event import Event
from aegis_cluster.testing import simulated
from tests.places import SimulatedCluster

pytestmark = pytest.mark.slow


@pytest.fixture
def run():
    with simulated(nodes=1) as world:
        yield SimulatedCluster(world).run_with_engine


def test_a_new_group_says_once_how_many_messages_it_skips(run, caplog):
    async def work(engine):
        async def join(group, **options):
            async with engine.subscribe("t", group=group, **options) as subscriber:
                await subscriber.poll(timeout=1)

        await engine.create_topic("t", partitions=2)
        await join("before-any")
        await engine.publish_many("t", range(5))
        await join("chosen", start="latest")
        await join("new")
        await join("new")

    run(work)
    (warning,) = caplog.messages
    assert warning.startswith("Group new starts at the end of t, and skips up to 5 messages.")


@pytest.mark.parametrize(("ack_mode", "warns"), [(None, True), ("manual", False), ("auto", False)])
def test_a_running_member_warns_if_it_is_manual_only_by_default(run, caplog, ack_mode, warns):
    async def work(engine):
        await engine.create_topic("t")
        await engine.publish("t", 1)
        config = SubscribeConfig("g", "earliest", ack_mode=ack_mode)
        async with engine.subscribe("t", config) as subscriber:
            assert len(await subscriber.poll(timeout=5)) == 1
            await subscriber.poll(timeout=70)
            assert ("defaults to manual acknowledgement" in caplog.text) == warns

    run(work)


@pytest.mark.parametrize("skips", [False, True])
def test_a_further_queue_can_leave_out_cancelled_tasks(run, caplog, skips):
    async def work(engine):
        seen = []

        async def handle(job):
            seen.append(job.payload)

        async def first(job):
            return "done"

        await engine.create_topic("t")
        async with Background(engine, Worker("t", "first", first)):
            await (await engine.enqueue("t", "finished")).result()
        assert await (await engine.enqueue("t", "cancelled")).cancel()
        await engine.enqueue("t", "waiting")
        async with Background(engine, Worker("t", "second", handle, skip_cancelled=skips)):
            await asyncio.sleep(5)
        assert (
            sum((await engine.persistent_subscription("t", "second").describe()).lag.values()) == 0
        )
        return seen

    assert run(work) == ["finished", *([] if skips else ["cancelled"]), "waiting"]
    assert "skip_cancelled=True" in caplog.text


def test_attributes_of_other_libraries_get_a_hint(run):
    async def work(engine):
        await engine.create_topic("t")
        await engine.publish("t", 1)
        return await engine.history("t", 1)

    with pytest.raises(AttributeError, match="no attribute 'value'; use 'payload'"):
        _ = run(work)[0].value
    with pytest.raises(AttributeError, match="no attribute 'type'; use 'event_type'"):
        _ = Event("Created").type
