"""Withholds the added partitions of a topic from a group until it has finished the older records.

A fetch does not name its group, so the old partitions cannot be stopped at their boundary. But if
the number of partitions is multiplied, keys move only to added ones, and this keeps their order.

A group that stops committing gets the partitions anyway: Kafka's clients cannot opt out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.coordinators import ask_coordinator, positions_of
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import TopicPartition
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.groups import consumer_format
from aegis_cluster.kafka.groups.host import COORDINATOR_TIMEOUT_S, GroupHost, GroupHosts
from aegis_cluster.kafka.groups.topics import Topics
from aegis_cluster.limits import KAFKA_GROUPS_MAX, SESSION_TIMEOUT_MS_MAX
from aegis_cluster.wire.messages.hosted import CommitHosted, OffsetWithMetadata

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.kafka.groups.classic import ClassicGroup
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.growth import Boundary

    Sizes = Mapping[str, tuple[bytes, int]]

POLL_S: Final = 0.5
UNUSED_S: Final = SESSION_TIMEOUT_MS_MAX / 1_000
"""A group that has not asked for this time has no members at this gateway."""
COMMIT_TIMEOUT_S: Final = 20.0
"""Four of the clients' usual commit intervals."""
PLAIN_ASSIGNORS: Final = ("range", "roundrobin", "sticky", "cooperative-sticky")
"""Others, such as that of Kafka Streams, describe their partitions in data of their own too."""


@dataclass(slots=True)
class GroupGrowth:
    """How far one group may read in the topics that have grown.

    seen: those topics, at the last check.
    limits: by topic, the number of partitions that members get, if that is not all.
    """

    seen: Mapping[str, TopicInfo] | None = None
    limits: dict[str, int] = field(default_factory=dict)
    checked_at: float = 0.0
    used_at: float = 0.0
    checking: asyncio.Lock = field(default_factory=asyncio.Lock)
    unread: set[TopicPartition] = field(default_factory=set)
    """The added partitions in which the group has made no progress."""
    _progress: dict[str, tuple[int, float]] = field(default_factory=dict)
    """By topic, the offsets left before its boundary, and since when."""
    _synced: dict[str, dict[str, int]] = field(default_factory=dict)
    """By classic member, the limits that have shortened its assignment."""
    _outdated: set[str] = field(default_factory=set)
    """The classic members whose assignment is from before a growth."""
    _sizes: tuple[Sizes, dict[str, int], Sizes] = ({}, {}, {})

    def is_due(self, grown: Mapping[str, TopicInfo], now: float) -> bool:
        return grown is not self.seen or (bool(self.limits) and now >= self.checked_at + POLL_S)

    def note_growth(self, topics: Iterable[TopicInfo]) -> None:
        """Let classic members rejoin if one of their topics has grown. Their leader would notice
        that only at its next refresh of the metadata, by default after five minutes."""
        seen = self.seen or {}
        if any(
            it.name not in seen or len(seen[it.name].partitions) < len(it.partitions)
            for it in topics
        ):
            self._outdated = set(self._synced)

    def lacks_start(self, info: TopicInfo, positions: Mapping[int, int]) -> list[int]:
        """Return the partitions without a position that were added while the group was reading.
        With `auto.offset.reset=latest`, it would skip what they have got since."""
        before = None if self.seen is None else self.seen.get(info.name)
        known = before.growth.boundaries if before else ()
        news = [len(it) for it in info.growth.boundaries if it not in known]
        firsts = [*([] if self.seen is None else news), info.growth.first_added_after(positions)]
        first = min(filter(None, firsts), default=len(info.partitions))
        return [n for n in range(first, len(info.partitions)) if n not in positions]

    def limit(self, info: TopicInfo, positions: Mapping[int, int], now: float) -> int | None:
        """Return the number of partitions that the group may read; None: all."""
        first_added = len(info.growth.boundaries[0])
        if not any(offset or number < first_added for number, offset in positions.items()):
            return None  # it has only the starts that we have committed for it
        for boundary in info.growth.boundaries:
            if any(offset for number, offset in positions.items() if number >= len(boundary)):
                continue  # it has passed this one
            left = sum(max(0, end - positions.get(n, 0)) for n, end in enumerate(boundary))
            if left and self._is_moving(info.name, boundary, left, now):
                return len(boundary)
        return None

    def _is_moving(self, topic: str, boundary: Boundary, left: int, now: float) -> bool:
        key = f"{topic}/{len(boundary)}"
        before, since = self._progress.get(key, (0, now))
        if left != before:
            self._progress[key] = left, now
            return True
        return now - since < COMMIT_TIMEOUT_S

    def sizes(self, known: Sizes) -> Sizes:
        """Return the topics for a KIP-848 group, as the same object while they stay the same."""
        if not self.limits:
            return known
        if self._sizes[0] is not known or self._sizes[1] != self.limits:
            limited = {
                name: (known[name][0], n) for name, n in self.limits.items() if name in known
            }
            self._sizes = known, self.limits, {**known, **limited}
        return self._sizes[2]

    def assignment(self, group: ClassicGroup, member: str, given: bytes) -> bytes:
        """Return the part of its leader's assignment that a classic member gets now."""
        whole = consumer_format.partitions_in(given) if _is_plain(group) else {}
        limits = {t: n for t, n in self.limits.items() if max(whole.get(t, ()), default=0) >= n}
        self._synced = {name: it for name, it in self._synced.items() if name in group.members}
        self._synced[member] = limits
        self._outdated.discard(member)
        if not limits:
            return given
        return consumer_format.assignment_of(
            {t: tuple(n for n in ns if n < limits.get(t, n + 1)) for t, ns in whole.items()}
        )

    def must_rejoin(self, group: ClassicGroup, member: str) -> bool:
        """Whether a classic member may lack partitions that it can have by now."""
        if member in self._outdated and _is_plain(group):
            return True
        if member in self._synced:
            return any(self.limits.get(t) != n for t, n in self._synced[member].items())
        if not (self.unread and _is_plain(group)):
            return False
        # Another gateway has sent its assignment.
        whole = consumer_format.partitions_in(group.members[member].assignment)
        self._synced[member] = {}
        return any((topic, n) in self.unread for topic, numbers in whole.items() for n in numbers)


