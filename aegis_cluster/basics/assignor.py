"""Computes which member should read which partition, as a pure function.

The idea: all members keep what they have as far as balance allows. Usually all members of a group
follow the same topics. Then their numbers of partitions differ by at most one, in total and in each
topic, because any topic may be the busy one. If subscriptions differ, the totals come first:
partitions move one by one while that brings two members closer together, and are then exchanged
while that spreads a topic.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from aegis_cluster.ids import TopicPartition

if TYPE_CHECKING:
    Partitions = frozenset[TopicPartition]


def assign(
    subscriptions: Mapping[str, frozenset[str]],
    partitions: Mapping[str, int],
    previous: Mapping[str, Partitions],
) -> dict[str, Partitions]:
    """Return the partitions of every member.

    subscriptions: the topics of each member.
    partitions: the number of partitions of each topic.
    previous: the assignment to change as little as possible.

    Partitions that nobody subscribes to are left out.
    """
    if not subscriptions:
        return {}
    followed = sorted(frozenset().union(*set(subscriptions.values())))
    sizes = {topic: partitions[topic] for topic in followed if partitions.get(topic)}
    held = _kept(subscriptions, sizes, previous)
    shares = _Shares(subscriptions, held)
    if len(shares.teams) == 1:
        shares.divide_evenly(sizes)
    else:
        shares.divide_one_by_one(sizes)
    assigned: dict[str, list[TopicPartition]] = {name: [] for name in sorted(subscriptions)}
    for topic, size in sizes.items():
        for name, mine in _hand_out(topic, size, shares.of_topic[topic], held[topic]).items():
            assigned[name] += mine
    return {name: frozenset(mine) for name, mine in assigned.items()}


def _kept(
    subscriptions: Mapping[str, frozenset[str]],
    sizes: Mapping[str, int],
    previous: Mapping[str, Partitions],
) -> dict[str, dict[str, list[TopicPartition]]]:
    """Return the partitions that members have and may keep, by topic and member."""
    taken: set[TopicPartition] = set()
    held: dict[str, dict[str, list[TopicPartition]]] = {topic: {} for topic in sizes}
    for name, topics in sorted(subscriptions.items()):
        for partition in sorted(previous.get(name, frozenset()) - taken):
            topic, number = partition
            if topic in topics and number < sizes.get(topic, 0):
                held[topic].setdefault(name, []).append(partition)
                taken.add(partition)
    return held


def _hand_out(
    topic: str, size: int, shares: Mapping[str, int], held: Mapping[str, list[TopicPartition]]
) -> dict[str, list[TopicPartition]]:
    """Give each member its share of a topic, beginning with the partitions that it has."""
    assigned = {name: held.get(name, [])[:share] for name, share in sorted(shares.items())}
    kept = {partition.partition for mine in assigned.values() for partition in mine}
    free = (TopicPartition(topic, number) for number in range(size) if number not in kept)
    for name, mine in assigned.items():
        while len(mine) < shares[name]:
            mine.append(next(free))
    return assigned


class _Shares:
    """How many partitions of each topic each member gets. It begins with what they hold.

    teams: the members by their subscription.
    """

    def __init__(
        self,
        subscriptions: Mapping[str, frozenset[str]],
        held: Mapping[str, Mapping[str, list[TopicPartition]]],
    ) -> None:
        self.teams: defaultdict[frozenset[str], list[str]] = defaultdict(list)
        for name, topics in sorted(subscriptions.items()):
            self.teams[topics].append(name)
        self.of_topic: dict[str, Counter[str]] = {topic: Counter() for topic in held}
        self._of_member: dict[str, Counter[str]] = {name: Counter() for name in subscriptions}
        self._totals = dict.fromkeys(sorted(subscriptions), 0)
        self._subscriptions = subscriptions
        self._held = held

    def _add(self, name: str, topic: str, count: int) -> None:
        self.of_topic[topic][name] += count
        self._of_member[name][topic] += count
        self._totals[name] += count

    def _move(self, topic: str, giver: str, taker: str) -> None:
        self._add(giver, topic, -1)
        self._add(taker, topic, 1)

    def _load(self, name: str) -> tuple[int, str]:
        return self._totals[name], name

    def _surplus(self, name: str, topic: str) -> int:
        """The partitions of a topic that a member holds beyond its share."""
        return len(self._held[topic].get(name, ())) - self.of_topic[topic][name]

    def _cost(self, topic: str, giver: str, taker: str) -> int:
        """The number of partitions that change their member in addition, after `_move`."""
        return (self._surplus(giver, topic) >= 0) - (self._surplus(taker, topic) > 0)

    # ---- one subscription

    def divide_evenly(self, sizes: Mapping[str, int]) -> None:
        """Give all the same share of each topic, and its remainder to different members."""
        names = list(self._totals)
        remainders = {}
        for topic, size in sizes.items():
            share, remainders[topic] = divmod(size, len(names))
            for name in names if share else ():
                self._add(name, topic, share)
        most = -(-sum(sizes.values()) // len(names))
        for topic in sorted(sizes, key=lambda topic: len(self._keepers(topic)) - remainders[topic]):
            keepers = [name for name in self._keepers(topic) if self._totals[name] < most]
            for name in sorted(keepers, key=self._load)[: remainders[topic]]:
                self._add(name, topic, 1)
                remainders[topic] -= 1
        loads = sorted(map(self._load, names))
        for topic, remainder in remainders.items():
            popped = []
            while remainder:
                popped.append(name := heapq.heappop(loads)[1])
                if self.of_topic[topic][name] == sizes[topic] // len(names):
                    self._add(name, topic, 1)
                    remainder -= 1
            for name in popped:
                heapq.heappush(loads, self._load(name))
        self._level(names)

    def _keepers(self, topic: str) -> list[str]:
        return [name for name in self._held[topic] if self._surplus(name, topic) > 0]

    def _level(self, names: list[str]) -> None:
        """Move partitions among members of one subscription until their totals are even. A member
        with a larger total has more of some topic, so no topic becomes less even."""
        while True:
            taker = min(names, key=self._totals.__getitem__)
            most = max(map(self._totals.__getitem__, names))
            if most - self._totals[taker] < 2:
                return
            _, topic, giver = min(
                (self._cost(topic, giver, taker), topic, giver)
                for giver in names
                if self._totals[giver] == most
                for topic in self._more_of(giver, taker)
            )
            self._move(topic, giver, taker)

    def _more_of(self, giver: str, taker: str) -> Iterable[str]:
        """The topics of the taker in which the giver has the larger share."""
        topics = self._subscriptions[taker]
        has = self._of_member[taker]
        shares = self._of_member[giver].items()
        return (topic for topic, share in shares if share > has[topic] and topic in topics)

    # ---- different subscriptions

    def divide_one_by_one(self, sizes: Mapping[str, int]) -> None:
        """Keep what members hold, add the free partitions, and improve that step by step.

        Each step reduces the sum of the squared totals, or keeps it and reduces that of the squared
        shares. So this ends.
        """
        for topic, holders in self._held.items():
            for name, mine in holders.items():
                self._add(name, topic, len(mine))
        teams = {
            topic: [team for topics, team in self.teams.items() if topic in topics]
            for topic in sizes
        }
        for topic in sorted(sizes, key=lambda topic: sum(map(len, teams[topic]))):
            if free := sizes[topic] - self.of_topic[topic].total():
                self._fill(topic, free, [name for team in teams[topic] for name in team])
        has_changed = True
        while has_changed:
            has_changed = False
            for topic in sizes:
                while self._even_out(topic, teams[topic]) or self._spread(topic, teams[topic]):
                    has_changed = True

    def _fill(self, topic: str, count: int, names: list[str]) -> None:
        loads = sorted(map(self._load, names))
        for _ in range(count):
            name = loads[0][1]
            self._add(name, topic, 1)
            heapq.heapreplace(loads, self._load(name))

    def _even_out(self, topic: str, teams: list[list[str]]) -> bool:
        """Move a partition to a member whose total is lower by two, if there is one."""
        total = self._totals.__getitem__
        giver = max((name for name, share in self.of_topic[topic].items() if share), key=total)
        taker = min((min(team, key=total) for team in teams), key=total)
        if total(giver) - total(taker) < 2:
            return False
        self._move(topic, giver, taker)
        return True

    def _spread(self, topic: str, teams: list[list[str]]) -> bool:
        """Move a partition to a member whose share is lower by two, if the totals stay as even."""
        share = self.of_topic[topic].__getitem__
        if max(self.of_topic[topic].values()) < 2:
            return False
        takers = sorted((min(team, key=share) for team in teams), key=share)
        for giver in sorted((max(team, key=share) for team in teams), key=share, reverse=True):
            for taker in takers:
                if share(giver) - share(taker) < 2:
                    break
                if self._totals[giver] <= self._totals[taker]:
                    if (other := self._most_uneven(taker, giver)) is None:
                        continue
                    self._move(other, taker, giver)
                self._move(topic, giver, taker)
                return True
        return False

    def _most_uneven(self, giver: str, taker: str) -> str | None:
        gives, has = self._of_member[giver], self._of_member[taker]
        topics = sorted(self._more_of(giver, taker))
        return max(topics, key=lambda topic: gives[topic] - has[topic], default=None)
