"""Collects the figures of the whole cluster.

What it costs is limited: one status request for each shard, and then the offsets of groups, a few
requests at a time, for `GROUPS_S` seconds at most. Groups that were not reached keep their earlier
figures and come first the next time. `Recent` sees to it that collecting takes only a small part of
the time, however often somebody asks.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.coordinators import list_groups, positions_of
from aegis_cluster.client.connection.status import ask_node, leaders_in
from aegis_cluster.client.read.fetcher import fetch_once
from aegis_cluster.errors import AegisError
from aegis_cluster.http.metrics.cluster import (
    NO_LEADER,
    NOT_COMMITTED,
    ClusterFigures,
    GroupFigures,
    PartitionFigures,
    Progress,
)
from aegis_cluster.http.metrics.moments import Moments
from aegis_cluster.ids import RecordOffset, TopicPartition, is_internal_topic
from aegis_cluster.wire.frame import FrameKind, iter_frames
from aegis_cluster.wire.messages.records import FetchItem

if TYPE_CHECKING:
    from collections.abc import Mapping

    from aegis_cluster.client.connection.status import ShardStatus
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.descriptions import NodeInfo, TopicInfo
    from aegis_cluster.wire.messages.groups import GroupPosition

SHARDS_S: Final = 2.0
GROUPS_S: Final = 2.0
GROUPS_AT_ONCE: Final = 4
LOOKUPS_MAX: Final = 16
"""The most messages that are read in one collection to learn their age. Each costs one batch."""


class Collector:
    """Collects figures, and remembers what the next collection needs."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._moments: defaultdict[TopicPartition, Moments] = defaultdict(Moments)
        self._groups: dict[str, GroupFigures] = {}
        """The last figures of each group, the oldest first."""
        self._ages: dict[TopicPartition, dict[int, int]] = {}
        """The append times of messages that were read, by offset."""
        self._lookups = 0

    async def collect(self) -> ClusterFigures:
        """Raises `Unavailable` if no node answers."""
        began = time.monotonic()
        cluster = self._session.cluster
        deadline = cluster.deadline_in(SHARDS_S)
        await cluster.refresh(None, deadline)
        infos = sorted(cluster.metadata.nodes.values(), key=lambda info: info.node)
        answers = await asyncio.gather(*(ask_node(cluster, info, deadline) for info in infos))
        nodes = dict(zip(infos, answers, strict=True))
        topics = self._topics(nodes)
        await self._collect_groups(topics)
        return ClusterFigures(
            {info.node: f"{info.host}:{info.base_port}" for info in infos if any(nodes[info])},
            topics,
            dict(sorted(self._groups.items())),
            time.monotonic() - began,
        )

    def _topics(
        self, nodes: Mapping[NodeInfo, list[ShardStatus | None]]
    ) -> dict[str, dict[int, PartitionFigures]]:
        leading, heard = leaders_in(nodes)
        now_ms = _now_ms()
        found: dict[str, dict[int, PartitionFigures]] = {}
        for name, info in sorted(self._session.cluster.metadata.topics.items()):
            if is_internal_topic(name):
                continue
            found[name] = {}
            for placed in info.partitions:
                led = leading.get(placed.group, {})
                in_sync = [node for node in led.get("in_sync", ()) if (node, placed.group) in heard]
                found[name][placed.partition] = PartitionFigures(
                    led.get("leader") or NO_LEADER,
                    placed.replicas[0].node,
                    len(placed.replicas),
                    len(in_sync),
                    led.get("log_start"),
                    led.get("high_watermark"),
                )
                if led:
                    place = TopicPartition(name, placed.partition)
                    self._moments[place].note(led["high_watermark"], now_ms)
        for place in [place for place in self._moments if place.topic not in found]:
            del self._moments[place]
        return found

    # ---- groups

    async def _collect_groups(self, topics: Mapping[str, Mapping[int, PartitionFigures]]) -> None:
        """Renew the figures of as many groups as the time allows, those with the oldest first."""
        cluster = self._session.cluster
        deadline = cluster.deadline_in(GROUPS_S)
        self._lookups = 0
        try:
            listed = {one.name: one.members for one in await list_groups(cluster, deadline)}
        except AegisError:
            return  # the coordinators may be moving; the earlier figures stay
        ahead = [name for name in listed if name not in self._groups]
        ahead += [name for name in self._groups if name in listed]
        self._groups = {name: one for name, one in self._groups.items() if name in listed}
        names = iter(ahead)

        async def work() -> None:
            for name in names:
                if cluster.now() >= deadline:
                    return
                with contextlib.suppress(AegisError):
                    positions = await positions_of(cluster, name, None, deadline)
                    progress = await self._progress(positions, topics, deadline)
                    self._groups.pop(name, None)
                    self._groups[name] = GroupFigures(listed[name], progress)

        await asyncio.gather(*(work() for _ in range(GROUPS_AT_ONCE)))

    async def _progress(
        self,
        positions: Mapping[TopicPartition, GroupPosition],
        topics: Mapping[str, Mapping[int, PartitionFigures]],
        deadline: float,
    ) -> dict[str, dict[int, Progress]]:
        """The progress of a group in all partitions of the topics in which it has committed."""
        committed = {place: one.offset for place, one in positions.items() if one.offset >= 0}
        found: dict[str, dict[int, Progress]] = {}
        for topic in sorted({place.topic for place in committed} & topics.keys()):
            found[topic] = {}
            for partition, figures in topics[topic].items():
                place = TopicPartition(topic, partition)
                offset = committed.get(place, NOT_COMMITTED)
                if offset < 0 or figures.end is None:
                    found[topic][partition] = Progress(offset, NOT_COMMITTED, None)
                    continue
                lag = max(0, figures.end - offset)
                lag_s = await self._age_s(place, offset, deadline) if lag else 0.0
                found[topic][partition] = Progress(offset, lag, lag_s)
        return found

    async def _age_s(self, place: TopicPartition, offset: int, deadline: float) -> float | None:
        """The seconds since the message at this offset was appended; None if it is not known."""
        time_ms = self._moments[place].appended(offset)
        if time_ms is None:
            time_ms = self._ages.get(place, {}).get(offset)
        if time_ms is None and self._lookups < LOOKUPS_MAX:
            self._lookups += 1
            with contextlib.suppress(AegisError):
                time_ms = await self._read_time(place, offset, deadline)
                if time_ms is not None:
                    self._ages[place] = {offset: time_ms}
        return None if time_ms is None else max(0.0, (_now_ms() - time_ms) / 1000)

    async def _read_time(self, place: TopicPartition, offset: int, deadline: float) -> int | None:
        """Read the batch with a message, whose frame has the time."""
        cluster = self._session.cluster
        info: TopicInfo = cluster.metadata.topic(place.topic)
        leader = cluster.metadata.address_of(info, place.partition)
        if leader is None:
            return None
        item = FetchItem(info.partitions[place.partition].group, RecordOffset(offset), 1)
        _, frames = await fetch_once(cluster, leader, item, deadline)
        data = (header for _, header in iter_frames(frames) if header.kind is FrameKind.DATA)
        first = next(data, None)
        return None if first is None else first.time_ms


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
