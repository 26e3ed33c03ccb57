"""The explanations of partitions: what prevents reads or writes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aegis_cluster.monitoring.explain.gather import partitions_of
from aegis_cluster.monitoring.explain.partitions import (
    ObservedPartition,
    ObservedReplica,
    explain_partition,
)

ONE, TWO, THREE = (ObservedReplica(f"node-{n}", alive=True, in_sync=True) for n in (1, 2, 3))
WELL = ObservedPartition("orders/0", (ONE, TWO, THREE), "node-1", 5, 90, 90)
LOST = replace(WELL, leader=None, log_start=None, high_watermark=None, last_stable=None)


def dead(observed: ObservedReplica) -> ObservedReplica:
    return replace(observed, alive=False, in_sync=False)


def damaged(observed: ObservedReplica) -> ObservedReplica:
    return replace(observed, in_sync=False, damage="frame checksum; it is being rebuilt.")


CASES = {
    "well": (WELL, ["serves"], ["node-1 leads", "3 of 3 replicas", "offsets 5 to 90"]),
    "one node away": (
        replace(WELL, replicas=(ONE, TWO, dead(THREE))),
        ["serves", "replica_missing"],
        ["node-3 does not answer", "one more failure would stop writes"],
    ),
    "one damaged": (
        replace(WELL, replicas=(ONE, damaged(TWO), THREE)),
        ["serves", "replica_damaged"],
        ["on node-2 is damaged", "frame checksum"],
    ),
    "no quorum": (
        replace(LOST, replicas=(ONE, dead(TWO), dead(THREE))),
        ["no_quorum"],
        ["needs 2 of 3 replicas and has 1", "node-2 and node-3 do not answer"],
    ),
    "no quorum, one dead and one damaged": (
        replace(LOST, replicas=(ONE, dead(TWO), damaged(THREE))),
        ["no_quorum"],
        ["node-2 does not answer and the copy on node-3 is damaged"],
    ),
    "a leader in a cluster without a majority": (
        replace(WELL, replicas=(ONE,), no_majority="start node-2 or node-3"),
        ["no_majority"],
        ["new clients may be unable to use it: start node-2 or node-3"],
    ),
    "at its limits": (
        replace(WELL, limits=("transactions",)),
        ["limit_transactions"],
        ["1,000 open transactions, which is the limit"],
    ),
    "electing": (LOST, ["electing"], ["no leader at this moment", "3 of 3 replicas could"]),
    "the only replica is damaged": (
        replace(LOST, replicas=(damaged(ONE),)),
        ["damaged"],
        ["is stopped", "node-1"],
    ),
    "a majority came back empty": (
        replace(LOST, lost="2 of its 3 voters came back empty. Give them their directories back."),
        ["disks_lost"],
        ["2 of its 3 voters"],
    ),
    "the only replica is away": (
        replace(LOST, replicas=(dead(ONE),)),
        ["no_quorum"],
        ["needs 1 of 1 replica and has 0", "node-1 does not answer"],
    ),
    "the leader's disk is full": (
        replace(WELL, replicas=(replace(ONE, disk="The disk of node 1 is full."), TWO, THREE)),
        ["disk_full"],
        ["The disk of node 1 is full."],
    ),
    "a follower's disk is full": (
        replace(WELL, replicas=(ONE, TWO, replace(THREE, disk="The disk of node 3 is full."))),
        ["serves", "replica_disk_full"],
        ["The disk of node 3 is full."],
    ),
    "followers are behind": (
        replace(WELL, replicas=(ONE, replace(TWO, in_sync=False), dead(THREE))),
        ["catching_up"],
        ["only 1 of 3 replicas hold", "wait for node-2 and node-3"],
    ),
    "an open transaction": (
        replace(WELL, last_stable=40),
        ["serves", "open_transaction"],
        ["begins at offset 40", "50 offsets wait"],
    ),
}


@pytest.mark.parametrize("case", CASES, ids=list(CASES))
def test_each_case_gives_its_findings(case: str) -> None:
    observed, codes, words = CASES[case]
    found = explain_partition(observed)
    assert [finding.code for finding in found] == codes
    reported = " ".join(finding.what for finding in found)
    for word in words:
        assert word in reported
    blocked = codes[0] != "serves"
    assert any(finding.blocks for finding in found) is blocked
    assert all(
        finding.do
        for finding in found
        if finding.blocks and finding.code not in ("disk_full", "disks_lost")
    )


def test_a_replica_is_in_sync_although_another_shard_of_its_node_is_down() -> None:
    nodes = [
        {"name": "node-1", "alive": True, "shards": []},
        {"name": "node-2", "alive": False, "shards": [{"shard": 0, "alive": False}]},
    ]
    partition = {
        "partition": 0,
        "group": 9,
        "leader": "node-1",
        "log_start": 0,
        "high_watermark": 5,
    }
    partition |= {
        "last_stable": 5,
        "replicas": ["node-1", "node-2"],
        "in_sync": ["node-1", "node-2"],
    }
    found = partitions_of(
        {"nodes": nodes, "topics": [{"name": "orders", "partitions": [partition]}]}
    )
    (observed,) = found.values()
    assert [finding.code for finding in explain_partition(observed)] == ["serves"]


@pytest.mark.parametrize(
    "case", ["one node away", "no quorum", "a leader in a cluster without a majority"]
)
def test_only_a_local_cluster_is_advised_to_run_cluster_up(case: str) -> None:
    assert "in a local cluster by `aegis cluster up`" in explain_partition(CASES[case][0])[-1].do
