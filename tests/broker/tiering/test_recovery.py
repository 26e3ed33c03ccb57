"""A recovery without any replica loses the list of a partition's objects, and keeps those."""

import pytest

from aegis_cluster.cli.recover.steps import RecoveryRun
from aegis_cluster.client.connection.cluster import ClusterClient, addresses_of
from aegis_cluster.cluster.recovery_plan import RecoveryOptions
from tests.broker.tiering.tiered_cluster import TOPIC

pytestmark = pytest.mark.usefixtures("quiet")


def test_the_objects_stay_until_their_retention_has_passed(cluster):
    async def recover():
        addresses = addresses_of(cluster.world.bootstrap)
        client = ClusterClient(addresses, stale_ok=True)
        run = RecoveryRun(client, addresses, None, RecoveryOptions(allows_empty=True))
        await run.carry_out(await run.plan(client.deadline(20)), client.deadline(20))
        await client.close()

    cluster.fill(20, replication_factor=1, retention="10m")
    history = set(cluster.store.files)
    leader = cluster.leader()
    (node,) = (n for n in cluster.world.nodes if n.partition(leader.log_id) is leader)
    node.kill()
    node.wipe()
    node.start()
    cluster.sleep(30)
    cluster.call(recover)
    cluster.publish(range(20))
    cluster.wait_until_remote()
    cluster.sleep(120)
    assert history < cluster.store.files.keys()
    cluster.engine.alter_topic(TOPIC, retention="1m")
    cluster.wait_until(lambda: not history & cluster.store.files.keys(), "they have expired")
