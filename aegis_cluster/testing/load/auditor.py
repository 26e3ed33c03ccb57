"""Simulated readers of transactional topics: one during the run, and one at its end.

Both write to the `TransactionHistory`, which is checked afterwards: each record as `Seen`, and the
reader's positions in all partitions as a `Round`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message import EPOCH, Offset
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.ids import TopicPartition
from aegis_cluster.testing.load.clients import Client
from aegis_cluster.testing.simulator.scheduler import MS
from aegis_cluster.testing.verdicts.transaction_history import Round, Seen

if TYPE_CHECKING:
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.verdicts.transaction_history import Rows, TransactionHistory

ROUND_US: Final = 250 * MS
READ_S: Final = 20.0


class Auditor(Client):
    """Reads committed records, and regularly notes its position in all partitions."""

    def __init__(
        self, *, partitions: list[TopicPartition], record: TransactionHistory, **rest: Any
    ) -> None:
        self._positions = dict.fromkeys(partitions, 0)
        self._record = record
        super().__init__(**rest)

    async def work(self, engine: StreamingEngine) -> None:
        topics = list(dict.fromkeys(source.topic for source in self._positions))
        config = SubscribeConfig(start=Offset.EARLIEST)
        async with engine.subscribe(topics, config) as subscriber:
            for source, offset in self._positions.items():
                await subscriber.seek(source, offset)
            noted_us = 0
            while True:
                for message in await subscriber.poll(self._rng.choice((1, 10, 500)), timeout=0.4):
                    source = TopicPartition(message.topic, message.partition)
                    seen = Seen(
                        self.number, source, message.offset, key_of(message), message.payload
                    )
                    self._record.seen.append(seen)
                self._positions = {p: subscriber.position(p) for p in self._positions}
                if self.now_us - noted_us >= ROUND_US:
                    noted_us = self.now_us
                    self._record.rounds.append(Round(self.number, self._positions))
                await asyncio.sleep(self._rng.uniform(0.01, 0.06))


class LastReader(Client):
    """Waits until no transaction is open, then reads every topic to its end.

    inputs: the topic with the orders.
    settle_us: the time after which every transaction must have ended.
    """

    def __init__(
        self,
        *,
        topics: Sequence[str],
        inputs: str,
        record: TransactionHistory,
        settle_us: int,
        **rest: Any,
    ) -> None:
        self.left = [*topics, inputs]
        """The topics that are not read yet."""
        self.hanging: dict[TopicPartition, str] = {}
        self._inputs = inputs
        self._record = record
        self._settle_us = settle_us
        super().__init__(**rest)

    async def work(self, engine: StreamingEngine) -> None:
        settled_by_us = self.now_us + self._settle_us
        while self.left:
            topic = self.left[0]
            offsets = await engine.offsets(topic, timeout=READ_S)
            ends = {TopicPartition(topic, number): bounds for number, bounds in offsets.items()}
            self.hanging = {
                source: f"{source} is stable up to {bounds.last_stable_offset}, and ends at"
                f" {bounds.high_watermark}"
                for source, bounds in ends.items()
                if bounds.last_stable_offset < bounds.high_watermark
                and self.now_us >= settled_by_us
            }
            if any(end.last_stable_offset < end.high_watermark for end in offsets.values()):
                await asyncio.sleep(0.1)
                continue
            rows: dict[TopicPartition, Rows] = {source: [] for source in ends}
            for message in await engine.history_after(topic, EPOCH, timeout=READ_S):
                source = TopicPartition(topic, message.partition)
                rows[source].append((message.offset, key_of(message), message.payload))
            into = self._record.inputs if topic == self._inputs else self._record.final
            into.update(rows)
            self.left.remove(topic)


def key_of(message: ReceivedMessage) -> bytes | None:
    """The key as bytes, as it was written."""
    key = message.key
    return key.encode() if isinstance(key, str) else key
