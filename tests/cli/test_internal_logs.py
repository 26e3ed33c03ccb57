"""`status` and `explain` show the cluster's own log, and say when there is no controller."""

from aegis_cluster.cli.nodes.status_report import print_status
from aegis_cluster.client.admin.status import partition_json
from aegis_cluster.monitoring.explain.gather import partitions_of
from aegis_cluster.monitoring.explain.partitions import explain_partition
from tests.client.reports import replica, shard, snapshot_of

VOTERS = [1, 2, 3, 4, 5]


def status_of(*alive):
    """The first of these believes that it leads the metadata, and does lead `orders`."""

    def report(number):
        role = "leader" if number == alive[0] else "follower"
        metadata_log = replica(role, group=0, leader=alive[0], voters=VOTERS, in_sync=VOTERS)
        return shard(metadata_log, keepers=VOTERS)

    snapshot = snapshot_of(*(report(n) if n in alive else None for n in VOTERS))
    metadata_log = partition_json(snapshot, 0, snapshot.metadata)
    metadata_log["wanted"] = metadata_log["replicas"]
    leader = f"node-{alive[0]}"
    orders = metadata_log | {
        "group": 1,
        "leader": leader,
        "replicas": [leader],
        "in_sync": [leader],
    }
    return {
        "controller": leader,
        "metadata": metadata_log,
        "nodes": [
            {"name": f"node-{n}", "endpoint": f"tcp://host:{n}", "alive": n in alive, "shards": []}
            for n in VOTERS
        ],
        "topics": [{"name": "orders", "partitions": [orders], "internal": False}],
    }


def printed(capsys, status):
    print_status(status, (), with_internal=False, partitions=False)
    return " ".join(capsys.readouterr().out.split())


def explained(status, topic):
    return explain_partition(partitions_of(status)[topic, 0])


def test_status_says_how_many_more_nodes_may_fail(capsys):
    assert "bears the loss of 2 nodes" in printed(capsys, status_of(1, 2, 3, 4, 5))
    assert "bears the loss of no node" in printed(capsys, status_of(3, 4, 5))
    assert not any(finding.blocks for finding in explained(status_of(3, 4, 5), "orders"))


def test_a_leader_without_its_majority_is_no_controller(capsys):
    status = status_of(4, 5)
    said = printed(capsys, status)
    assert "there is no controller" in said
    assert "a controller needs 3 of them, and has 2" in said
    assert "new clients may be unable to use it" in explained(status, "orders")[0].what
    assert "node-1, node-2 and node-3 do not answer" in explained(status, "__cluster")[0].what
