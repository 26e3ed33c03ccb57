"""Hosted members are fenced with their gateway, and outlive a coordinator but not their host."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.groups.commands import (
    CODEC,
    AddPendingOffsets,
    ChangeMembers,
    CommitOffsets,
    OffsetMetadata,
    OffsetToCommit,
)
from aegis_cluster.broker.groups.table import GroupTable
from aegis_cluster.errors import GroupNotEmpty, MemberFenced, MemberInUse
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.groups import DeleteGroup, GroupHeartbeat
from aegis_cluster.wire.messages.hosted import (
    AskMembers,
    CommitHosted,
    GroupHeader,
    HostedMember,
    MembersChange,
    OffsetWithMetadata,
    StoreMembers,
)
from tests.broker.groups.test_failover import TICK_MS, TIMEOUT_MS, Group, ready
from tests.broker.groups.test_positions import restarted
from tests.broker.harness import Cluster


@pytest.fixture
def group() -> Group:
    return Group(ready(Cluster(3)))


def ask(group: Group, request):
    reply = group.client().ask(request.api, list(request))
    if reply.code:
        raise error_from_reply(reply.code, reply.fields)
    return read(request.reply(), reply.fields)


def at_epoch(epoch: int) -> MembersChange:
    member = HostedMember(
        "m", epoch, TIMEOUT_MS, "here", False, ("t",), {"t": (0, 1)}, state=b"\xff"
    )
    return MembersChange(GroupHeader(epoch, True, b"\0"), (member,))


def commit(group: Group, host: str, epoch: int, offset: int, member: str = "m") -> None:
    log = group.coordinator.alive.table.topics["t"].partitions[0].log_id
    ask(
        group,
        CommitHosted("g", host, member, epoch, offset, (OffsetWithMetadata("t", 0, log, offset),)),
    )


def test_only_the_last_host_commits_and_only_for_the_last_epoch(group):
    for _repeat in range(2):
        ask(group, StoreMembers("g", "a", "", 0, at_epoch(1)))
    commit(group, "a", 1, 5)
    group.cluster.kill(group.coordinator)
    stored = ask(group, AskMembers("g"))
    assert (stored.host, stored.revision, stored.members) == ("a", 1, at_epoch(1).put)
    ask(group, StoreMembers("g", "b", "a", 1, MembersChange(stored.heading)))
    for late in (None, at_epoch(2)):
        with pytest.raises(MemberFenced):
            ask(group, StoreMembers("g", "a", "a", 1, late))
    with pytest.raises(MemberFenced, match="without this gateway"):
        commit(group, "a", 1, 6)
    ask(group, StoreMembers("g", "b", "b", 2, at_epoch(2)))
    with pytest.raises(MemberFenced, match="as of epoch 1"):
        commit(group, "b", 1, 6)
    with pytest.raises(MemberFenced, match="no member"):
        commit(group, "b", 2, 6, "other")
    assert group.position("t") == 5
    commit(group, "b", 2, 8)
    commit(group, "b", 2, 7)  # has a lower number, so it is late
    assert group.position("t") == 8


def test_hosted_members_keep_ours_out_until_their_host_has_been_silent_for_a_session(group):
    ticks = TIMEOUT_MS // TICK_MS
    ask(group, StoreMembers("g", "a", "", 0, at_epoch(1)))
    group.cluster.tick(ticks // 2)
    ask(group, StoreMembers("g", "a", "a", 1, None))
    group.cluster.tick(ticks - 20)
    group.cluster.kill(group.coordinator)
    group.cluster.elect(group.log_id)
    group.cluster.tick(ticks - 20)
    with pytest.raises(MemberInUse):
        ask(group, GroupHeartbeat("g", "ours", "s", False, ("t",), TIMEOUT_MS, "here", 0, {}))
    with pytest.raises(GroupNotEmpty):
        ask(group, DeleteGroup("g"))
    group.cluster.tick(30)
    with pytest.raises(MemberFenced):
        commit(group, "a", 1, 6)
    group.beat()
    with pytest.raises(GroupNotEmpty):
        ask(group, StoreMembers("g", "b", "", 2, at_epoch(2)))


def test_members_and_notes_survive_the_log_and_snapshots():
    def rows(partition: int):
        return (OffsetToCommit("t", partition, 7, 5),), (OffsetMetadata(3, "nöte"),)

    table = GroupTable()
    for command in (
        ChangeMembers("g", "a", at_epoch(1)),
        CommitOffsets("g", "a", 1, *rows(0)),
        AddPendingOffsets("g", "a", 2, 9, 0, *rows(1)),
    ):
        table.apply(CODEC.decode(CODEC.encode(command)), 0)
    copy = restarted(table)
    copy.end_transaction(9, 0, 0, committed=True)
    assert copy.get("g").hosted == ("a", 1, at_epoch(1).heading, {"m": at_epoch(1).put[0]})
    assert [position.note for position in restarted(copy).positions("g").values()] == [
        (3, "nöte")
    ] * 2