def _is_plain(group: ClassicGroup) -> bool:
    return group.summary().protocol in PLAIN_ASSIGNORS


class GrownTopics:
    """Follows the committed offsets of one gateway's groups while they near a boundary."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._topics = gateway.state(Topics)
        self._groups: dict[str, GroupGrowth] = {}

    async def of(self, group: str) -> GroupGrowth:
        """Return the present limits of a group. Raises `Refusal` if they cannot be found out."""
        growth = self._groups[group] = self._groups.pop(group, GroupGrowth())
        growth.used_at = self._gateway.cluster.now()
        self._forget_oldest(growth.used_at - UNUSED_S)
        grown = self._topics.grown
        if not grown:
            growth.seen, growth.limits = grown, {}
        elif growth.is_due(grown, self._gateway.cluster.now()):
            try:
                async with growth.checking:  # a second commit of 0 could move the group back
                    grown = self._topics.grown
                    if growth.is_due(grown, self._gateway.cluster.now()):
                        await self._check(group, growth, grown)
            except AegisError as error:
                raise Refusal(ErrorCode.NOT_COORDINATOR, str(error)) from error
        return growth

    def _forget_oldest(self, used_before: float) -> None:
        while True:
            group, oldest = next(iter(self._groups.items()))
            if oldest.used_at >= used_before and len(self._groups) <= KAFKA_GROUPS_MAX:
                return
            del self._groups[group]

    async def _check(self, group: str, growth: GroupGrowth, grown: Mapping[str, TopicInfo]) -> None:
        cluster = self._gateway.cluster
        stored = await positions_of(cluster, group, None, cluster.now() + COORDINATOR_TIMEOUT_S)
        by_topic: dict[str, dict[int, int]] = {}
        for (topic, number), position in stored.items():
            if topic in grown and position.offset >= 0:
                by_topic.setdefault(topic, {})[number] = position.offset
        limits = {}
        growth.unread = set()
        if growth.seen is not None and grown is not growth.seen:
            assigned = await self._assigned_topics(group) & grown.keys()
            growth.note_growth(grown[topic] for topic in assigned)
            # Members that have committed nothing yet would skip to the end, too.
            for topic in assigned - by_topic.keys():
                if lacking := growth.lacks_start(grown[topic], {}):
                    await self._commit_starts(group, grown[topic], lacking)
        for topic, positions in by_topic.items():
            info = grown[topic]
            added = range(len(info.growth.boundaries[0]), len(info.partitions))
            growth.unread |= {TopicPartition(topic, n) for n in added if not positions.get(n)}
            if lacking := growth.lacks_start(info, positions):
                await self._commit_starts(group, info, lacking)
            if (limit := growth.limit(info, positions, cluster.now())) is not None:
                limits[topic] = limit
        growth.seen, growth.limits, growth.checked_at = grown, limits, cluster.now()

    async def _assigned_topics(self, group: str) -> set[str]:
        def topics_of(host: GroupHost, _: object) -> set[str]:
            rows = map(host.group.row_of, host.group.members.values())
            return {topic for row in rows for topic in (*row.topics, *row.assigned)}

        return await self._gateway.state(GroupHosts).ask(group, topics_of)

    async def _commit_starts(self, group: str, info: TopicInfo, numbers: list[int]) -> None:
        rows = tuple(
            OffsetWithMetadata(info.name, n, info.partitions[n].log_id, 0) for n in numbers
        )

        def commit_of(host: GroupHost, _: object) -> CommitHosted:
            if not host.group.members:
                return CommitHosted(group, "", "", 0, 0, rows)
            return CommitHosted(group, host.token, "", 0, next(host.numbers), rows)

        cluster = self._gateway.cluster
        commit = await self._gateway.state(GroupHosts).ask(group, commit_of)
        await ask_coordinator(cluster, commit, cluster.now() + COORDINATOR_TIMEOUT_S)
