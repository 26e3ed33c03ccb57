"""A client finds the leader of a partition, also if its metadata are wrong."""

from __future__ import annotations

from aegis_cluster.client.connection.metadata import Metadata
from aegis_cluster.ids import LogId, Member, NodeId
from aegis_cluster.wire.descriptions import NodeInfo, PartitionInfo, TopicInfo, TopicSettings

LOG_ID = LogId(7)
NODES = [NodeId(number) for number in (3, 1, 2)]


def known() -> tuple[Metadata, TopicInfo]:
    """A topic with three replicas and an unknown leader."""
    metadata = Metadata()
    for node in NODES:
        metadata.nodes[node] = NodeInfo(node, "i", "n", "127.0.0.1", 7_000 + 100 * node, 1, "b")
    members = tuple(Member(node, "i") for node in NODES)
    return metadata, TopicInfo("t", TopicSettings(), (PartitionInfo(0, LOG_ID, members),))


def asked(metadata: Metadata, info: TopicInfo) -> int:
    address = metadata.address_of(info, 0)
    assert address is not None
    return address.node


def test_replicas_are_tried_in_turn() -> None:
    metadata, info = known()
    tried = []
    for _ in range(4):
        tried.append(asked(metadata, info))
        metadata.forget_leader(LOG_ID)
    assert tried == [3, 1, 2, 3]


def test_concurrent_failures_move_on_by_one_replica() -> None:
    """If three calls moved on by one replica each, they would ask the same dead replica again."""
    metadata, info = known()
    assert [asked(metadata, info) for _ in range(3)] == [3, 3, 3]
    for _ in range(3):
        metadata.forget_leader(LOG_ID)
    assert asked(metadata, info) == 1


def test_a_reported_leader_is_used_until_it_fails() -> None:
    metadata, info = known()
    metadata.note_leader(LOG_ID, 2)
    assert asked(metadata, info) == 2
    metadata.note_leader(LOG_ID, None)
    assert asked(metadata, info) == 3


def test_the_replica_after_a_failed_leader_is_asked_next() -> None:
    """It stands for election first, and the failed one would not answer."""
    metadata, info = known()
    metadata.note_leader(LOG_ID, 3)
    assert asked(metadata, info) == 3
    metadata.forget_leader(LOG_ID)
    assert asked(metadata, info) == 1
