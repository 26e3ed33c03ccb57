"""Signs of life between shards, and the record of changes of leader."""

from __future__ import annotations

import asyncio
import logging

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.maintenance.liveness import Liveness
from aegis_cluster.limits import LINK_TIMEOUT_MS_DEFAULT
from aegis_cluster.testing import simulated
from tests.broker.harness import Client, Cluster, batch


def test_a_link_to_the_shard_itself_is_neither_notified_nor_given_up(caplog):
    cluster = Cluster()
    shard = cluster.elect().alive
    shard.env.ensure_link(shard.env.own_peer_key)
    cluster.tick(100)
    assert shard.links.is_up(shard.env.own_peer_key)
    assert "has not answered" not in caplog.text


def test_a_leader_whose_sync_does_not_return_hands_over_and_reports_it(caplog):
    caplog.set_level(logging.INFO)
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    cluster.tick(150)
    stuck = cluster.elect(log_id)
    stuck.hold_syncs = True
    Client(cluster, stuck).stored(log_id, batch(b"x"))
    cluster.until(lambda: cluster.leader(log_id) not in (None, stuck), "another leader")
    cluster.tick()
    assert "stuck disk" in [problem.get("about") for problem in stuck.alive.damaged]
    assert "it has handed over, because its disk is stuck" in caplog.text
    assert cluster.elect(log_id).alive.manager.changes.counts["handover"] >= 1


def test_a_busy_leader_that_only_sends_is_replaced_once_the_links_to_it_are_lost(monkeypatch):
    monkeypatch.setattr(Liveness, "needs_longer_timeouts", True)

    def leaders():
        ours = [
            (node, replica)
            for node in world.nodes
            for _, replica in node.partitions()
            if replica.leads
        ]
        return [node for node, partition in ours if partition.name.topic == "orders"]

    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("orders", partitions=1)
            await engine.publish("orders", 1)
            (deaf,) = leaders()
            for other in [node for node in world.nodes if node is not deaf]:
                await engine.publish("orders", 2)  # so that the log is not quiet
                world.network.block([(other.number, deaf.number)])
                await asyncio.sleep(LINK_TIMEOUT_MS_DEFAULT / 1_000 + 0.4)
            assert set(leaders()) - {deaf}

    with simulated(1) as world:
        world.run(main())


def test_a_follower_without_any_link_to_its_leader_opens_one(monkeypatch):
    """Until a restarted shard has the metadata, it takes a loss of the link to a node's first
    shard for that of all its replicas. One that never campaigns must still answer its leader."""
    cluster = Cluster(shards=2)
    log_id = next(
        partition.log_id
        for partition in cluster.topic(partitions=2).partitions
        if partition.log_id % 2
    )
    leader = cluster.elect(log_id)
    follower = cluster.followers(log_id)[0]
    replica = follower.partition(log_id).replica
    cluster.tick(150)
    monkeypatch.setattr(replica, "_may_campaign", lambda: False)
    follower.alive.links.close(leader.key)
    follower.alive.raft.metadata_changed()
    assert cluster.member(leader.key.node) in replica.links_lost
    Client(cluster, leader).stored(log_id, batch(b"x"))
    cluster.until(lambda: follower.partition(log_id).high_watermark == 1, "it has the record")
