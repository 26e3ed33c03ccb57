"""Which replicas of each partition have caught up with its leader.

The idea: only leaders know that, so all shards are asked about the topics that clients have named,
in the background.

The rule it protects: a client that looks for the leaders of its topics never waits for this.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.admin.status import SHARD_TIMEOUT_S, take_status_snapshot

if TYPE_CHECKING:
    from aegis_cluster.ids import NodeId
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.wire.descriptions import PartitionInfo, TopicInfo

FRESH_S: Final = 2.0
"""Seconds without asking again, for each thousand partitions, whose status takes a shard's time."""
KEPT_S: Final = 30.0
"""Seconds for which an answer is used. Kafka's own list may be that much behind."""
STATUS_WAIT_S: Final = 0.15
"""The longest that anybody waits for the shards, from when they were asked."""


class InSync:
    """A gateway's cache of the replicas that are in sync."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._now = gateway.cluster.now
        self._nodes: dict[int, tuple[Sequence[NodeId], float]] = {}
        """By log, the nodes in sync, and until when that is used."""
        self._wanted: set[str] = set()
        """The topics of the next refresh."""
        self._asked_at = self._fresh_until = self._all_fresh_until = 0.0
        self._asking_all: asyncio.Task[None] | None = None

    def among(self, info: PartitionInfo, up: list[NodeId], leader: NodeId | None) -> list[NodeId]:
        """Return those of a partition's nodes that are not known to be behind its leader."""
        if leader is None:
            return []
        known, until = self._nodes.get(info.log_id, ((), 0.0))
        return [node for node in up if self._now() >= until or node in known or node == leader]

    def renew(self, topics: Iterable[TopicInfo] | None = None) -> None:
        """Begin to ask the shards about these topics, unless they have answered a moment ago.
        None: about all."""
        metadata = self._gateway.cluster.metadata
        if len(metadata.nodes) < 2:
            return
        self._wanted.update(info.name for info in topics or ())
        if topics is None:
            is_busy = self._asking_all is not None and not self._asking_all.done()
            if not is_busy and self._now() >= self._all_fresh_until:
                self._asked_at = self._now()
                self._wanted = set()
                self._asking_all = self._gateway.tasks.start(self._ask(None))
        elif self._now() >= self._fresh_until:
            self._gateway.tasks.once(self, self._ask_wanted)

    async def wait(self) -> None:
        """Renew all, and give the shards a moment to answer."""
        self.renew()
        left_s = self._asked_at + STATUS_WAIT_S - self._now()
        if self._asking_all is not None and not self._asking_all.done() and left_s > 0:
            await asyncio.wait([self._asking_all], timeout=left_s)

    async def _ask_wanted(self) -> None:
        wanted = sorted(self._wanted)
        self._wanted = set()
        await self._ask(wanted)

    async def _ask(self, topics: list[str] | None) -> None:
        cluster = self._gateway.cluster
        is_down = self._gateway.brokers.is_down
        deadline = self._now() + SHARD_TIMEOUT_S
        snapshot = await take_status_snapshot(
            cluster, deadline, topics, lambda info, _: is_down(info.node)
        )
        rows = [row for rows in snapshot.topics.values() for row in rows]
        now = self._now()
        self._fresh_until = now + FRESH_S * (1 + len(rows) // 1_000)
        if topics is None:
            self._all_fresh_until = self._fresh_until
        for row in rows:  # the replicas of a new partition catch up before anybody asks again
            is_kept = row.report and row.report.high_watermark
            self._nodes[row.log] = row.in_sync, self._fresh_until + KEPT_S if is_kept else now
        self._nodes = {log: known for log, known in self._nodes.items() if now < known[1]}
