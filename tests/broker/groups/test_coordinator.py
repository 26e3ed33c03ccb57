"""No partition is ever read by two members, whatever members and the network do.

The coordinator's decisions are pure functions, so a test plays a conversation: members send
heartbeats, and the network loses, repeats and delays them. Every step is followed by a check.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.groups import decisions
from aegis_cluster.broker.groups.commands import (
    CODEC,
    AddPendingOffsets,
    CommitOffsets,
    OffsetToCommit,
)
from aegis_cluster.broker.groups.decisions import SeenState, SubscribedTopic, Topics
from aegis_cluster.broker.groups.table import GroupTable, StoredGroup
from aegis_cluster.errors import MemberFenced, MemberInUse
from aegis_cluster.ids import LogId, ProducerId, RecordOffset, TopicPartition
from aegis_cluster.wire.messages import groups as messages
from aegis_cluster.wire.messages.groups import GroupHeartbeat, numbers_by_topic, partitions_from

if TYPE_CHECKING:
    from aegis_cluster.broker.groups.commands import Partitions
    from aegis_cluster.broker.groups.decisions import GroupDecision

TOPICS = {"orders": 6}
NOTHING: Partitions = frozenset()


def beat_of(
    name: str, seen: SeenState, *, session: str = "s", topics: tuple[str, ...] = ()
) -> GroupHeartbeat:
    about = False, topics or ("orders",), 10_000, "here"
    return GroupHeartbeat("g", name, session, *about, seen.version, numbers_by_topic(seen.owned))


def commit_of(name: str, session: str, epoch: int, places: Partitions) -> messages.CommitOffsets:
    positions = tuple(messages.PartitionOffset(*place, LogId(1), 5) for place in places)
    return messages.CommitOffsets("g", name, session, epoch, 1, positions)


@dataclass
class Coordinator:
    """The group table; every decision is applied at once, through its encoding."""

    table: GroupTable = field(default_factory=GroupTable)
    topics: dict[str, int] = field(default_factory=lambda: dict(TOPICS))
    alive: set[str] = field(default_factory=set)
    logs: dict[str, int] = field(default_factory=dict)
    """Log numbers of topics that were created later; all other topics have log 1."""
    next_log: int = 100

    @property
    def group(self) -> StoredGroup:
        return self.table.group("g")

    @property
    def known(self) -> Topics:
        """The topics in this node's metadata."""
        known = {
            name: SubscribedTopic(LogId(self.logs.get(name, 1)), count)
            for name, count in self.topics.items()
        }
        return Topics(known, LogId(self.next_log))

    def hear(self, beat: GroupHeartbeat) -> tuple[int, Partitions]:
        """Answers a heartbeat with the member's version and its assigned partitions."""
        seen = {beat.member: SeenState(beat.version, partitions_from(beat.owned))}
        decision = decisions.beat(
            self.group, beat, self.known, lambda member: member.name in self.alive, seen
        )
        self.carry_out(decision)
        member = self.group.members[beat.member]
        return member.version, member.assigned

    def drop(self, name: str) -> None:
        self.carry_out(decisions.leave(self.group, [name], self.known, {}))

    def carry_out(self, decision: GroupDecision) -> None:
        for command in decision.commands:
            self.table.apply(CODEC.decode(CODEC.encode(command)), 0)


@dataclass
class Reader:
    """A group member that behaves as the client library does."""

    name: str
    session: str
    version: int = 0
    owned: Partitions = NOTHING
    reported: Partitions = NOTHING

    def says(self) -> GroupHeartbeat:
        return beat_of(self.name, SeenState(self.version, self.owned), session=self.session)

    def hears(self, version: int, places: Partitions) -> None:
        """Gives up revoked partitions at once; `takes` adds the new ones later."""
        self.version, self.reported = version, places
        self.owned &= places

    def takes(self) -> None:
        self.owned = self.reported


def test_one_member_gets_everything() -> None:
    coordinator = Coordinator()
    assert coordinator.hear(beat_of("a", SeenState(0, NOTHING))) == (2, frozenset(_all()))


