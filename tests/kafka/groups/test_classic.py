"""Classic groups keep their generations apart and settle, whatever members and gateways do."""

from __future__ import annotations

import random
from collections import defaultdict
from dataclasses import dataclass

import pytest

from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.groups.classic import ClassicGroup, ClassicMember
from aegis_cluster.kafka.groups.protocol import Client, Sender
from aegis_cluster.kafka.messages import groups as m
from aegis_cluster.wire.messages.hosted import GroupHeader

SESSION_MS, REBALANCE_MS = 10_000, 30_000


def member(name: str, instance: str | None = None, protocols: str = "x") -> ClassicMember:
    data = {protocol: name.encode() for protocol in protocols}
    return ClassicMember(name, instance, Client("c", "h"), SESSION_MS, REBALANCE_MS, "kind", data)


def answers(group: ClassicGroup) -> dict:
    found, group.answers = dict(group.answers), []
    return found


def stable(*members: ClassicMember) -> ClassicGroup:
    group = ClassicGroup(GroupHeader(), (), 0)
    for process in members:
        group.join(process.name, process, 0, is_new=True, gather_ms=1)
    group.tick(1)
    given = [
        m.SyncGroupRequestAssignment(process.name, process.name.encode()) for process in members
    ]
    group.sync("", m.SyncGroupRequest("g", 1, members[0].name, assignments=given), 1)
    answers(group)
    return group


def beat(group: ClassicGroup, name: str, now_ms: int, instance: str | None = None) -> ErrorCode:
    try:
        return group.heartbeat(m.HeartbeatRequest("g", 1, name, instance), now_ms)
    except Refusal as refusal:
        return refusal.code


def test_an_empty_group_waits_for_more_members_and_takes_the_protocol_that_most_prefer():
    group = ClassicGroup(GroupHeader(), (), 0)
    for at, (name, protocols) in enumerate([("a", "zxy"), ("b", "yx"), ("c", "zyx")]):
        group.tick(400 * at)
        group.join(name, member(name, None, protocols), 400 * at, is_new=True, gather_ms=500)
    assert (group.answers, group.due_ms()) == ([], 1_300)
    group.tick(1_300)
    assert [(answer.generation_id, answer.protocol_name) for answer in answers(group).values()] == [
        (1, "y")
    ] * 3


def test_a_rebalance_goes_on_without_members_that_only_send_heartbeats():
    group = stable(member("a"), member("b", "static"))
    group.join("c", member("c"), 1, is_new=True)
    for now_ms in range(1, REBALANCE_MS + 1, 1_000):
        group.tick(now_ms)
        assert beat(group, "a", now_ms) == beat(group, "b", now_ms) == 27
    group.tick(REBALANCE_MS + 1)
    (joined,) = answers(group).values()
    assert (joined.leader, [member.member_id for member in joined.members]) == ("c", ["b", "c"])


def test_a_leader_that_never_assigns_is_removed():
    group = stable(member("a"), member("b"))
    for name in "ab":
        group.join(name, member(name), 1, is_new=False)
    group.sync("sync", m.SyncGroupRequest("g", 2, "b"), 1)
    group.heartbeat(m.HeartbeatRequest("g", 2, "a"), REBALANCE_MS)
    group.tick(REBALANCE_MS + 1)
    assert (answers(group)["sync"].code, list(group.members)) == (27, ["b"])


@pytest.mark.parametrize("can_skip", [False, True])
def test_a_static_leader_is_replaced_without_a_rebalance_and_its_old_process_is_fenced(can_skip):
    group = stable(member("old", "one"), member("b"))
    joined = group.join("", member("new", "one"), 2, is_new=True, can_skip=can_skip)
    assert (joined.generation_id, joined.skip_assignment) == (1, can_skip)
    assert (joined.leader, len(joined.members)) == (("new", 2) if can_skip else ("old", 0))
    assert group.sync("", m.SyncGroupRequest("g", 1, "new"), 2).assignment == b"old"
    assert beat(group, "old", 2, "one") == ErrorCode.FENCED_INSTANCE_ID
    assert beat(group, "b", 2) == ErrorCode.NONE
    assert group.leave("", "one", 2) == ErrorCode.NONE
    assert beat(group, "b", 2) == ErrorCode.REBALANCE_IN_PROGRESS


def test_another_gateway_goes_on_in_the_same_generation():
    before = stable(member("a"), member("b"))
    group = ClassicGroup(before.heading(), map(before.row_of, before.members.values()), 50_000)
    group.tick(50_000 + SESSION_MS - 1)
    assert beat(group, "a", 50_000) == ErrorCode.NONE
    assert group.sync("", m.SyncGroupRequest("g", 1, "b"), 50_000).assignment == b"b"


