"""Members of a group of KIP-848 join, leave and commit.

Each broker chooses its epochs and who gets which partition, so only the shares are compared.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.kafka.messages import groups as wire
from chaos.kafka import topics
from chaos.kafka.answers import code_name, plain
from chaos.kafka.sessions import offsets

if TYPE_CHECKING:
    from collections.abc import Sequence

    from chaos.kafka.pair import Broker, Pair

STEPS: Final = 20
PARTITIONS: Final = 5
_REBALANCE_MS: Final = 300_000


@dataclass
class Member:
    """Its epoch and its partitions, on each broker."""

    name: str
    epochs: Counter[Broker] = field(default_factory=Counter)
    owned: dict[Broker, Sequence[wire.HeartbeatPartitions]] = field(default_factory=dict)

    def partitions(self, broker: Broker) -> list[int]:
        return [number for topic in self.owned.get(broker, ()) for number in topic.partitions]


class Group:
    """A group on both brokers. It is stable or empty between steps."""

    def __init__(self, pair: Pair) -> None:
        self._pair = pair
        self._members: list[Member] = []
        self._joins = 0
        self._assignor = pair.random.choice((None, "uniform", "range"))

    def _beat(self, member: Member, broker: Broker, **changes: Any) -> str:
        """Send a heartbeat with all fields, and take what it gives."""
        fields: dict[str, Any] = {
            "group_id": self._pair.name,
            "member_id": member.name,
            "member_epoch": member.epochs[broker],
            "rebalance_timeout_ms": _REBALANCE_MS,
            "subscribed_topic_names": [self._pair.name],
            "server_assignor": self._assignor,
            "topic_partitions": member.owned.get(broker, ()),
        }
        response = broker.ask(wire.ConsumerGroupHeartbeatRequest(**fields | changes))
        if not response.error_code:
            member.epochs[broker] = response.member_epoch
            if response.assignment is not None:
                member.owned[broker] = response.assignment.topic_partitions
        return code_name(response.error_code)

    def _described(self, broker: Broker) -> Any:
        (group,) = broker.ask(wire.ConsumerGroupDescribeRequest([self._pair.name])).groups
        chosen = "group_epoch", "assignment_epoch", "member_epoch", "topic_id", "partitions"
        answer = plain(group, *chosen, "assignment", "target_assignment")
        answer["members"].sort(key=lambda member: member["member_id"])
        return answer

    def _settle(self) -> None:
        def shares(broker: Broker) -> Any:
            codes = {self._beat(member, broker) for member in self._members}
            owned = [member.partitions(broker) for member in self._members]
            return {
                "codes": codes,
                "shares": sorted(map(len, owned)),
                "owned": sorted(number for share in owned for number in share),
                "state": self._described(broker)["group_state"],
            }

        def is_at_rest(answer: Any) -> bool:
            everything = list(range(PARTITIONS))
            return bool(answer["state"] == "Stable" and answer["owned"] == everything)

        if self._members:
            self._pair.read("heartbeats until the group is stable", shares, is_at_rest)

    def join(self) -> None:
        self._joins += 1
        member = Member(f"member-{self._joins}")
        self._pair.change(f"{member.name} joins", partial(self._beat, member))
        self._members.append(member)
        self._settle()

    def leave(self) -> None:
        member = self._pair.random.choice([*self._members, Member("stranger")])
        self._pair.change(f"{member.name} leaves", partial(self._beat, member, member_epoch=-1))
        if member in self._members:
            self._members.remove(member)
            self._settle()

    def beat_wrongly(self) -> None:
        """Send a heartbeat that has to be refused."""
        wrong: list[dict[str, Any]] = [
            {"member_epoch": 1},
            {"member_epoch": -3},
            {"member_epoch": -2},
            {"group_id": ""},
            {"member_id": ""},
            {"server_assignor": "unknown"},
            {"rebalance_timeout_ms": -1},
            {"topic_partitions": None},
            {"subscribed_topic_names": None},
            {"subscribed_topic_regex": "("},
            {"instance_id": ""},
        ]
        wrong += [{"member_id": member.name, "member_epoch": 1_000} for member in self._members]
        changes = self._pair.random.choice(wrong)
        beat = partial(self._beat, Member("stranger"), **changes)
        self._pair.change(f"heartbeat with {changes}", beat)

    def commit(self) -> None:
        choices = [("a member", member, 0) for member in self._members] * 3
        choices += [("a member that is ahead", member, 1) for member in self._members]
        choices += [("a tool", Member(""), -1), ("a stranger", Member("stranger"), 1)]
        who, member, ahead = self._pair.random.choice(choices)
        offsets.commit(
            self._pair, who, lambda broker: (member.epochs[broker] + ahead, member.name), least=9
        )

    def describe(self) -> None:
        self._pair.read("describe the group", self._described)


def play(pair: Pair) -> None:
    topics.create(pair, pair.name, PARTITIONS, {})
    offsets.find_coordinator(pair)
    group = Group(pair)
    pair.take(
        STEPS,
        {
            group.join: 3,
            group.leave: 3,
            group.beat_wrongly: 3,
            group.commit: 4,
            group.describe: 2,
            partial(offsets.fetch, pair): 2,
            partial(offsets.delete, pair): 1,
            partial(offsets.delete_group, pair): 1,
            partial(offsets.list_group, pair): 1,
        },
    )
