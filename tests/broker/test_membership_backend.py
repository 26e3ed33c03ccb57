"""A node with an empty directory replaces the old one step by step, or reports why it cannot."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aegis_cluster.broker.environment import Environment
from aegis_cluster.broker.reconcile.members import next_step
from aegis_cluster.cluster.internal_logs import metadata_members
from aegis_cluster.cluster.metadata import CODEC, ReplaceMember
from aegis_cluster.cluster.metadata_table import MetadataTable
from aegis_cluster.ids import LogId, LogIndex, Member, NodeId
from aegis_cluster.raft.voters import Membership
from aegis_cluster.wire.descriptions import NodeInfo
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, Host, batch, topic_fields
from tests.broker.test_repair import filled, holds_all, segments
from tests.cluster.test_controller import reloaded

A, B, C, NEW = (Member(NodeId(n), inc) for n, inc in ((1, "a"), (2, "b"), (3, "c"), (3, "new")))
VALUES = [b"%d" % number for number in range(60)]


def steps_of(gone: tuple[Member, ...]) -> list[Membership]:
    now, wanted, steps = Membership.of((A, B, C)), (A, B, NEW), []
    while (following := next_step(now, wanted, gone=gone, caught_up=now.learners)) is not None:
        now = following
        steps.append(now)
    return steps


def test_a_living_member_is_replaced_one_step_at_a_time() -> None:
    assert steps_of(()) == [
        Membership.of((A, B, C), (NEW,)),
        Membership.of((A, B, C, NEW)),
        Membership.of((A, B, NEW)),
    ], "a living member keeps its vote until its successor has one"


def test_a_lost_member_is_removed_before_its_successor_votes() -> None:
    assert steps_of((C,)) == [
        Membership.of((A, B, C), (NEW,)),
        Membership.of((A, B), (NEW,)),
        Membership.of((A, B, NEW)),
    ], "more than two live voters are never needed"


def test_no_member_leaves_for_a_learner_that_has_not_caught_up() -> None:
    now = Membership.of((A, B, C), (NEW,))
    assert next_step(now, (A, B, NEW), gone=(C,)) is None
    assert next_step(now, (A, B, C), gone=()) == Membership.of((A, B, C)), (
        "an unwanted learner is removed"
    )


def registered(*members: Member) -> MetadataTable:
    table = MetadataTable()
    for member in members:
        table.nodes[member.node] = NodeInfo(
            *member, f"node-{member.node}", "127.0.0.1", 7100, 1, "boot"
        )
    return table


@pytest.mark.parametrize(
    ("now", "nodes", "wanted"),
    [
        ((A,), (A,), (A,)),
        ((A,), (A, B), (A,)),
        ((A,), (A, B, C), (A, B, C)),
        ((A, B), (A, B, C), (A, B, C)),
        ((A, B), (A, B), (A, B)),
        ((A, B, C), (A, B, NEW), (A, B, NEW)),
        ((A, B, C), (), (A, B, C)),
        ((B,), (A, B, C, Member(NodeId(4), "d")), (A, B, C)),
    ],
)
def test_a_small_cluster_keeps_its_metadata_on_three_nodes_once_there_are_three(
    now: tuple[Member, ...], nodes: tuple[Member, ...], wanted: tuple[Member, ...]
) -> None:
    assert metadata_members(now, registered(*nodes)) == list(wanted)


def is_member(host: Host, log_id: int) -> bool:
    if LogId(log_id) not in host.alive.manager.partitions:
        return False
    partition = host.partition(log_id)
    me, members = host.alive.context.me, partition.replica.membership
    return me in members.voters and len(members.members) == 3 and partition.applied > 0


@pytest.mark.parametrize("shards", [1, 2])
def test_a_wiped_node_becomes_a_voter_again_everywhere(shards: int) -> None:
    cluster = Cluster(shards=shards)
    log_ids = [placed.log_id for placed in cluster.topic(partitions=3).partitions]
    lost = cluster.topic("single", replicas=1).partitions[0]
    cluster.registered()
    for log_id in log_ids:
        client = Client(cluster, cluster.elect(log_id))
        for value in VALUES:
            client.stored(log_id, batch(value))
    node = lost.replicas[0].node
    cluster.wipe(node)
    cluster.tick(40)
    hosts = [host for host in cluster.hosts.values() if host.key.node == node]
    for host in hosts:
        host.start()

    def all_there() -> bool:
        return is_member(hosts[0], 0) and all(
            is_member(cluster.host(node, log_id % shards), log_id) for log_id in log_ids
        )

    cluster.until(all_there, "the new member votes everywhere", 2_000)
    cluster.tick(20)
    assert hosts[0].alive.metadata.reader is None
    said = [damage["why"] for host in hosts for damage in host.alive.damaged]
    assert any("single/0 had its only replica" in why for why in said)
    for other in range(1, 4):  # the new one and either of the old ones are a majority
        if other != node:
            for host in [host for host in cluster.hosts.values() if host.key.node == other]:
                cluster.kill(host)
            for log_id in log_ids:
                assert Client(cluster, cluster.elect(log_id)).read(log_id) == VALUES
            for host in [host for host in cluster.hosts.values() if host.key.node == other]:
                host.start()
            cluster.tick(60)
    for host in list(cluster.alive):  # the members are still known after a restart
        cluster.kill(host)
        host.start()
    cluster.until(all_there, "after a restart of all", 2_000)
    assert cluster.topic("later").partitions[0].log_id > lost.log_id


def test_replacing_a_lost_member_never_needs_three_live_voters() -> None:
    """If another node dies meanwhile, the log continues or needs only that node's return."""
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    for value in VALUES:
        client.stored(log_id, batch(value))
    cluster.wipe(3)
    cluster.tick(40)
    cluster.host(3).start()
    seen: set[tuple[int, bool]] = set()

    def replaced() -> bool:
        for number in (0, log_id):
            for host in cluster.alive:
                if LogId(number) in host.alive.manager.partitions:
                    voters = host.partition(number).replica.membership.voters
                    seen.add((len(voters), cluster.member(NodeId(3)) in voters))
        return all(is_member(cluster.host(3), number) for number in (0, log_id))

    cluster.until(replaced, "the new member votes", 2_000)
    assert seen == {(3, False), (2, False), (3, True)}
    cluster.kill(cluster.host(1))
    assert Client(cluster, cluster.elect(log_id)).read(log_id) == VALUES


