"""A lagging follower catches up without pauses, also from cold segments."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aegis_cluster.limits import KIB
from aegis_cluster.raft.config import RaftConfig
from tests.broker.harness import SMALL, Client, Cluster, batch

COLD = replace(SMALL, segment_bytes=16 * KIB, tail_cache_bytes=KIB)


@pytest.mark.parametrize("size", [100, 4_000])
def test_a_segment_boundary_does_not_delay_a_lagging_follower(size: int) -> None:
    """If an append ended at the boundary, the leader would wait there for a reply."""
    cluster = Cluster(limits=COLD)
    log_id = cluster.topic().partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    host = cluster.followers(log_id)[0]
    cluster.kill(host)
    cluster.tick(30)
    for _ in range(60_000 // size):
        client.produce(log_id, batch(bytes(size)))
        cluster.settle()
    cluster.tick(2)
    leader = cluster.elect(log_id).partition(log_id)
    assert len(leader.log.segments) >= 4
    host.start()
    cluster.tick(RaftConfig().resend_ticks - 1)
    mine = host.partition(log_id)
    assert mine.log.last_index == leader.log.last_index, (
        "the follower has caught up before any resend"
    )