def test_a_partition_moves_only_after_its_old_reader_has_given_it_up() -> None:
    coordinator = Coordinator()
    version, everything = coordinator.hear(beat_of("a", SeenState(0, NOTHING)))
    assert coordinator.hear(beat_of("b", SeenState(0, NOTHING)))[1] == NOTHING
    version, kept = coordinator.hear(beat_of("a", SeenState(version, everything)))
    assert len(kept) == 3
    seen_b = SeenState(coordinator.group.members["b"].version, NOTHING)
    assert coordinator.hear(beat_of("b", seen_b))[1] == NOTHING
    # It has seen the new assignment, but still reads everything.
    assert coordinator.hear(beat_of("a", SeenState(version, everything)))[1] == kept
    assert coordinator.hear(beat_of("b", seen_b))[1] == NOTHING
    coordinator.hear(beat_of("a", SeenState(version, kept)))
    assert coordinator.hear(beat_of("b", seen_b))[1] == everything - kept
    assert (
        coordinator.group.is_settled
        or coordinator.group.members["b"].epoch == coordinator.group.epoch
    )


def test_a_late_heartbeat_from_before_an_assignment_gives_nothing_up() -> None:
    coordinator = Coordinator()
    old_version, everything = coordinator.hear(beat_of("a", SeenState(0, NOTHING)))
    coordinator.hear(beat_of("b", SeenState(0, NOTHING)))
    coordinator.hear(beat_of("a", SeenState(old_version, everything)))
    # A heartbeat that was sent before "a" had any partition arrives late.
    coordinator.hear(beat_of("a", SeenState(old_version - 1, NOTHING)))
    seen_b = SeenState(coordinator.group.members["b"].version, NOTHING)
    assert coordinator.hear(beat_of("b", seen_b))[1] == NOTHING


def test_another_process_cannot_take_the_name_of_a_living_member() -> None:
    coordinator = Coordinator(alive={"a"})
    coordinator.hear(beat_of("a", SeenState(0, NOTHING)))
    with pytest.raises(MemberInUse):
        coordinator.hear(beat_of("a", SeenState(0, NOTHING), session="other"))
    with pytest.raises(MemberFenced):
        coordinator.hear(beat_of("a", SeenState(7, NOTHING), session="other"))


def test_a_restarted_member_takes_over_the_partitions_of_its_dead_process() -> None:
    coordinator = Coordinator()
    _, everything = coordinator.hear(beat_of("a", SeenState(0, NOTHING)))
    epoch = coordinator.group.epoch
    assert coordinator.hear(beat_of("a", SeenState(0, NOTHING), session="next"))[1] == everything
    assert coordinator.group.epoch == epoch
    with pytest.raises(MemberFenced):
        decisions.check_commit(coordinator.group, commit_of("a", "s", epoch, everything))


def test_commits_are_fenced() -> None:
    coordinator = Coordinator()
    _, everything = coordinator.hear(beat_of("a", SeenState(0, NOTHING)))
    epoch = coordinator.group.members["a"].epoch
    decisions.check_commit(coordinator.group, commit_of("a", "s", epoch, everything))
    with pytest.raises(MemberFenced) as stale:
        decisions.check_commit(coordinator.group, commit_of("a", "s", epoch - 1, everything))
    assert stale.value.details["stale"]
    with pytest.raises(MemberFenced):
        decisions.check_commit(coordinator.group, commit_of("b", "s", epoch, everything))
    with pytest.raises(MemberFenced):
        decisions.check_commit(
            coordinator.group, commit_of("a", "s", epoch, {TopicPartition("orders", 99)})
        )
    coordinator.drop("a")
    with pytest.raises(MemberFenced):
        decisions.check_commit(coordinator.group, commit_of("a", "s", epoch, everything))


def test_a_late_commit_does_not_move_the_position_back() -> None:
    table = GroupTable()
    place = TopicPartition("orders", 0)

    def commit(session: str, number: int, offset: int) -> int:
        row = OffsetToCommit(*place, LogId(1), RecordOffset(offset))
        table.apply(CommitOffsets("g", session, number, (row,)), 0)
        return table.positions("g")[place].offset

    assert commit("s", 1, 10) == 10
    assert commit("s", 2, 20) == 20
    assert commit("s", 1, 10) == 20
    assert commit("s", 2, 20) == 20
    assert commit("s", 3, 5) == 5, "a member may move its position back"
    assert commit("", 0, 0) == 0, "an administrator may move it back too"
    assert commit("", 0, 7) == 7


