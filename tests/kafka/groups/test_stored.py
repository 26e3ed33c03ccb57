"""What a gateway stores in a group's log keeps its bytes, so that the next release reads it."""

from __future__ import annotations

from pathlib import Path

from aegis_cluster.broker.groups.commands import (
    CODEC,
    ChangeMembers,
    CommitOffsets,
    OffsetMetadata,
    OffsetToCommit,
)
from aegis_cluster.kafka.groups.consumer import ConsumerGroup, ConsumerMember
from aegis_cluster.wire.messages.hosted import GroupHeader, MembersChange
from tests.kafka.groups.test_classic import member, stable
from tests.kafka.groups.test_consumer import Process, settle

GOLDEN = Path(__file__).parents[2] / "data" / "golden"


def golden(name: str) -> list[bytes]:
    return list(map(bytes.fromhex, (GOLDEN / name).read_text().split()))


def commands() -> list:
    consumers = ConsumerGroup(GroupHeader(), (), 0)
    settle(consumers, [Process("m", "static", "range")])
    changes = [
        MembersChange(group.heading(), tuple(map(group.row_of, group.members.values())), ("left",))
        for group in (stable(member("m", "static")), consumers)
    ]
    commit = CommitOffsets(
        "g", "host", 1, (OffsetToCommit("t", 0, 7, 5),), (OffsetMetadata(3, "note"),)
    )
    return [*(ChangeMembers("g", "host", change) for change in changes), commit]


def test_members_of_both_protocols_and_commits_keep_their_bytes():
    stored = golden("kafka-groups-v3.hex")
    assert list(map(CODEC.encode, commands())) == stored
    assert list(map(CODEC.decode, stored)) == commands()


def test_those_of_release_2_are_read():
    classic, consumers, commit = map(CODEC.decode, golden("kafka-groups-v1.hex"))
    assert [classic, commit] == commands()[::2]
    (old,), (new,) = consumers.change.put, commands()[1].change.put
    assert ConsumerMember.read(old) == ConsumerMember.read(new)