@dataclass(eq=False)
class Process:
    """A client. does: its next request; "wait" while one is under way."""

    instance: str | None
    name: str = ""
    generation: int = 0
    does: str = "join"
    leads: tuple[str, ...] = ()


class GroupModel:
    """A group and its clients. In each generation, the leader gives the work to one member."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.now_ms, self.names = rng, 0, 0
        self.group = ClassicGroup(GroupHeader(), (), 0)
        self.processes = [Process(instance) for instance in (None, None, None, "s", "t")]
        self.received: defaultdict[int, set[str]] = defaultdict(set)
        self.dead: list[Process] = []

    def act(self, process: Process) -> None:
        does, process.does = process.does, "wait"
        try:
            answer = self._ask(process, does)
        except Refusal as refusal:
            answer = refusal
        if answer is not None:
            self.group.answers.append((process, answer))
        self.deliver()

    def _ask(self, process: Process, does: str):
        group, about = self.group, ("g", process.generation, process.name, process.instance)
        if does == "join":
            self.names += 1
            joining = member(process.name or f"m{self.names}", process.instance)
            return group.join(process, joining, self.now_ms, is_new=not process.name, gather_ms=300)
        if does == "sync":
            work = [m.SyncGroupRequestAssignment(name, b"work") for name in process.leads[-1:]]
            return group.sync(process, m.SyncGroupRequest(*about, assignments=work), self.now_ms)
        code = group.heartbeat(m.HeartbeatRequest(*about), self.now_ms)
        return Refusal(code) if code else code

    def deliver(self) -> None:
        for process, answer in answers(self.group).items():
            assert process.does == "wait"
            process.does = "beat"
            if isinstance(answer, Refusal):
                process.does = "join"
                process.name = process.name if answer.code in (22, 27) else ""
            elif isinstance(answer, m.JoinGroupResponse):
                assert answer.generation_id >= max(self.received, default=0)
                process.name, process.generation, process.does = (
                    answer.member_id,
                    answer.generation_id,
                    "sync",
                )
                process.leads = tuple(row.member_id for row in answer.members)
            elif isinstance(answer, m.SyncGroupResponse) and answer.assignment:
                self.received[process.generation].add(process.instance or process.name)
                assert (len(self.received[process.generation]), process.generation) == (
                    1,
                    self.group.epoch,
                )

    def pass_time(self, ms: int) -> None:
        self.now_ms += ms
        self.group.tick(self.now_ms)
        self.deliver()
        assert (self.group.due_ms() or self.now_ms + 1) > self.now_ms

    def restart(self, at: int) -> None:
        old, self.processes[at] = self.processes[at], Process(self.processes[at].instance)
        self.dead.append(old)
        if self.rng.random() < 0.5:
            self.group.leave(old.name, None, self.now_ms)

    def fail_over(self) -> None:
        group = self.group
        self.group = ClassicGroup(
            group.heading(), map(group.row_of, group.members.values()), self.now_ms
        )
        for process in self.processes:
            process.does = "join" if process.does == "wait" else process.does

    def may_commit(self, process: Process) -> bool:
        try:
            self.group.check_commit(
                Sender(process.name, None, process.generation), (), 0, in_transaction=True
            )
        except Refusal:
            return False
        return True


@pytest.mark.parametrize("seed", range(40))
def test_work_has_one_owner_in_each_generation_and_the_group_settles(seed):
    world = GroupModel(rng := random.Random(seed))
    for _ in range(600):
        luck, at = rng.random(), rng.randrange(5)
        if luck < 0.02:
            world.restart(at)
        elif luck < 0.04:
            world.fail_over()
        elif luck < 0.2:
            world.pass_time(rng.choice([100, 500, 4_000]))
        elif world.processes[at].does != "wait":
            world.act(world.processes[at])
        for process in world.processes + world.dead:
            assert not world.may_commit(process) or process.generation == world.group.epoch
    for _ in range(50):  # a dead member's session may begin when that of another one ends
        world.pass_time(500)
        for process in world.processes:
            if process.does != "wait":
                world.act(process)
    assert world.group.summary().phase == "Stable"
    assert set(world.group.members) == {process.name for process in world.processes}
    assert all(map(world.may_commit, world.processes))
    assert not any(map(world.may_commit, world.dead))
    assert len(world.received[world.group.epoch]) == 1
