"""Statuses of shards, for tests of what is made of them."""

from aegis_cluster.client.admin.status_snapshot import StatusSnapshot
from aegis_cluster.wire.descriptions import NodeInfo
from aegis_cluster.wire.messages.records import ReplicaReport, Status

LOG = 7


def replica(role="follower", **fields):
    usual = {"group": LOG, "topic": "t", "partition": 0, "term": 1, "leader": 1, "commit_index": 9}
    return ReplicaReport(role=role, **usual | {"voters": [1, 2, 3], "in_sync": []} | fields)


def shard(*replicas, damaged=(), hidden=None, **identity):
    return Status(identity, [], list(replicas), list(damaged), hidden)


def snapshot_of(*shards):
    """shards: of the nodes 1, 2 and so on; None for one that does not answer."""
    numbered = enumerate(shards, start=1)
    return StatusSnapshot(
        {NodeInfo(n, "", f"node-{n}", "h", 7100, 1, ""): [item] for n, item in numbered}, {}
    )
