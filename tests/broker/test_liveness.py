"""Signs of life between shards, and the record of changes of leader."""

from __future__ import annotations

import logging

from tests.broker.harness import Client, Cluster, batch


def test_a_link_to_the_shard_itself_is_neither_told_nor_given_up(caplog):
    cluster = Cluster()
    shard = cluster.elect().alive
    shard.env.ensure_link(shard.env.here)
    cluster.tick(100)
    assert shard.links.is_up(shard.env.here)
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
