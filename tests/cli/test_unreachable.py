"""What only this machine cannot reach is not reported as a failure of the cluster."""

import pytest

from aegis_cluster.client.admin.status import node_json, partition_json
from aegis_cluster.monitoring.health import problems
from aegis_cluster.wire.messages.records import Status
from tests.cli.test_internal_logs import explained, printed
from tests.client.reports import LOG, replica, snapshot_of

NODES = [1, 2, 3]


def seen(*, leader, silent, linked, behind=()):
    """The status if the nodes `silent` do not answer, and the others have links to `linked`."""

    def report(node):
        fields = {"leader": leader}
        if node == leader:
            fields["in_sync"] = [n for n in NODES if n not in behind]
            fields["lagging"] = [(n, "snapshot", 500) for n in behind]
        role = "leader" if node == leader else "follower"
        replicas = [replica(role, group=log, **fields) for log in (0, LOG)]
        return Status({"keepers": NODES, "program": "0.8.0"}, list(linked), replicas, [], None)

    snapshot = snapshot_of(*(None if node in silent else report(node) for node in NODES))
    metadata_log = partition_json(snapshot, 0, snapshot.metadata)
    orders = partition_json(snapshot, 0, snapshot.partition(LOG, NODES))
    return {
        "controller": metadata_log["leader"],
        "metadata": metadata_log | {"wanted": metadata_log["replicas"]},
        "nodes": [node_json(snapshot, info) for info in snapshot.nodes],
        "topics": [{"name": "orders", "partitions": [orders], "internal": False}],
    }


@pytest.mark.parametrize("silent", [[3], [2, 3]])
def test_a_leader_that_only_the_others_reach_is_named(capsys, silent):
    status = seen(leader=3, silent=silent, linked=NODES)
    said = printed(capsys, status)
    assert "node-3 leads 1 partition, and this machine cannot reach it, though node-1" in said
    assert "The controller is node-3, which this machine cannot reach." in said
    assert "bears the loss of 1 node" in said
    for wrong in ("no leader", "without leader", "out of sync", "no controller"):
        assert wrong not in said
    (finding,) = explained(status, "orders")
    assert finding.blocks
    assert finding.what.startswith("node-3 leads orders/0, and this machine cannot reach it.")


@pytest.mark.parametrize("silent", [[3], [2, 3]])
def test_a_follower_that_only_the_others_reach_is_in_sync(silent):
    status = seen(leader=1, silent=silent, linked=NODES)
    assert all(what.startswith("this machine cannot reach node-") for what in problems(status))
    (orders,) = status["topics"][0]["partitions"]
    assert (orders["leader"], len(orders["in_sync"]), orders["out_of_sync"]) == ("node-1", 3, [])
    assert [finding.blocks for finding in explained(status, "orders")] == [False]


def test_a_follower_out_of_reach_is_behind_if_its_leader_says_so():
    status = seen(leader=1, silent=[3], linked=NODES, behind=[3])
    assert "replicas out of sync in 1 partition (node-3 copies a snapshot)" in problems(status)


def test_a_node_that_nobody_reaches_leads_nothing_and_is_not_in_sync():
    assert "no leader for orders/0" in problems(seen(leader=3, silent=[3], linked=[1, 2]))
    found = list(problems(seen(leader=1, silent=[3], linked=[1, 2])))
    assert found[0] == "node-3 does not answer"
    assert "out of sync" in found[1]


def test_the_side_of_a_minority_says_that_it_may_not_see_everything(capsys):
    status = seen(leader=3, silent=[2, 3], linked=[1])
    assert "If node-2 and node-3 run behind a network cut" in printed(capsys, status)
    assert "behind a network cut" in explained(status, "orders")[0].do


def test_a_stuck_shard_is_not_blamed_on_the_network(capsys):
    status = seen(leader=1, silent=[3], linked=NODES)
    status["nodes"][2]["shards"][0]["stuck_ms"] = 7_000
    said = printed(capsys, status)
    assert "node-3 has a stuck shard" in said
    assert "node-3: Shard 0 is stuck: its event loop has been blocked for 7 s." in said
    assert "cannot reach" not in said
