"""Changes of topics that are sent together end as they would alone."""

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import InvalidTopic, TopicExists, TopicNotFound
from aegis_cluster.limits import TOPIC_CHANGES_MAX
from aegis_cluster.testing import simulated


def with_engine(test):
    async def main(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("old")
            await test(engine)

    with simulated(nodes=1) as world:
        world.run(main(world))


def test_each_change_gets_its_own_outcome():
    async def test(engine):
        outcomes = await asyncio.gather(
            engine.create_topic("a"),
            engine.create_topic("old"),
            engine.alter_topic("old", partitions=2),
            engine.delete_topic("none"),
            engine.delete_topic("__groups"),
            return_exceptions=True,
        )
        nothing = type(None)
        assert list(map(type, outcomes)) == [
            nothing,
            TopicExists,
            nothing,
            TopicNotFound,
            InvalidTopic,
        ]
        assert await engine.list_topics() == ["a", "old"]
        assert (await engine.describe_topic("old")).partitions == 2

    with_engine(test)


def test_many_changes_take_few_requests():
    async def test(engine):
        bundles, sent = engine.cluster._bundles, []
        ask = bundles._ask
        bundles._ask = lambda endpoint, request, until: (
            sent.append(request) or ask(endpoint, request, until)
        )
        calls = [engine.delete_topic(f"none-{number}") for number in range(TOPIC_CHANGES_MAX + 2)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert set(map(type, outcomes)) == {TopicNotFound}
        assert [len(request.changes) for request in sent] == [TOPIC_CHANGES_MAX, 2]

    with_engine(test)


@pytest.mark.parametrize("turns", [1, 2])
def test_the_others_go_on_if_the_call_that_sends_for_them_is_cancelled(turns):
    async def test(engine):
        first, second = (asyncio.create_task(engine.create_topic(name)) for name in "ab")
        for _ in range(turns):
            await asyncio.sleep(0)
        first.cancel()
        await second
        assert "b" in await engine.list_topics()

    with_engine(test)
