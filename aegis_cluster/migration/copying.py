"""Copies the records of importing topics, and follows their source's topics and partitions."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks, map_concurrently
from aegis_cluster.errors import InvalidTopic, SourceError, SourceUnavailable
from aegis_cluster.ids import TopicPartition
from aegis_cluster.migration import planning, target
from aegis_cluster.migration.batches import batches_of
from aegis_cluster.migration.comparing import compare, start_over
from aegis_cluster.migration.source import Chunk, OutOfRange, SourceBounds

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.migration.options import ImportOptions
    from aegis_cluster.migration.planning import TopicPlan
    from aegis_cluster.migration.source import ImportSource, SourceReader
    from aegis_cluster.wire.descriptions import TopicInfo, TopicSettings

RECHECKED_OFFSETS: Final = 100
"""So many offsets before its end are compared when the copy of a partition is resumed."""

log = logging.getLogger(__name__)


@dataclass(slots=True)
class CopiedPartition:
    """The copy of a partition, and its source as last seen."""

    info: TopicInfo
    source: SourceBounds
    log_start: int
    end: int

    @property
    def lag(self) -> int:
        return max(0, self.source.stable - max(self.end, self.source.start))


@dataclass(slots=True)
class ImportProgress:
    """The results of all runs of one import.

    topics: those that it copies.
    remarks: sentences about what is not copied, in their order.
    """

    topics: set[str] = field(default_factory=set)
    records: int = 0
    remarks: dict[str, None] = field(default_factory=dict)

    def remark(self, text: str, level: int = logging.INFO) -> None:
        if text not in self.remarks:
            self.remarks[text] = None
            log.log(level, "%s", text)


async def plan_topics(
    cluster: ClusterClient, source: ImportSource, options: ImportOptions
) -> list[TopicPlan]:
    """Compare the selected topics of the source with those here. It changes nothing."""
    local = await target.local_topics(cluster)  # first, since another import may add to them
    topics = planning.selected(await source.topics(), options)
    configs = await source.configs([topic.name for topic in topics if topic.name not in local])
    nodes = max(1, len(cluster.metadata.nodes))  # a new node may not be listed yet
    return [
        planning.plan_existing(topic, local[topic.name])
        if topic.name in local
        else planning.plan_new(topic, configs[topic.name], nodes, options)
        for topic in topics
    ]


async def compression_for(
    source: ImportSource, topic: str, settings: TopicSettings, options: ImportOptions
) -> str:
    """Return the codec of a copy. Its readers know that of the source, and its limit fits it."""
    if settings.compression != "none":
        return settings.compression
    with suppress(SourceError):  # as with OAuth; the cutover checks the size in any case
        return options.compression or await source.compression(topic)
    return "none"


class Copier:
    """One run of an import. After an error, a new one resumes from the ends of the logs."""

    def __init__(
        self,
        cluster: ClusterClient,
        source: ImportSource,
        options: ImportOptions,
        progress: ImportProgress,
    ) -> None:
        self.partitions: dict[TopicPartition, CopiedPartition] = {}
        self.plans: list[TopicPlan] = []
        self.leaves_out_obstacles = False
        """Whether a topic that is new or gone in the source only stops its own copy."""
        self._cluster = cluster
        self._source = source
        self._codecs: dict[str, str] = {}
        self._options = options
        self._progress = progress
        self._reader: SourceReader = source.reader()
        self._read_ahead: list[Chunk] = []
        self._free_at = 0.0
        """The time at which the throttle allows more."""

    async def close(self) -> None:
        await self._reader.close()

    # ---- topics and partitions

    async def refresh(self) -> None:
        """Create what the source has got, and check what it has lost. Raises `SourceError`."""
        local = await target.local_topics(self._cluster)
        self.plans = await plan_topics(self._cluster, self._source, self._options)
        self._check_obstacles(local)
        importing = [plan for plan in self.plans if plan.state != "cut over"]
        infos = await map_concurrently(self._copy_of, importing)
        self._progress.topics = {info.name for info in infos}
        wanted = {TopicPartition(i.name, p.partition): i for i in infos for p in i.partitions}
        await self._drop([partition for partition in self.partitions if partition not in wanted])
        bounds = await self._source.bounds(wanted)
        await self._resume(
            {p: info for p, info in wanted.items() if p not in self.partitions}, bounds
        )
        for partition, copied in self.partitions.items():
            copied.source = bounds[partition]
        await map_concurrently(self._follow_start, self.partitions)

    async def _copy_of(self, plan: TopicPlan) -> TopicInfo:
        for remark in plan.remarks:
            self._progress.remark(remark)
        return await target.create_copy(self._cluster, plan)

    def _check_obstacles(self, local: dict[str, TopicInfo]) -> None:
        if removed := sorted(self._progress.topics - self._cluster.metadata.topics.keys()):
            raise SourceError(f"The copy of {removed[0]} was removed while it was being imported.")
        of_copies = [why for plan in self.plans if plan.state != "new" for why in plan.obstacles]
        others = [why for plan in self.plans if plan.state == "new" for why in plan.obstacles]
        others += self._vanished(local)
        if of_copies or (others and not self.leaves_out_obstacles):
            raise SourceError(" ".join([*of_copies, *others]))
        for obstacle in others:
            self._progress.remark(obstacle, logging.WARNING)
        self.plans = [plan for plan in self.plans if not plan.obstacles]

    def _vanished(self, local: dict[str, TopicInfo]) -> list[str]:
        listed = {plan.source.name for plan in self.plans}
        return [
            f"Kafka has no topic {name} any more, or hides it. Its copy is unchanged; `aegis kafka"
            f" import-remove --topics {name}` removes it."
            for name, info in sorted(local.items())
            if info.settings.is_importing and self._options.selects(name) and name not in listed
        ]

    async def _drop(self, partitions: list[TopicPartition]) -> None:
        await self._reader.remove(partitions)
        for partition in partitions:
            del self.partitions[partition]

    async def _resume(
        self, new: dict[TopicPartition, TopicInfo], bounds: dict[TopicPartition, SourceBounds]
    ) -> None:
        async def copied_of(partition: TopicPartition) -> CopiedPartition:
            stored = await target.append(self._cluster, new[partition], partition.partition)
            return CopiedPartition(new[partition], bounds[partition], stored.log_start, stored.end)

        found = dict(zip(new, await map_concurrently(copied_of, new), strict=True))
        await self._check_ends({p: copied for p, copied in found.items() if copied.end})
        self.partitions |= found
        if found:
            await self._reader.seek(
                {p: self._position_of(p, copied) for p, copied in found.items()}
            )

    async def _check_ends(self, resumed: dict[TopicPartition, CopiedPartition]) -> None:
        """Notice a source that has truncated a partition meanwhile, even if it is longer again."""
        if not resumed:
            return
        bounds = await self._source.bounds(resumed)  # another importer may have been ahead
        ranges = {}
        for partition, copied in resumed.items():
            copied.source = bounds[partition]
            if copied.source.end < copied.end:
                raise _truncated(partition, copied)
            first = max(copied.source.start, copied.log_start, copied.end - RECHECKED_OFFSETS)
            ranges[partition] = range(first, copied.end)
        try:
            await compare(self._cluster, self._source, ranges, is_final=False)
        except OutOfRange as error:
            raise SourceUnavailable(f"{error.partition} has changed meanwhile.") from None

    def _position_of(self, partition: TopicPartition, copied: CopiedPartition) -> int | None:
        if not copied.end:
            return None
        if copied.source.start <= copied.end:
            return copied.end
        lost = (
            f"Kafka has deleted the offsets {copied.end} to {copied.source.start - 1} of"
            f" {partition} before they were copied."
        )
        if not self._options.accept_loss:
            raise SourceError(f"{lost} To continue without them, add --accept-loss.")
        self._progress.remark(lost)
        return None

    async def _follow_start(self, partition: TopicPartition) -> None:
        copied = self.partitions[partition]
        if copied.log_start < copied.source.start <= copied.end:
            await self._store(Chunk(partition, [], 0))

    # ---- records

    async def copy_some(self) -> None:
        """Store what was read last, and read more meanwhile."""
        chunks = [chunk for chunk in self._read_ahead if chunk.partition in self.partitions]
        self._read_ahead = []
        try:
            async with background_tasks(self._read()) as (reading,):
                await map_concurrently(self._store, chunks)
                await asyncio.sleep(max(0.0, self._free_at - self._cluster.now()))
                self._read_ahead = await reading
        except OutOfRange as error:
            raise await self._explained(error.partition) from None

    async def _read(self) -> list[Chunk]:
        """A reader does not notice that a topic was created again, so its id is asked for."""
        chunks = await self._reader.read()
        written = [c.partition for c in chunks if c.records and c.partition in self.partitions]
        tokens = {partition.topic: self.partitions[partition].info.token for partition in written}
        if tokens:
            topics = await self._source.topics(tokens)
            if {name: topic.token for name, topic in topics.items()} != tokens:
                raise SourceUnavailable("A topic has changed in Kafka.")  # the next run names it
        return chunks

    async def _store(self, chunk: Chunk) -> None:
        copied = self.partitions[chunk.partition]
        topic = copied.info.name
        if chunk.records and topic not in self._codecs:
            settings = copied.info.settings
            self._codecs[topic] = await compression_for(
                self._source, topic, settings, self._options
            )
        batches = list(batches_of(chunk, copied.end, self._codecs.get(topic, "none")))
        if not batches and copied.log_start >= min(copied.source.start, copied.end):
            return
        try:
            stored = await target.append(
                self._cluster,
                copied.info,
                chunk.partition.partition,
                batches,
                log_start=copied.source.start,
            )
        except InvalidTopic as error:  # it is cut over, or its leader does not know it yet
            raise SourceUnavailable(str(error)) from error
        if stored.end < chunk.end:
            raise SourceUnavailable(f"Another process imports {chunk.partition}, too.")
        copied.log_start, copied.end = stored.log_start, stored.end
        self._progress.records += len(chunk.records)
        if rate := self._options.bytes_per_s:
            self._free_at = max(self._free_at, self._cluster.now()) + sum(map(len, batches)) / rate

    async def _explained(self, partition: TopicPartition) -> SourceError | SourceUnavailable:
        """Return the error for a partition whose next offset the source does not have."""
        await self.refresh()  # it may have been created again
        copied = self.partitions.get(partition)
        if copied is None or not copied.end or copied.source.start > copied.end:
            return SourceUnavailable(f"The start of {partition} has moved.")  # the next run decides
        return _truncated(partition, copied)


def _truncated(partition: TopicPartition, copied: CopiedPartition) -> SourceError:
    return SourceError(
        f"Kafka has lost records of {partition} that were copied: the copy ends at offset"
        f" {copied.end}, and Kafka's log at {copied.source.end}. {start_over(partition.topic)}"
    )
