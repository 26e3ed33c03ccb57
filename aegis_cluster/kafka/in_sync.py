"""Which replicas of each partition have caught up with its leader.

The idea: only leaders know that, so all shards are asked for their status, beside the request that
wants to know. Under load, some replica is always a batch behind. So one that is behind is looked at
again a moment later, and is in sync if it then has what was committed at the first look.

The rule it protects: a client that looks for the leaders of its topics never waits for this.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.status import SHARD_S, ask_node, leaders_in

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from aegis_cluster.client.connection.status import ShardStatus
    from aegis_cluster.ids import NodeId
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.wire.descriptions import NodeInfo, PartitionInfo

    Look = Mapping[NodeInfo, list[ShardStatus | None]]

FRESH_S: Final = 2.0
"""Seconds without asking again, for each thousand partitions, whose status takes a shard's time."""
KEPT_S: Final = 30.0
"""Seconds for which an answer is used. Kafka's own list may be that much behind."""
SECOND_LOOK_S: Final = 0.05
"""The pause before the second look."""
STATUS_WAIT_S: Final = 0.15
"""The longest that anybody waits for the shards, from when they were asked."""


class InSync:
    """What a gateway knows of the replicas that are in sync."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._now = gateway.cluster.now
        self._nodes: dict[int, set[int]] = {}
        self._asked_at = self._fresh_until = self._kept_until = 0.0
        self._asking: asyncio.Task[None] | None = None

    def among(self, info: PartitionInfo, up: list[NodeId], leader: NodeId | None) -> list[NodeId]:
        """Return those of a partition's nodes that are not known to be behind."""
        known = self._nodes.get(info.log_id) if self._now() < self._kept_until else None
        return [node for node in up if known is None or node in known or node == leader]

    def renew(self) -> None:
        """Begin to ask the shards, unless they have answered a moment ago."""
        is_free = self._asking is None or self._asking.done()
        is_replicated = len(self._gateway.cluster.metadata.nodes) > 1
        if is_free and is_replicated and self._now() >= self._fresh_until:
            self._asked_at = self._now()
            self._asking = self._gateway.tasks.start(self._ask())

    async def wait(self) -> None:
        """Renew, and give the shards a moment to answer."""
        self.renew()
        left_s = self._asked_at + STATUS_WAIT_S - self._now()
        if self._asking is not None and not self._asking.done() and left_s > 0:
            await asyncio.wait([self._asking], timeout=left_s)

    async def _ask(self) -> None:
        nodes, is_down = self._gateway.cluster.metadata.nodes, self._gateway.brokers.is_down
        first = await self._look(info for info in nodes.values() if not is_down(info.node))
        in_sync = caught_up(first, first)
        answering = [info for info, shards in first.items() if any(shards)]
        leading, numbers = leaders_in(first)[0], {info.node for info in answering}
        if any(numbers.intersection(leading[log]["voters"]) - in_sync[log] for log in in_sync):
            await asyncio.sleep(SECOND_LOOK_S)
            for log, later in caught_up(first, await self._look(answering)).items():
                in_sync[log] |= later
        self._nodes = in_sync
        self._fresh_until = self._now() + FRESH_S * (1 + len(leading) // 1_000)
        self._kept_until = self._fresh_until + KEPT_S

    async def _look(self, infos: Iterable[NodeInfo]) -> Look:
        asked, cluster, deadline = list(infos), self._gateway.cluster, self._now() + SHARD_S
        answers = await asyncio.gather(*(ask_node(cluster, info, deadline) for info in asked))
        return dict(zip(asked, answers, strict=True))


def caught_up(first: Look, later: Look) -> dict[int, set[int]]:
    """Return the nodes that are in sync at the later look, for each log that had a leader and
    records at the first. In a log without records, no replica can lack one."""
    before, leading = leaders_in(first)[0], leaders_in(later)[0]
    in_sync: dict[int, set[int]] = {
        log: set() for log, led in before.items() if led["high_watermark"]
    }
    for info, shards in later.items():
        for replica in (row for shard in shards if shard for row in shard["replicas"]):
            log = replica["group"]
            if log in in_sync and (
                info.node in leading.get(log, {}).get("in_sync", ())
                or replica["commit_index"] >= before[log]["commit_index"]
            ):
                in_sync[log].add(info.node)
    return in_sync