def test_a_reset_position_outlives_an_open_transaction() -> None:
    """In partitions that were not reset, the transaction's position counts."""
    table = GroupTable()
    here, there = TopicPartition("orders", 0), TopicPartition("orders", 1)

    def rows(offset: int, *places: TopicPartition) -> Any:
        return tuple(OffsetToCommit(*place, LogId(1), RecordOffset(offset)) for place in places)

    table.apply(AddPendingOffsets("g", "s", 1, ProducerId(7), 3, rows(10, here, there)), 0)
    table.apply(CommitOffsets("g", "", 0, rows(2, here)), 0)
    assert table.pending_partitions("g") == {there}, (
        "a new reader need not wait for the transaction"
    )
    table.end_transaction(ProducerId(7), 3, 0, committed=True)
    assert {place: coordinator.offset for place, coordinator in table.positions("g").items()} == {
        here: 2,
        there: 10,
    }


def test_added_partitions_are_assigned_and_deleted_topics_are_revoked() -> None:
    coordinator = Coordinator()
    coordinator.hear(beat_of("a", SeenState(0, NOTHING)))
    coordinator.topics = {"orders": 8}
    coordinator.carry_out(decisions.topics_changed(coordinator.group, coordinator.known, {}))
    member = coordinator.group.members["a"]
    assert len(coordinator.hear(beat_of("a", SeenState(member.version, member.assigned)))[1]) == 8
    assert coordinator.group.is_added_later(TopicPartition("orders", 6))
    assert not coordinator.group.is_added_later(TopicPartition("orders", 5))
    coordinator.topics = {}
    coordinator.carry_out(decisions.topics_changed(coordinator.group, coordinator.known, {}))
    member = coordinator.group.members["a"]
    assert coordinator.hear(beat_of("a", SeenState(member.version, member.assigned)))[1] == NOTHING


def test_a_subscribed_topic_existed_before_this_node_learned_of_it() -> None:
    """Otherwise a group that starts at the latest record would start at the first one, because
    another node learned of the topic sooner."""
    coordinator = Coordinator(topics={})
    coordinator.hear(beat_of("a", SeenState(0, NOTHING)))
    coordinator.topics = {"orders": 1}
    coordinator.carry_out(decisions.topics_changed(coordinator.group, coordinator.known, {}))
    assert coordinator.group.partitions == {"orders": 1}
    assert not coordinator.group.is_added_later(TopicPartition("orders", 0))
    coordinator.topics = {"orders": 2}
    coordinator.carry_out(decisions.topics_changed(coordinator.group, coordinator.known, {}))
    assert coordinator.group.is_added_later(TopicPartition("orders", 1))


def test_a_node_with_old_metadata_takes_no_topic_from_members() -> None:
    """Members keep topics and partitions that the node does not know yet, and recreated topics."""
    coordinator = Coordinator(
        topics={"orders": 6, "late": 2, "anew": 2}, logs={"late": 50, "anew": 60}
    )
    names = ("orders", "late", "anew")
    coordinator.hear(beat_of("a", SeenState(0, NOTHING), topics=names))
    before = coordinator.group.copy()
    coordinator.topics, coordinator.logs, coordinator.next_log = {"orders": 4, "anew": 3}, {}, 40
    assert not decisions.topics_changed(coordinator.group, coordinator.known, {}).commands
    member = coordinator.group.members["a"]
    coordinator.hear(beat_of("a", SeenState(member.version, member.assigned), topics=names))
    assert coordinator.group == before
    coordinator.next_log = 100
    coordinator.carry_out(decisions.topics_changed(coordinator.group, coordinator.known, {}))
    assert "late" not in coordinator.group.partitions, (
        "the node knows now that the topic was deleted"
    )


def test_a_recreated_topic_is_revoked_and_assigned_again() -> None:
    """This holds even if the partition count is the same and no other member wants them."""
    coordinator = Coordinator(topics={"orders": 2, "other": 1})
    names = ("orders", "other")
    version, everything = coordinator.hear(beat_of("a", SeenState(0, NOTHING), topics=names))
    coordinator.logs["orders"] = 50
    coordinator.carry_out(decisions.topics_changed(coordinator.group, coordinator.known, {}))
    old, other = TopicPartition("orders", 0), TopicPartition("other", 0)
    version, kept = coordinator.hear(beat_of("a", SeenState(version, everything), topics=names))
    assert kept == {other}
    assert coordinator.hear(beat_of("a", SeenState(version, everything), topics=names)) == (
        version,
        kept,
    )
    assert coordinator.hear(beat_of("a", SeenState(version, kept), topics=names))[1] == everything
    assert coordinator.group.has_left(old, LogId(1))
    assert not coordinator.group.has_left(old, LogId(50))
    assert coordinator.group.is_added_later(old), "a recreated topic is read from its beginning"


