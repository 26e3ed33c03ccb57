"""Members of a classic group join, leave and commit, also with ids and generations that are old."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.kafka import codec
from aegis_cluster.kafka.messages import groups as wire
from chaos.kafka import topics
from chaos.kafka.answers import plain
from chaos.kafka.sessions import offsets

if TYPE_CHECKING:
    from chaos.kafka.pair import Broker, Pair

STEPS: Final = 30
_SESSION_MS: Final = 300_000
"""No member expires, however slow the machine is."""


@dataclass
class Member:
    """ids: the one that each broker has given it."""

    name: str
    instance: str | None = None
    ids: dict[Broker, str] = field(default_factory=dict)
    has_generation: bool = False

    def at(self, broker: Broker) -> str:
        return self.ids.get(broker, "")


class Group:
    """A group on both brokers. It is stable or empty between steps."""

    def __init__(self, pair: Pair) -> None:
        self._pair = pair
        self._members: list[Member] = []
        self._gone: list[Member] = []
        self._generation = 0
        self._joins = 0
        self._version = pair.version(wire.JoinGroupRequest, 5)
        subscription = codec.encode(wire.ConsumerProtocolSubscription([pair.name]), 0)
        self._metadata = bytes(2) + b"".join(subscription.chunks())

    def _join_request(self, member: Member, broker: Broker) -> wire.JoinGroupRequest:
        protocols = [wire.JoinGroupRequestProtocol("range", self._metadata)]
        identity = member.at(broker), member.instance
        return wire.JoinGroupRequest(
            self._pair.name, _SESSION_MS, _SESSION_MS, *identity, "consumer", protocols
        )

    def _anybody(self) -> tuple[str, Member, int]:
        """Draw a member and a generation, which may be wrong."""
        draw = self._pair.random
        members = [member for member in self._members if member.has_generation]
        choices = [("a member", member, self._generation) for member in members] * 3
        choices += [("a member that is behind", member, self._generation - 1) for member in members]
        choices += [("a member that is ahead", member, self._generation + 1) for member in members]
        choices += [("a former member", member, self._generation) for member in self._gone[-2:]]
        return draw.choice([*choices, ("a tool", Member("tool"), -1)])

    def join(self) -> None:
        self._joins += 1
        name, pair = f"member-{self._joins}", self._pair
        member = Member(name, name if pair.random.random() < 0.3 else None)

        def ask_for_id(broker: Broker) -> Any:
            response = broker.ask(self._join_request(member, broker), self._version)
            member.ids[broker] = response.member_id
            return plain(response, "member_id")

        if member.instance is None:
            pair.change(f"{name} asks for an id", ask_for_id)
        for broker in pair.brokers:
            broker.wire(name).send(self._join_request(member, broker), self._version)
        others = list(self._members)
        self._members.append(member)
        self._rebalance(others)

    def _rebalance(self, late: list[Member]) -> None:
        """late: the members that have not yet sent their join."""
        pair = self._pair
        if late:
            self.describe(lambda group: group["group_state"] == "PreparingRebalance")
            pair.random.choice((self.heartbeat, self.commit, self.fetch))()
        for member in late:
            for broker in pair.brokers:
                broker.wire(member.name).send(self._join_request(member, broker), self._version)
        leaders: dict[Broker, Member] = {}
        joined = pair.change("all members join", partial(self._joined, leaders))
        self._generation = joined[0]["generation_id"]
        self._members[-1].has_generation = True
        pair.random.choice((self.heartbeat, self.commit))()
        version = pair.version(wire.SyncGroupRequest, 3)
        pair.change("all members sync", lambda broker: self._sync(broker, leaders[broker], version))

    def _joined(self, leaders: dict[Broker, Member], broker: Broker) -> Any:
        """Each broker may choose any leader."""
        answers = []
        for member in self._members:
            response = broker.wire(member.name).receive(wire.JoinGroupRequest(), self._version)
            member.ids[broker] = response.member_id
            if response.leader == response.member_id:
                leaders[broker] = member
            members = sorted((m.group_instance_id or "", m.metadata) for m in response.members)
            answers.append(plain(response, "leader", "member_id") | {"members": members})
        return sorted(answers, key=lambda answer: len(answer["members"]))

    def _sync(self, broker: Broker, leader: Member, version: int) -> Any:
        shares = [
            wire.SyncGroupRequestAssignment(member.at(broker), member.name.encode())
            for member in self._members
        ]
        answers = {}
        for member in sorted(self._members, key=lambda member: member is not leader):
            request = wire.SyncGroupRequest(
                self._pair.name, self._generation, member.at(broker), member.instance,
                "consumer", "range", shares if member is leader else (),
            )  # fmt: skip
            answers[member.name] = plain(broker.ask(request, version))
        return answers

    def join_wrongly(self) -> None:
        """Send a join that has to be refused."""
        wrong: dict[str, Any] = {"member_id": "stranger", "session_timeout_ms": 1, "group_id": ""}
        if self._members:
            other = [wire.JoinGroupRequestProtocol("other", self._metadata)]
            wrong |= {"protocol_type": "connect", "protocols": other}
        name = self._pair.random.choice(list(wrong))

        def refused(broker: Broker) -> Any:
            request = self._join_request(Member("stranger"), broker)
            setattr(request, name, wrong[name])
            return plain(broker.ask(request, self._version))["error_code"]

        self._pair.change(f"join with a wrong {name}", refused)

    def leave(self) -> None:
        who, member, _ = self._anybody()
        version = self._pair.version(wire.LeaveGroupRequest, 3)

        def left(broker: Broker) -> Any:
            identity = wire.MemberIdentity(member.at(broker), member.instance)
            request = wire.LeaveGroupRequest(self._pair.name, members=[identity])
            return plain(broker.ask(request, version), "member_id")

        self._pair.change(f"leave as {who}", left)
        if member in self._members:
            self._members.remove(member)
            self._gone.append(member)
            if self._members:
                self._rebalance(list(self._members))

    def heartbeat(self) -> None:
        who, member, generation = self._anybody()
        version = self._pair.version(wire.HeartbeatRequest)

        def beaten(broker: Broker) -> Any:
            identity = member.at(broker), member.instance
            request = wire.HeartbeatRequest(self._pair.name, generation, *identity)
            return plain(broker.ask(request, version))

        self._pair.change(f"heartbeat as {who}, version {version}", beaten)

    def commit(self) -> None:
        who, member, generation = self._anybody()
        offsets.commit(self._pair, who, lambda broker: (generation, member.at(broker)))

    def fetch(self) -> None:
        offsets.fetch(self._pair)

    def describe(self, until: Any = lambda _: True) -> None:
        request = wire.DescribeGroupsRequest([self._pair.name])
        version = self._pair.version(wire.DescribeGroupsRequest, most=5)

        def described(broker: Broker) -> Any:
            group = plain(broker.ask(request, version).groups[0], "member_id")
            group["members"].sort(key=str)
            return group

        self._pair.read(f"describe the group, version {version}", described, until)


def play(pair: Pair) -> None:
    topics.create(pair, pair.name, 2, {})
    offsets.find_coordinator(pair)
    group = Group(pair)
    pair.take(
        STEPS,
        {
            group.join: 3,
            group.join_wrongly: 1,
            group.leave: 4,
            group.heartbeat: 2,
            group.commit: 5,
            group.fetch: 3,
            group.describe: 2,
            partial(offsets.delete, pair): 1,
            partial(offsets.delete_group, pair): 1,
            partial(offsets.list_group, pair): 1,
        },
    )