def test_two_wiped_nodes_of_three_are_reported_and_the_last_log_is_kept() -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    for value in VALUES:
        client.stored(log_id, batch(value))
    cluster.tick(10)
    kept = cluster.host(1)
    before = kept.partition(log_id).log.last_index
    for node in (2, 3):
        cluster.wipe(node)
    for node in (2, 3):
        cluster.host(node).start()
    cluster.tick(400)
    assert cluster.leader(0) is None
    assert cluster.leader(log_id) is None
    said = {damage["group"]: damage["why"] for damage in kept.alive.damaged}
    assert "2 of its 3 voters came back with empty data directories" in said[0]
    assert "2 of its 3 voters" in said[log_id]
    assert "`aegis partition recover t/0`" in said[log_id]
    assert "`aegis cluster recover`" in said[0]
    assert "waits to join" in cluster.host(2).alive.damaged[0]["why"]
    assert kept.partition(log_id).log.last_index == before
    assert all(log_id not in cluster.host(n).alive.manager.partitions for n in (2, 3))


def test_replacing_a_member_keeps_the_initial_members_of_a_partition() -> None:
    cluster = Cluster()
    cluster.topic()
    table = cluster.elect().alive.table.copy()
    log_id = table.topics["t"].partitions[0].log_id
    first = table.initial_members_of(log_id)
    old = table.nodes[NodeId(2)]
    new = cluster.member(NodeId(2))._replace(incarnation="new")
    command = ReplaceMember(replace(old, incarnation="new"), old.member)
    assert CODEC.decode(CODEC.encode(command)) == command
    table.apply(LogIndex(table.index + 1), command)
    again = reloaded(table)
    for candidate in (table, again):
        assert candidate.initial_members_of(log_id) == first
        assert new in candidate.topics["t"].partitions[0].replicas
        assert old.member not in candidate.topics["t"].partitions[0].replicas


