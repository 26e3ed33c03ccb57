"""A Kafka cluster in memory, as the source of imports in the simulator."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from aegis_cluster.errors import SourceUnavailable
from aegis_cluster.ids import TopicPartition
from aegis_cluster.migration.source import (
    Chunk,
    OutOfRange,
    SourceBounds,
    SourceConfig,
    SourceGroup,
    SourceRecord,
    SourceTopic,
)

if TYPE_CHECKING:
    import random

    from aegis_cluster.security.acl.model import Rule
    from aegis_cluster.wire.messages.quotas import QuotaChange
    from aegis_cluster.wire.records import Headers


@dataclass
class ModelLog:
    """A partition, with its committed records.

    open_offsets: those after `end`, which an open transaction has.
    """

    records: list[SourceRecord] = field(default_factory=list)
    start: int = 0
    end: int = 0
    open_offsets: int = 0

    def append(
        self, key: bytes | None, value: bytes | None, time_ms: int, headers: Headers | None = None
    ) -> None:
        self.records.append((self.end, time_ms, key, value, headers or []))
        self.end += 1

    def skip(self, offsets: int) -> None:
        """Use up offsets, as markers and aborted records do."""
        self.end += offsets

    def trim(self, start: int) -> None:
        self.start = max(self.start, start)
        self.records = [record for record in self.records if record[0] >= start]

    def truncate(self, end: int) -> None:
        self.end = end
        self.records = [record for record in self.records if record[0] < end]

    def compact(self, *, keeps_tombstones: bool = True) -> None:
        newest = {record[2]: record for record in self.records}
        self.records = sorted(r for r in newest.values() if keeps_tombstones or r[3] is not None)


class ModelKafka:
    """See `ImportSource`.

    failures: the share of requests that fail.
    """

    address = "model:9092"

    def __init__(self, rng: random.Random, failures: float = 0.0) -> None:
        self.properties: dict[str, str] = {}
        self.rng = rng
        self.codec = "none"
        self.failures = failures
        self.logs: dict[TopicPartition, ModelLog] = {}
        self.known_groups: dict[str, SourceGroup] = {}
        self.rules: list[Rule] = []
        self.rates: list[QuotaChange] = []
        self.topic_configs: dict[str, Mapping[str, str]] = {}
        self._topics: dict[str, SourceTopic] = {}
        self._ids = itertools.count()

    def create(self, name: str, partitions: int, configs: Mapping[str, str] | None = None) -> None:
        self.delete(name)
        self._topics[name] = SourceTopic(name, f"id-{next(self._ids)}", 0, 3)
        self.topic_configs[name] = configs or {}
        self.grow(name, partitions)

    def grow(self, name: str, added: int) -> None:
        topic = self._topics[name]
        topic = self._topics[name] = topic._replace(partitions=topic.partitions + added)
        for partition in topic.all_partitions:
            self.logs.setdefault(partition, ModelLog())

    def delete(self, name: str) -> None:
        self._topics.pop(name, None)
        self.logs = {p: log for p, log in self.logs.items() if p.topic != name}

    def log(self, topic: str, partition: int = 0) -> ModelLog:
        return self.logs[TopicPartition(topic, partition)]

    async def answer(self) -> None:
        await asyncio.sleep(self.rng.random() / 50)
        if self.rng.random() < self.failures:
            raise SourceUnavailable("Kafka does not answer.")

    async def topics(self, names: Collection[str] | None = None) -> dict[str, SourceTopic]:
        await self.answer()
        return {n: topic for n, topic in self._topics.items() if names is None or n in names}

    async def configs(self, topics: Collection[str]) -> dict[str, dict[str, SourceConfig]]:
        await self.answer()
        return {
            topic: {n: SourceConfig(v, is_own=True) for n, v in self.topic_configs[topic].items()}
            for topic in topics
        }

    async def bounds(
        self, partitions: Collection[TopicPartition]
    ) -> dict[TopicPartition, SourceBounds]:
        await self.answer()
        if any(partition not in self.logs for partition in partitions):
            raise SourceUnavailable("Kafka does not know a partition.")
        logs = {partition: self.logs[partition] for partition in partitions}
        return {p: SourceBounds(g.start, g.end, g.end + g.open_offsets) for p, g in logs.items()}

    async def compression(self, topic: str) -> str:
        await self.answer()
        return self.codec

    async def groups(
        self, partitions: Collection[TopicPartition], *, must_be_all: bool
    ) -> list[SourceGroup]:
        await self.answer()
        return list(self.known_groups.values())

    async def acls(self) -> tuple[list[Rule], list[str]]:
        return self.rules, []

    async def quotas(self) -> tuple[list[QuotaChange], list[str]]:
        return self.rates, []

    def reader(self) -> ModelReader:
        return ModelReader(self)


class ModelReader:
    """See `SourceReader`."""

    def __init__(self, kafka: ModelKafka) -> None:
        self._kafka = kafka
        self._positions: dict[TopicPartition, int | None] = {}

    async def seek(self, positions: Mapping[TopicPartition, int | None]) -> None:
        self._positions |= positions

    async def remove(self, partitions: Collection[TopicPartition]) -> None:
        self._positions = {p: at for p, at in self._positions.items() if p not in partitions}

    async def close(self) -> None:
        self._positions = {}

    async def read(self) -> list[Chunk]:
        await asyncio.sleep(self._kafka.rng.random() / 10)
        chunks = []
        for partition, position in self._positions.items():
            if (log := self._kafka.logs.get(partition)) is None:
                continue
            if position is not None and not log.start <= position <= log.end:
                raise OutOfRange(partition)
            unread = [record for record in log.records if record[0] >= (position or 0)]
            records = unread[: self._kafka.rng.randint(1, 50)]
            end = log.end if len(records) == len(unread) else records[-1][0] + 1
            if end != position:
                chunks.append(Chunk(partition, records, end))
                self._positions[partition] = end
        return chunks
