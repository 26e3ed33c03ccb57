"""No partition is read by two members of KIP-848, whatever they, the network and gateways do."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass

import pytest

from aegis_cluster.ids import TopicPartition
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.groups import consumer
from aegis_cluster.kafka.groups.consumer import (
    SESSION_TIMEOUT_MS,
    ConsumerGroup,
    check_heartbeat,
    topic_key,
)
from aegis_cluster.kafka.groups.protocol import Client, Sender
from aegis_cluster.kafka.messages import groups as m
from aegis_cluster.wire.messages.hosted import GroupHeader

REBALANCE_MS = 60_000
A, B = b"a" * 16, b"b" * 16
TOPICS = {"a": (A, 6), "b": (B, 6)}


@dataclass(eq=False)
class Process:
    """A client, which sends only what has changed, and everything after a failure."""

    name: str
    instance: str | None = None
    assignor: str | None = None
    epoch: int = 0
    owned: frozenset = frozenset()
    received: frozenset = frozenset()
    reported: frozenset | None = None

    def request(self) -> m.ConsumerGroupHeartbeatRequest:
        request = m.ConsumerGroupHeartbeatRequest("g", self.name, self.epoch, self.instance)
        if self.reported is None:
            request.rebalance_timeout_ms, request.server_assignor = REBALANCE_MS, self.assignor
            request.subscribed_topic_names, request.subscribed_topic_regex = ["a"], "b|c"
        if self.reported != self.owned:
            request.topic_partitions = [m.HeartbeatPartitions(t, [at]) for t, at in self.owned]
        self.reported = self.owned
        return request

    def beat(self, group, topics=TOPICS, now_ms: int = 0, *, is_lost: bool = False) -> int:
        request = self.request()
        check_heartbeat(request)
        try:
            answer = group.heartbeat(request, Client("c", "h"), topics, now_ms)
        except Refusal as refusal:
            self.epoch, self.reported = 0, None
            self.owned = self.received = frozenset()
            return refusal.code
        if is_lost:
            self.reported = None
            return 0
        self.epoch = answer.member_epoch
        if answer.assignment is not None:
            rows = answer.assignment.topic_partitions
            self.received = frozenset((row.topic_id, at) for row in rows for at in row.partitions)
        return 0


def settle(group, processes, topics=TOPICS, now_ms: int = 0) -> None:
    for process in processes * 4:
        process.owned |= process.received
        process.beat(group, topics, now_ms)
        process.owned = process.received


def test_the_range_assignor_gives_a_member_the_same_partitions_of_each_topic():
    group, processes = (
        ConsumerGroup(GroupHeader(), (), 0),
        [Process(n, None, "range") for n in "xyz"],
    )
    settle(group, processes)
    assert processes[1].owned == {(A, 2), (A, 3), (B, 2), (B, 3)}


def test_the_work_for_a_start_grows_with_members_plus_partitions(monkeypatch):
    def partitions_handled(count):
        handled.clear()
        group, topics = ConsumerGroup(GroupHeader(), (), 0), {"a": (A, 2_000)}
        processes = [Process(f"member-{number}") for number in range(count)]
        for now_ms in range(0, 2_000, 200):
            for process in processes:
                process.owned = process.received
                assert process.beat(group, topics, now_ms) == 0
        assert {len(process.owned) for process in processes} == {2_000 // count}
        assert group.summary().phase == "Stable"
        return sum(handled)

    def counted(numbers):
        handled.append(1 + sum(map(len, numbers.values())))
        return partitions_from(numbers)

    handled, partitions_from = [], consumer.partitions_from
    monkeypatch.setattr(consumer, "partitions_from", counted)
    assert partitions_handled(200) < 1.5 * partitions_handled(50)


def test_a_member_that_keeps_a_revoked_partition_is_removed_after_its_rebalance_timeout():
    group, slow, other = ConsumerGroup(GroupHeader(), (), 0), Process("slow"), Process("other")
    settle(group, [slow])
    for now_ms in (0, 1, 30_000, REBALANCE_MS):
        group.tick(now_ms)
        assert slow.beat(group, now_ms=now_ms) == other.beat(group, now_ms=now_ms) == 0
        assert not other.received
    group.tick(REBALANCE_MS + 1)
    assert (other.beat(group), len(other.received)) == (0, 12)
    assert slow.beat(group) == ErrorCode.UNKNOWN_MEMBER_ID


def test_the_partitions_of_a_static_member_wait_for_its_next_process_for_one_session():
    group = ConsumerGroup(GroupHeader(), (), 0)
    old, new, other = Process("old", "s"), Process("new", "s"), Process("other")
    settle(group, [old, other])
    assert new.beat(group) == ErrorCode.UNRELEASED_INSTANCE_ID
    epoch, old.epoch = old.epoch, -2
    old.beat(group)
    settle(group, [other, new])
    assert (new.owned, new.epoch) == (old.owned, epoch)
    old.epoch = epoch
    assert old.beat(group) == ErrorCode.FENCED_INSTANCE_ID
    new.epoch = -2
    new.beat(group)
    other.beat(group, now_ms=1)
    group.tick(SESSION_TIMEOUT_MS)
    settle(group, [other])
    assert len(other.owned) == 12


@pytest.mark.parametrize("seed", range(40))
def test_no_partition_has_two_readers_and_all_get_one(seed):
    rng, group, topics, now_ms = random.Random(seed), ConsumerGroup(GroupHeader(), (), 0), TOPICS, 0
    assignor = rng.choice([None, "range"])
    processes = [Process(f"m{at}", f"s{at}" if at < 2 else None, assignor) for at in range(5)]
    for step in range(400):
        luck, at = rng.random(), rng.randrange(5)
        process = processes[at]
        if luck < 0.04:
            if luck < 0.03:  # the others crash
                process.epoch = -2 if process.instance else -1
                process.beat(group, topics, now_ms)
            processes[at] = Process(f"n{step}", process.instance, assignor)
        elif luck < 0.06:
            group = ConsumerGroup(
                group.heading(), map(group.row_of, group.members.values()), now_ms
            )
            for process in processes:
                process.reported = None
        elif luck < 0.08:  # a topic is deleted, grows, or is created again
            topics = TOPICS | ({"c": (bytes([rng.randrange(2)] * 16), step % 5 + 1)} if at else {})
        elif luck < 0.15:
            group.tick(now_ms := now_ms + rng.choice([100, 15_000]))
        elif luck < 0.5:
            process.owned = process.received
        elif process.owned >= process.received or luck < 0.6:
            process.owned |= (
                process.received
            )  # it takes partitions at once, and gives them up at its own pace
            code = process.beat(group, topics, now_ms, is_lost=rng.random() < 0.2)
            assert code != ErrorCode.FENCED_MEMBER_EPOCH
        members = [process for process in processes if process.name in group.members]
        readers = Counter(place for member in members for place in member.owned | member.received)
        assert max(readers.values(), default=1) == 1
    for _ in range(4):
        group.tick(now_ms := now_ms + 20_000)
        settle(group, processes, topics, now_ms)
    assert group.summary().phase == "Stable"
    everything = [(topic, at) for topic, count in topics.values() for at in range(count)]
    assert sorted(place for process in processes for place in process.owned) == sorted(everything)


def test_an_earlier_epoch_counts_only_since_a_partition_was_last_given():
    def accepted(group, epoch):
        found = set()
        for topic, (topic_id, count) in TOPICS.items():
            for number in range(count):
                place = TopicPartition(topic_key(topic, topic_id), number)
                with suppress(Refusal):
                    group.check_commit(
                        Sender("first", None, epoch), [place], 0, in_transaction=True
                    )
                    found.add((topic_id, number))
        return found

    group, first, second = ConsumerGroup(GroupHeader(), (), 0), Process("first"), Process("second")
    settle(group, [first])
    alone, everything = first.epoch, first.owned
    settle(group, [first, second])
    shared, kept = first.epoch, first.owned
    group.heartbeat(m.ConsumerGroupHeartbeatRequest("g", "second", -1), Client("", ""), TOPICS, 0)
    settle(group, [first])
    group = ConsumerGroup(group.heading(), map(group.row_of, group.members.values()), 0)
    assert accepted(group, alone) == accepted(group, shared) == kept < everything
    assert accepted(group, first.epoch) == everything
    settle(group, [Process("first")])  # it was fenced, and has given up everything
    assert accepted(group, shared) == set()
