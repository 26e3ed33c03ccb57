"""A new client of a large cluster gets only the topics that it uses, and works as any other."""

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.connection import cluster
from aegis_cluster.errors import OutcomeUnknown
from aegis_cluster.testing import simulated


@pytest.fixture
def with_engines(monkeypatch):
    """Runs a test with a new engine, and the one that has created the topics."""
    monkeypatch.setattr(cluster, "FIRST_PARTITIONS_MAX", 1)

    async def main(world, test):
        async with StreamingEngine.connect(world.bootstrap) as other:
            for name in ("a", "b"):
                await other.create_topic(name)
            async with StreamingEngine.connect(world.bootstrap) as engine:
                assert engine.cluster.metadata.topics == {}
                await test(engine, other)

    with simulated(nodes=1) as world:
        yield lambda test: world.run(main(world, test))


def test_it_writes_reads_and_lists(with_engines):
    async def test(engine, other):
        await engine.publish("a", 1)
        assert list(engine.cluster.metadata.topics) == ["a"]
        async with engine.subscribe("*", start="earliest") as messages:
            assert (await anext(messages)).payload == 1
        await other.delete_topic("a")
        await other.create_topic("c")
        assert await engine.list_topics() == ["b", "c"]

    with_engines(test)


def test_its_repeated_deletion_spares_a_topic_that_was_created_again(with_engines):
    async def test(engine, other):
        bundles = engine.cluster._bundles
        ask = bundles._ask

        async def loses_the_reply(*arguments):
            bundles._ask = ask
            await ask(*arguments)
            await other.create_topic("a")
            raise OutcomeUnknown("No answer came.")

        bundles._ask = loses_the_reply
        with pytest.raises(OutcomeUnknown, match="created the topic again"):
            await engine.delete_topic("a")
        assert await other.list_topics() == ["a", "b"]

    with_engines(test)
