"""Acknowledgements without a majority come sooner and promise less."""

from __future__ import annotations

import pytest

from aegis_cluster.errors import NotLeader, OutcomeUnknown, PeerViolation
from aegis_cluster.wire.protocol import Acks, Api
from tests.broker.harness import Client, Cluster, batch


@pytest.fixture
def cluster() -> Cluster:
    found = Cluster()
    found.registered()
    return found


@pytest.fixture
def log_id(cluster: Cluster) -> int:
    (placed,) = cluster.topic().partitions
    cluster.elect(placed.log_id)
    return placed.log_id


def produce(client: Client, log_id: int, acks: int, value: bytes = b"a") -> int:
    return client.send(Api.PRODUCE, [[[log_id, "t", 0]], acks], [batch(value)])


def test_the_leader_can_acknowledge_after_its_own_sync_alone(cluster: Cluster, log_id: int) -> None:
    leader = Client(cluster, cluster.elect(log_id))
    for host in cluster.followers(log_id):
        host.hold_syncs = True
    number = produce(leader, log_id, Acks.LEADER)
    waits = produce(leader, log_id, Acks.QUORUM, b"b")
    cluster.settle()
    assert leader.outcome(number) is not None
    assert leader.outcome(waits) is None
    assert leader.host.partition(log_id).high_watermark == 0, (
        "a record is readable only after its commit"
    )
    for host in cluster.followers(log_id):
        host.hold_syncs = False
    cluster.until(lambda: leader.outcome(waits) is not None, "a majority")
    assert leader.read(log_id) == [b"a", b"b"]


def test_the_leader_does_not_answer_before_its_own_sync(cluster: Cluster, log_id: int) -> None:
    leader = Client(cluster, cluster.elect(log_id))
    leader.host.hold_syncs = True
    number = produce(leader, log_id, Acks.LEADER)
    hasty = produce(leader, log_id, Acks.NONE, b"b")
    cluster.settle()
    assert leader.outcome(number) is None
    assert leader.outcome(hasty) is not None, "without acks, the reply comes at once"
    leader.host.hold_syncs = False
    cluster.until(lambda: leader.outcome(number) is not None, "its sync")


def test_a_leader_deposed_before_its_sync_reports_an_unknown_outcome(
    cluster: Cluster, log_id: int
) -> None:
    old = Client(cluster, cluster.elect(log_id))
    old.host.hold_syncs = True
    number = produce(old, log_id, Acks.LEADER)
    cluster.settle()
    cluster.isolate(old.host.key.node)
    cluster.until(lambda: old.outcome(number) is not None, "the end of its leadership")
    assert isinstance(old.outcome(number), OutcomeUnknown)
    assert old.host.alive.clients.in_flight_bytes == 0


@pytest.mark.parametrize("acks", list(Acks))
def test_a_follower_refuses_a_write_with_any_acks(
    cluster: Cluster, log_id: int, acks: Acks
) -> None:
    follower = Client(cluster, cluster.followers(log_id)[0])
    assert isinstance(follower.outcome(produce(follower, log_id, acks)), NotLeader)


@pytest.mark.parametrize("acks", [3, -1, "all", None])
def test_unknown_acks_break_the_protocol(cluster: Cluster, log_id: int, acks: object) -> None:
    leader = Client(cluster, cluster.elect(log_id))
    fields = [[[log_id, "t", 0]], acks]
    assert isinstance(leader.refusal(Api.PRODUCE, fields, [batch(b"a")]), PeerViolation)
