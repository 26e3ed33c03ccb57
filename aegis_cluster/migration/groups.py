"""Gives the source's groups their offsets here."""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection import coordinators
from aegis_cluster.errors import Forbidden, GroupNotFound
from aegis_cluster.kafka.share.settings import RULES
from aegis_cluster.migration.status import TopicStatus, cutover_key
from aegis_cluster.migration.target import REQUEST_S
from aegis_cluster.wire.messages.hosted import CommitHosted, OffsetWithMetadata
from aegis_cluster.wire.messages.subscription_admin import ResetSubscription
from aegis_cluster.wire.messages.subscriptions import GATEWAY_PREFIX, OpenSubscription, StartOffset

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.migration.copying import CopiedPartition
    from aegis_cluster.migration.source import SourceGroup

    Copies = Mapping[TopicPartition, CopiedPartition]

OFFSETS_AT_ONCE: Final = 100


def moving_groups(groups: Sequence[SourceGroup], copies: Copies) -> list[SourceGroup]:
    """Return the groups that have offsets in these partitions, with only those.

    An offset beyond the end is lowered, or its group would skip the next messages.
    """
    moving = []
    for group in groups:
        offsets = {
            partition: (min(offset, copies[partition].end), note)
            for partition, (offset, note) in group.offsets.items()
            if partition in copies
        }
        if offsets:
            moving.append(group._replace(offsets=offsets))
    return moving


def lowered_offsets(groups: Sequence[SourceGroup], copies: Copies) -> list[str]:
    """Return a remark for each offset that `moving_groups` lowers."""
    return [
        f"Group {group.name} has the offset {offset} in Kafka's {partition}, beyond its end."
        f" Here it continues at {copies[partition].end}."
        for group in groups
        for partition, (offset, _) in sorted(group.offsets.items())
        if partition in copies and offset > copies[partition].end
    ]


class GroupMove:
    """One group, and the offsets that it has here in the topics that move."""

    def __init__(self, cluster: ClusterClient, group: SourceGroup, copies: Copies) -> None:
        self._cluster = cluster
        self.group = group
        topics = {partition.topic for partition in group.offsets}
        self._starts = {p: copied.log_start for p, copied in copies.items() if p.topic in topics}
        self.wanted = {partition: offset for partition, (offset, _) in group.offsets.items()}

    async def blockers(self, statuses: Mapping[str, TopicStatus], *, replaces: bool) -> list[str]:
        """Refuse to overwrite offsets here, unless an interrupted cutover has written them."""
        name = self.group.name
        deadline = self._cluster.deadline_in(REQUEST_S)
        try:
            state = await coordinators.describe_group(self._cluster, name, deadline)
        except GroupNotFound:
            return []
        blockers = [f"Group {name} has members here. Stop them for the cutover."] * bool(
            state.members
        )
        stored = await coordinators.positions_of(self._cluster, name, self._starts, deadline)
        for partition, position in sorted(stored.items()):
            if position.offset < 0:
                continue
            wanted = self.wanted.setdefault(partition, self._starts[partition])
            begun = statuses.get(cutover_key(partition.topic), TopicStatus("", 0))
            noted = begun.groups.get(name, {}).get(partition.partition)
            if position.offset not in (wanted, noted) and not replaces:
                return [
                    *blockers,
                    f"Group {name} is at offset {position.offset} of {partition} here, and at"
                    f" {wanted} in Kafka. To take Kafka's offsets in the topics that move, add"
                    " --replace-offsets.",
                ]
        return blockers

    async def commit(self) -> list[str]:
        """Store the offsets, and return remarks."""
        if self.group.is_share:
            for topic in sorted({partition.topic for partition in self.wanted}):
                await self._start_queue(topic)
            return []
        cluster = self._cluster
        name = self.group.name
        deadline = cluster.deadline_in(REQUEST_S)
        logs = cluster.metadata.logs_of(self.wanted)
        await coordinators.commit_positions(cluster, name, self.wanted, logs, deadline)
        offsets = self.group.offsets.items()
        noted = [OffsetWithMetadata(*p, logs[p], at, note=n) for p, (at, n) in offsets if n]
        with suppress(Forbidden):
            for first in range(0, len(noted), OFFSETS_AT_ONCE):
                some = tuple(noted[first : first + OFFSETS_AT_ONCE])
                commit = CommitHosted(name, "", "", 0, 0, some)
                await coordinators.ask_coordinator(cluster, commit, deadline)
            return []
        return [
            f"Group {name} has its offsets without their metadata, for which this user lacks"
            " `cluster_action` on the cluster."
        ]

    async def _start_queue(self, topic: str) -> None:
        """A share group keeps its state in one queue for each topic."""
        cluster = self._cluster
        deadline = cluster.deadline_in(REQUEST_S)
        offsets = {p: at for p, at in (self._starts | self.wanted).items() if p.topic == topic}
        logs = cluster.metadata.logs_of(offsets)
        starts = tuple(StartOffset(logs[partition], at) for partition, at in offsets.items())
        token = GATEWAY_PREFIX + uuid.uuid4().hex
        name = self.group.name
        create = OpenSubscription(topic, name, "have", token, RULES, starts, given=False)
        if (await coordinators.ask_coordinator(cluster, create, deadline)).token != token:
            reset = ResetSubscription(topic, name, token, starts)
            await coordinators.ask_coordinator(cluster, reset, deadline)
