"""The cluster's own logs follow its size and its racks, and leave the nodes that go."""

from dataclasses import replace

import pytest

from aegis_cluster import versions
from aegis_cluster.cluster import controller, internal_logs
from aegis_cluster.cluster.metadata import (
    Finalize,
    NodeState,
    RegisterNode,
    RemoveNode,
    SetNodeState,
)
from aegis_cluster.ids import CDC_TOPIC, GROUPS_TOPIC, SCHEMAS_TOPIC
from aegis_cluster.limits import MESSAGE_BYTES_MAX
from aegis_cluster.wire.descriptions import TopicSettings
from tests.cluster.test_controller import node, table_of


def do(table, *commands):
    for command in commands:
        table.apply(table.index + 1, command)
    return table


def finalized(nodes):
    return do(table_of(nodes), Finalize(versions.NEWEST))


def topic(table, name, replicas=None, **settings):
    wanted = {"partitions": 1, "replicas": replicas, "settings": TopicSettings(**settings)}
    do(table, controller.create_topic(table, name=name, **wanted))


def settled(table):
    """Return the number of replicas of each topic, once the controller has nothing left to do."""
    while (command := internal_logs.resized(table)) is not None:
        do(table, command)
    return {name: info.replication_factor for name, info in table.topics.items()}


def members(table, *now):
    wanted = internal_logs.metadata_members([node(number).member for number in now], table)
    return [member.node for member in wanted]


@pytest.mark.parametrize(("nodes", "voters"), [(1, 1), (3, 3), (4, 3), (5, 5), (6, 5), (30, 5)])
def test_the_voters_follow_the_size(nodes, voters):
    assert members(finalized(nodes), 1) == list(range(1, voters + 1))


def test_a_topic_with_seven_replicas_gives_the_own_logs_seven():
    table = finalized(8)
    do(table, controller.internal_topic(table, GROUPS_TOPIC, 8))
    topic(table, "orders", 7)
    assert len(members(table, 1)) == settled(table)[GROUPS_TOPIC] == 7


def test_initial_members_keep_their_votes_until_they_have_registered():
    assert members(finalized(1), 1, 2, 3) == [1, 2, 3]


def test_a_node_that_has_never_run_does_not_count():
    table = do(finalized(4), RegisterNode(replace(node(5), boot_id="")))
    assert members(table, 1, 2, 3) == [1, 2, 3]


def test_the_voters_spread_over_racks():
    table = finalized(0)
    do(table, *(RegisterNode(replace(node(n), rack=rack)) for n, rack in enumerate("aaaabbc", 1)))
    assert members(table, 1, 2, 3) == [1, 2, 5, 6, 7]


def test_own_logs_grow_and_shrink_and_leave_the_nodes_that_go():
    table = finalized(3)
    do(table, controller.internal_topic(table, GROUPS_TOPIC, 3))
    topic(table, SCHEMAS_TOPIC, cleanup="compact")
    topic(table, CDC_TOPIC)
    topic(table, "orders")
    do(table, RegisterNode(node(4)), RegisterNode(node(5)))
    assert settled(table) == {GROUPS_TOPIC: 5, SCHEMAS_TOPIC: 5, CDC_TOPIC: 5, "orders": 3}
    do(table, SetNodeState(1, NodeState.LEAVING))
    assert set(settled(table).values()) == {3}
    assert members(table, 1, 2, 3, 4, 5) == [2, 3, 4]
    do(table, RemoveNode(1))
    assert members(table, 1, 2, 3) == [2, 3, 4]
    assert internal_logs.is_left_out(table, 1)
    assert not internal_logs.is_left_out(table, 2)


def test_the_topics_of_processors_are_as_durable_as_the_most_durable_topic():
    table = finalized(5)
    topic(table, "app.changelog", max_message_bytes=MESSAGE_BYTES_MAX)
    topic(table, "game.progress")
    assert set(settled(table).values()) == {3}
    topic(table, "orders", 5)
    assert settled(table) == {"app.changelog": 5, "game.progress": 3, "orders": 5}


def test_an_own_topic_is_created_on_fewer_nodes_than_there_were_initial_members():
    table = do(finalized(3), RemoveNode(1), RemoveNode(2))
    assert controller.internal_topic(table, GROUPS_TOPIC, 3).info.replication_factor == 1


@pytest.mark.parametrize("replicas", [2, 3])
def test_the_topics_of_processors_follow_when_a_single_node_gets_others(replicas):
    table = finalized(1)
    topic(table, "app.changelog", max_message_bytes=MESSAGE_BYTES_MAX)
    do(table, RegisterNode(node(2)), RegisterNode(node(3)))
    topic(table, "orders", replicas)
    assert settled(table)["app.changelog"] == replicas
