"""A partition of a grown topic is recovered empty, so its boundary lies within skipped offsets."""

import pytest

from aegis_cluster import Message
from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.testing.knobs import patched
from chaos.life.cluster import TieredCluster
from tests.growth.rig import KEYS, TOPIC, read_all, round_of

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]

LATER = [f"later-{key}" for key in KEYS]


@pytest.fixture(scope="module", params=["delete", "compact"])
def cluster(request):
    """Compaction joins the skipped offsets into a gap that is longer than any batch."""
    cluster = TieredCluster()
    with patched([(compaction, "SEGMENT_MS", 2_000)]), cluster.running(0, 3):
        options = f"--partitions 2 --replication-factor 1 --cleanup {request.param}"
        cluster.aegis(f"topic create {TOPIC} {options}")
        cluster.run(cluster.engine.publish_many(TOPIC, round_of(0)))
        cluster.aegis(f"topic alter {TOPIC} --partitions 4")
        lost = cluster.run(cluster.engine.describe_topic(TOPIC)).replicas[0][0]
        (node,) = (node for node in cluster.nodes if node.name == lost)
        node.wipe()
        node.start()
        cluster.sleep(6)
        cluster.aegis(f"partition recover {TOPIC} --allow-empty")
        cluster.sleep(10)
        cluster.run(cluster.engine.publish_many(TOPIC, [Message(key, 1) for key in LATER]))
        yield cluster


@pytest.mark.parametrize("group", [None, "billing"])
def test_a_subscriber_gets_what_follows(cluster, group):
    read = cluster.run(read_all(cluster.engine, group=group))
    assert {*LATER} <= {message.key for message in read}


def test_a_scan_gets_what_follows(cluster):
    assert {*LATER} <= {message.key for message in cluster.records(TOPIC)}


def test_an_ordered_queue_gets_what_follows(cluster):
    async def work_off():
        left = {*LATER}
        queue = cluster.engine.persistent_subscription(
            TOPIC, "work", start="earliest", ordered=True
        )
        async with queue:
            async for message in queue:
                await message.ack()
                left.discard(message.key)
                if not left:
                    return left

    assert cluster.run(work_off()) == set()
