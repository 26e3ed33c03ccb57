"""Computes the lag of a consumer group or a share group, for all interfaces.

The rule it protects: a lag that is hidden, unreachable or not committed is unknown, with its
reason. It is never 0, and a sum that lacks a part says so.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.errors import AegisError, SubscriptionNotFound, TopicNotFound
from aegis_cluster.ids import TopicPartition
from aegis_cluster.wire.messages.groups import NO_POSITION
from aegis_cluster.wire.messages.subscription_admin import DescribeSubscription

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import OffsetBounds
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.read.group_description import GroupDescription
    from aegis_cluster.wire.messages.subscription_admin import PartitionProgress

    BoundsByTopic = Mapping[str, Sequence[OffsetBounds | None]]
    QueueProgress = dict[TopicPartition, PartitionProgress]

REASONS: Final = {
    "no_leader": "There is no leader for {}.",
    "not_committed": "The group has committed no offset in {}.",
}
HIDDEN: Final = "The group reads topics that this user may not describe."


class PartitionLag(NamedTuple):
    """A group's lag in one partition.

    offset: `NO_POSITION` without a commit.
    reason: a key of `REASONS`, if the lag is None.
    """

    offset: int
    lag: int | None
    reason: str = ""


class GroupLag(NamedTuple):
    """A group's lag.

    missing: a sentence that says why there may be further partitions.
    """

    partitions: Mapping[TopicPartition, PartitionLag]
    missing: str = ""

    @property
    def total(self) -> int | None:
        """The sum, which is a lower bound if a part is `unknown`. None in an outage, and where
        that bound would be 0."""
        known = sum(row.lag or 0 for row in self.partitions.values())
        return None if self.is_offline or (not known and self.unknown) else known

    @property
    def is_offline(self) -> bool:
        return any(row.reason == "no_leader" for row in self.partitions.values())

    @property
    def unknown(self) -> str | None:
        """Sentences about what `total` lacks."""
        said = [self.missing] if self.missing else []
        for reason, sentence in REASONS.items():
            if names := [p for p, row in self.partitions.items() if row.reason == reason]:
                more = f" and {len(names) - 1:,} more" if len(names) > 1 else ""
                said.append(sentence.format(f"{names[0]}{more}"))
        return " ".join(said) or None

    def by_topic(self) -> dict[str, GroupLag]:
        parts: dict[str, dict[TopicPartition, PartitionLag]] = {}
        for partition, row in self.partitions.items():
            parts.setdefault(partition.topic, {})[partition] = row
        return {topic: GroupLag(rows) for topic, rows in parts.items()}

    def within(self, sees: Callable[[str], bool]) -> GroupLag:
        """The lag for a user who sees only some topics."""
        seen = {p: row for p, row in self.partitions.items() if sees(p.topic)}
        return self if len(seen) == len(self.partitions) else GroupLag(seen, HIDDEN)


def group_lag(group: GroupDescription, queues: QueueProgress, bounds: BoundsByTopic) -> GroupLag:
    """The lag in all partitions of a group's topics.

    queues: see `share_progress`.
    """
    ends = dict.fromkeys(group.partitions | queues.keys())
    for topic in group.topics:
        numbered = enumerate(bounds.get(topic, ()))
        ends |= {TopicPartition(topic, number): known for number, known in numbered}
    rows = {}
    for partition, known in sorted(ends.items()):
        queue = queues.get(partition)
        offset = queue.position if queue else group.positions.get(partition, NO_POSITION)
        if known is None:
            rows[partition] = PartitionLag(offset, None, "no_leader")
        elif offset < 0 and known.lag(offset):  # only its member knows where it will start
            rows[partition] = PartitionLag(offset, None, "not_committed")
        else:
            lag = queue.lag(known.end, known.start) if queue else known.lag(offset)
            rows[partition] = PartitionLag(offset, lag)
    nothing = "" if rows else REASONS["not_committed"].format("any topic")
    return GroupLag(rows, HIDDEN if group.has_hidden_topics else nothing)


async def ask_lag(
    cluster: ClusterClient, group: GroupDescription, bounds: BoundsByTopic, deadline: float
) -> GroupLag:
    """The lag of a group; unknown if it has queues that do not answer."""
    try:
        return group_lag(group, await share_progress(cluster, group, deadline), bounds)
    except AegisError as error:
        return GroupLag({}, str(error))


async def share_progress(
    cluster: ClusterClient, group: GroupDescription, deadline: float
) -> QueueProgress:
    """The progress of a share group, which is in the queues of its name. Raises `AegisError`."""
    progress: QueueProgress = {}
    for topic in group.share_topics:
        for of_group in (True, False):  # a queue that a native client has created has its own ACLs
            request = DescribeSubscription(topic, group.name, (), 0, of_group)
            missing = SubscriptionNotFound("There are no queues.")
            try:
                state = await ask_coordinator(cluster, request, deadline, missing=missing)
            except SubscriptionNotFound, TopicNotFound:
                continue
            progress |= {TopicPartition(topic, row.partition): row for row in state.progress}
            break
    return progress
