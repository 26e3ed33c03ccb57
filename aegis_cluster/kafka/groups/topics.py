"""The topics that groups can subscribe to and commit in, cached for a short time.

The rule it protects: a topic is missing here only if a node has listed all topics without it. The
cluster's metadata cannot promise that, because it holds what anybody has asked for.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.changes import ChangeCursor
from aegis_cluster.kafka.offsets_topic import visible_changes
from aegis_cluster.kafka.topic_ids import topic_id

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, TopicPartition
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.wire.descriptions import TopicInfo

FRESH_S: Final = 0.5
"""Seconds for which the topics are used without asking whether they have changed."""


class Topics:
    """The topics of groups.

    known: the id and the number of partitions of each topic. It is replaced when they change.
    grown: those with boundaries. It is replaced when one gets another.
    """

    def __init__(self, gateway: Gateway) -> None:
        self.known: Mapping[str, tuple[bytes, int]] = {}
        self.grown: Mapping[str, TopicInfo] = {}
        self._infos: dict[str, TopicInfo] = {}
        self._cluster = gateway.cluster
        self._index = -1
        self._follower = ChangeCursor()  # a cursor in the list of changed topics
        self._fresh_until = 0.0
        self._loading = asyncio.Lock()

    def log_of(self, partition: TopicPartition) -> LogId | None:
        """Return the log of a partition; None if there is no such partition."""
        info = self._infos.get(partition.topic)
        if info is None or not 0 <= partition.partition < len(info.partitions):
            return None
        return info.partitions[partition.partition].log_id

    async def renew(self, deadline: float, *, now: bool = False) -> None:
        """Bring them up to date. Raises `Unavailable`.

        now: ask even if the last answer is fresh.
        """
        cluster = self._cluster
        if now or cluster.now() >= self._fresh_until:
            await cluster.refresh([], deadline)  # loads the index, and takes few bytes
            self._fresh_until = cluster.now() + FRESH_S
        index = cluster.metadata.index
        if self._index < index:
            async with self._loading:  # or every member would load all topics
                if self._index < index:
                    await self._load(deadline)

    async def _load(self, deadline: float) -> None:
        await self._cluster.refresh(None, deadline)
        metadata = self._cluster.metadata
        self._index = metadata.index
        changed = visible_changes(metadata, self._follower, self._infos)
        sizes = {
            name: info and (topic_id(info), len(info.partitions)) for name, info in changed.items()
        }
        is_same = all(self.known.get(name) == size for name, size in sizes.items())
        known = {} if is_same else dict(self.known)
        for name, info in changed.items():
            if info is None:
                self._infos.pop(name, None)
                known.pop(name, None)
            else:
                self._infos[name] = info
                known[name] = (topic_id(info), len(info.partitions))
        if not is_same:
            self.known = known
            grown = {name: info for name, info in self._infos.items() if info.growth.boundaries}
            if grown != self.grown:
                self.grown = grown