def test_a_removed_member_does_not_disturb_the_others() -> None:
    """It must not ask for votes for ever, even if it never learns of its removal."""
    cluster = Cluster(3)
    (placed,) = cluster.topic().partitions
    client = Client(cluster, cluster.elect(placed.log_id))
    assert client.stored(placed.log_id, batch(b"before")) == 0
    controller = Client(cluster, cluster.elect())
    assert controller.ask(Api.ALTER_TOPIC, ["t", None, {}, 1]).code == 0
    leader = cluster.host(1)
    replica = leader.partition(placed.log_id).replica
    cluster.until(lambda: replica.membership == Membership.of((cluster.member(NodeId(1)),)), "one")
    cluster.until(lambda: replica.quiet, "silence")
    awake = 0
    for _ in range(1_000):
        cluster.tick()
        awake += not replica.quiet
    assert awake < 300
    assert Client(cluster, leader).stored(placed.log_id, batch(b"after")) == 1


def room_of(host: Host, log_id: int) -> int:
    return sum(host.disk.open(path).size() for path in segments(host, log_id))


@pytest.mark.parametrize("led_by", [1, 2])
def test_a_removed_replica_frees_its_disk_space_and_can_be_added_again(led_by: int) -> None:
    """A leader may remove itself; a follower learns of its removal from others."""
    cluster = Cluster(3)
    log_id, values = filled(cluster)
    placed = cluster.elect().alive.table.partition_of(LogId(log_id))
    assert placed is not None
    kept, *removed = [cluster.host(member.node) for member in placed[1].replicas]
    cluster.hand_over(log_id, kept if led_by == 1 else removed[0])
    controller = Client(cluster, cluster.elect())
    assert controller.ask(Api.ALTER_TOPIC, ["t", None, {}, 1]).code == 0

    def is_given_back() -> bool:
        return all(room_of(host, log_id) < 1_000 for host in removed)

    cluster.until(is_given_back, "the logs are gone")
    assert Client(cluster, cluster.elect(log_id)).stored(log_id, batch(b"more")) == len(values)
    for host in removed:
        cluster.kill(host)
        host.start()
    cluster.tick(60)
    assert is_given_back()
    assert all(host.alive.damaged == [] for host in cluster.alive)
    controller = Client(cluster, cluster.elect())
    assert controller.ask(Api.ALTER_TOPIC, ["t", None, {}, 3]).code == 0
    cluster.until(lambda: all(is_member(host, log_id) for host in cluster.alive), "they are back")
    cluster.until(lambda: all(holds_all(h, cluster, log_id) for h in removed), "with everything")
    cluster.kill(kept)
    assert Client(cluster, cluster.elect(log_id)).read(log_id) == [*values, b"more"]


def test_a_partition_that_moves_to_a_dead_node_elects_a_leader_without_delay() -> None:
    """The present replicas must not hesitate because the partition is placed elsewhere."""
    cluster = Cluster(3)
    (placed,) = cluster.topic().partitions
    wanted = cluster.host(placed.replicas[0].node)
    controller = Client(cluster, next(host for host in cluster.alive if host is not wanted))
    cluster.hand_over(0, controller.host)
    assert controller.ask(Api.ALTER_TOPIC, ["t", None, {}, 1]).code == 0
    cluster.kill(wanted)
    for host in cluster.alive:
        assert len(host.partition(placed.log_id).replica.membership.voters) == 3, (
            "the move has not begun"
        )
    cluster.until(lambda: cluster.leader(placed.log_id) is not None, "a leader", 5)
    assert Client(cluster, cluster.elect(placed.log_id)).stored(placed.log_id, batch(b"a")) == 0


def test_an_initial_member_starts_a_partition_that_has_been_placed_elsewhere(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The initial member was down when the topic was created, and without it no majority can remove
    it."""
    cluster = Cluster(3)
    cluster.registered()
    away = next(host for host in cluster.alive if host is not cluster.elect())
    cluster.kill(away)
    # It seemed to be up a moment ago.
    monkeypatch.setattr(Environment, "unreachable_or_full_nodes", lambda _: ())
    controller = Client(cluster, cluster.elect())
    assert controller.ask(Api.CREATE_TOPIC, topic_fields("t", partitions=3, replicas=2)).code == 0
    assert controller.ask(Api.ALTER_TOPIC, ["t", None, {}, 1]).code == 0
    away.start()
    for placed in cluster.elect().alive.table.topics["t"].partitions:
        leader = cluster.elect(placed.log_id)
        assert Client(cluster, leader).stored(placed.log_id, batch(b"first")) == 0
        replica = leader.partition(placed.log_id).replica
        wanted = Membership.of(placed.replicas)
        cluster.until(lambda replica=replica, wanted=wanted: replica.membership == wanted, "one")  # type: ignore[misc]
