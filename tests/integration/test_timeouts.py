"""The timeouts in the nodes' files hold for Raft, for links and for clients."""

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