def test_a_pattern_follows_new_topics_from_their_beginning() -> None:
    coordinator = Coordinator(topics={"orders.eu": 1})
    coordinator.hear(beat_of("a", SeenState(0, NOTHING), topics=("orders.*",)))
    coordinator.topics = {"orders.eu": 1, "orders.us": 1, "invoices": 1}
    coordinator.carry_out(decisions.topics_changed(coordinator.group, coordinator.known, {}))
    assert set(coordinator.group.partitions) == {"orders.eu", "orders.us"}
    assert coordinator.group.is_added_later(TopicPartition("orders.us", 0))
    assert not coordinator.group.is_added_later(TopicPartition("orders.eu", 0))


def test_a_rolling_restart_moves_few_partitions() -> None:
    coordinator = Coordinator(topics={"orders": 40})
    readers = {f"m{n:02}": Reader(f"m{n:02}", "s0") for n in range(20)}
    _talk_until_settled(coordinator, readers)
    moved = 0
    for name in sorted(readers):
        before = {n: r.owned for n, r in readers.items()}
        coordinator.drop(name)
        readers[name] = Reader(name, "s1")
        _talk_until_settled(coordinator, readers)
        moved += sum(len(readers[n].owned - before[n]) for n in readers if n != name)
        moved += len(readers[name].owned)
    # Each restart moves at least four partitions: two away from the member and two to it.
    assert moved <= 20 * 4 * 1.5


@pytest.mark.parametrize("seed", range(60))
def test_a_partition_never_has_two_readers(seed: int) -> None:
    """The same seed plays the same conversation."""
    rng = random.Random(seed)
    coordinator = Coordinator(topics={"orders": rng.randint(1, 9)})
    readers: dict[str, Reader] = {}
    late: list[GroupHeartbeat] = []
    for step in range(300):
        name = rng.choice("abcd")
        reader = readers.get(name)
        match rng.choice(["join", "beat", "beat", "beat", "lost", "late", "take", "die"]):
            case "join" if reader is None:
                readers[name] = Reader(name, f"{name}{step}")
            case "die" if reader is not None and rng.random() < 0.3:
                del readers[name]
                coordinator.drop(name)
            case "beat" | "lost" as kind if reader is not None:
                said = reader.says()
                late.append(said)
                answer = coordinator.hear(said)
                if kind == "beat":
                    reader.hears(*answer)
            case "late" if late:
                _hear_late(coordinator, rng.choice(late))
            case "take" if reader is not None:
                reader.takes()
        read = [place for reader in readers.values() for place in reader.owned]
        assert len(read) == len(set(read)), (
            f"two members read one partition; seed {seed}, step {step}"
        )
    _talk_until_settled(coordinator, readers)


def _hear_late(coordinator: Coordinator, said: GroupHeartbeat) -> None:
    """Plays a heartbeat that arrives late; its reply is lost."""
    known = coordinator.group.members.get(said.member)
    if said.version == 0 and (known is None or known.session != said.session):
        return  # it would join again after its death, until its session expires
    try:
        coordinator.hear(said)
    except MemberFenced:
        return


def _talk_until_settled(coordinator: Coordinator, readers: dict[str, Reader]) -> None:
    for _ in range(20):
        for _, reader in sorted(readers.items()):
            reader.hears(*coordinator.hear(reader.says()))
            reader.takes()
        if coordinator.group.is_settled:
            break
    assert coordinator.group.is_settled
    copy = GroupTable()
    for chunk in coordinator.table.slices():
        copy.add(chunk)
    assert list(copy.slices()) == list(coordinator.table.slices())
    read = {place for reader in readers.values() for place in reader.owned}
    assert not readers or len(read) == coordinator.topics["orders"]


def _all() -> list[TopicPartition]:
    return [TopicPartition("orders", number) for number in range(6)]
