"""The timeouts in the nodes' files hold for Raft, for links and for clients."""

import asyncio

import pytest

from aegis_cluster import RequestTimeout
from aegis_cluster.errors import OutcomeUnknown
from tests.integration.cluster import cluster, run

pytestmark = [pytest.mark.release, pytest.mark.slow, pytest.mark.timeout(300)]


def test_with_a_long_election_timeout_a_paused_leader_is_waited_for(tmp_path):
    async def main():
        async with running.engine(60) as engine:
            await engine.create_topic("orders", partitions=1)
            await engine.publish("orders", 1)
            leader = await running.leader_of("orders")
            shard = running.processes(leader)[1]
            shard.suspend()
            try:
                with pytest.raises((RequestTimeout, OutcomeUnknown)):
                    await engine.publish("orders", 2, timeout=4)  # enough for any default
            finally:
                shard.resume()
            await engine.publish("orders", 3)
            assert await running.leader_of("orders") == leader

    with cluster(tmp_path, shards=1) as running:
        running.down()
        for file in (tmp_path / "nodes").glob("*.toml"):
            file.write_text(file.read_text().replace("[node]", '[node]\nelection_timeout = "10s"'))
        running.up()
        run(main(), 200)


def test_a_consumer_that_has_given_up_a_paused_node_keeps_its_messages(tmp_path):
    options = {"max_deliveries": 1, "ack_timeout": "5m"}

    async def main():
        async with running.engine(60) as engine, running.engine(60) as worker:
            await engine.create_topic("jobs", partitions=1)
            await engine.publish("jobs", 1)
            assert await worker.persistent_subscription("jobs", "workers", **options).poll(1, 60)
            queue = engine.persistent_subscription("jobs", "workers")
            shard = running.processes(await running.leader_of("jobs"))[1]
            shard.suspend()
            try:
                with pytest.raises((RequestTimeout, OutcomeUnknown)):
                    await engine.publish("jobs", 2, timeout=2)
                await worker.cluster.close()  # it does not come back in time
            finally:
                shard.resume()
            while (described := await queue.describe()).consumers:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            assert (described.held, described.parked) == (1, 0)

    with cluster(tmp_path, nodes=1, shards=1) as running:
        run(main(), 200)
