"""Keeps state that is computed from a small topic up to date, by reading only its new records."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from contextlib import aclosing
from typing import TYPE_CHECKING

from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.scan import scan

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.records import Record


class TopicFollower(ABC):
    """The state of one topic. One task at a time may call `catch_up`."""

    def __init__(self, topic: str) -> None:
        self.topic = topic
        self.removed = 0
        """The number of offsets that retention has removed."""
        self._identity: int | None = None
        self._positions: dict[int, int] = {}

    @abstractmethod
    def reset(self) -> None:
        """Forget all records, because the topic was created again."""

    @abstractmethod
    def apply(self, partition: int, record: Record) -> None: ...

    async def catch_up(
        self, cluster: ClusterClient, deadline: float, *, waits: bool = False
    ) -> None:
        """Apply the committed records up to the present end.

        waits: for open transactions, instead of stopping before them.

        Raises `TopicNotFound`, `RequestTimeout`.
        """
        ends = await list_offsets(cluster, self.topic, deadline)
        info = cluster.metadata.topic(self.topic)
        if info.identity != self._identity:
            self._identity = info.identity
            self._positions = {}
            self.reset()
        self.removed = sum(end.log_start for end in ends.values())
        new = {
            partition: range(
                max(self._positions.get(partition, 0), end.log_start),
                end.high_watermark if waits else end.last_stable_offset,
            )
            for partition, end in ends.items()
        }
        if not any(new.values()):
            return
        chunks = scan(cluster, info, new, lambda: deadline, Fetcher.next_batches, allows_gaps=True)
        async with aclosing(chunks):
            async for partition, offsets, batches in chunks:
                for record in (record for batch in batches for record in batch.records()):
                    if record.offset in offsets:
                        self.apply(partition, record)
                self._positions[partition] = offsets.stop
                await asyncio.sleep(0)  # a long topic must not block the event loop
