"""Handles the records that a forgotten producer has written to Kafka after a cutover."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING

from aegis_cluster.client.message import from_record, now_ms
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.migration.planning import STATUS_TOPIC
from aegis_cluster.migration.ranges import read_ranges
from aegis_cluster.migration.source import OutOfRange
from aegis_cluster.migration.status import StatusStore, cutover_key, status_message
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.wire.records import Record

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.migration.options import ImportOptions
    from aegis_cluster.migration.source import ImportSource, SourceTopic
    from aegis_cluster.migration.status import TopicStatus


class LateRecords:
    """The offsets that Kafka's topics have beyond those that their cutovers have noted."""

    def __init__(self, engine: StreamingEngine, source: ImportSource) -> None:
        self._engine = engine
        self._source = source
        self._store = StatusStore(engine)
        self._notes: dict[str, TopicStatus] = {}
        self._ranges: dict[TopicPartition, range] = {}

    async def settle(self, topics: Sequence[SourceTopic], options: ImportOptions) -> list[str]:
        """Copy or drop them, and return remarks. Raises `SourceError` if no option says which."""
        await self._find(topics)
        counts: Counter[str] = Counter()
        for partition, offsets in self._ranges.items():
            counts[partition.topic] += len(offsets)
        late = [
            f"Kafka's {topic} has gained {pluralize(count, 'offset')} since its cutover"
            for topic, count in counts.items()
        ]
        if not late:
            return []
        if options.late_records is None:
            raise SourceError(
                f"{'. '.join(late)}. These are not here, and no topic was opened. Stop their"
                " producers. Then add `--late-records copy` to append them after the newer messages"
                " here, or `--late-records drop`."
            )
        if options.late_records == "copy":
            await self._copy(accepts_loss=options.accept_loss)
            return [f"{text}, which are appended here now." for text in late]
        for (topic, number), offsets in self._ranges.items():
            self._notes[topic].ends[number] = offsets.stop
        await self._store.write({cutover_key(topic): self._notes[topic] for topic in counts})
        return [f"{text}, which stay behind." for text in late]

    async def _find(self, topics: Sequence[SourceTopic]) -> None:
        statuses = await self._store.read()
        partitions = []
        for topic in topics:
            if note := statuses.get(cutover_key(topic.name)):
                note.ends += [0] * (topic.partitions - len(note.ends))
                self._notes[topic.name] = note
                partitions += topic.all_partitions
        for partition, bounds in sorted((await self._source.bounds(partitions)).items()):
            if offsets := range(
                self._notes[partition.topic].ends[partition.partition], bounds.stable
            ):
                self._ranges[partition] = offsets

    async def _copy(self, *, accepts_loss: bool) -> None:
        """Each part is one transaction with its note, so that a repeat copies nothing twice."""
        engine = self._engine
        for partition, bounds in (await self._source.bounds(self._ranges)).items():
            offsets = self._ranges[partition]
            if bounds.start > offsets.start and not accepts_loss:
                raise SourceError(
                    f"Kafka has deleted late records of {partition}. To continue without them, add"
                    " --accept-loss."
                )
            self._ranges[partition] = range(max(bounds.start, offsets.start), offsets.stop)
            self._notes[partition.topic].ends[partition.partition] = self._ranges[partition].start
        async with (
            engine.producer(transactional_id=STATUS_TOPIC) as producer,
            aclosing(read_ranges(engine.cluster, self._source, self._ranges)) as read,
        ):
            try:
                async for parts in read:
                    async with producer.transaction() as transaction:
                        for (topic, number), offsets, records in parts:
                            note = self._notes[topic]
                            note.ends[number] = offsets.stop
                            count = len(engine.cluster.metadata.topic(topic).partitions)
                            await transaction.send_many(
                                topic,
                                [from_record(topic, number, _dated(Record(*r))) for r in records],
                                # If either side has grown since, the keys choose.
                                partition=number if count == len(note.ends) else None,
                            )
                            message = status_message(cutover_key(topic), note)
                            await transaction.send(STATUS_TOPIC, message)
            except OutOfRange as error:
                raise SourceUnavailable(f"{error.partition} has changed meanwhile.") from None
        await self._store.write({cutover_key(topic): note for topic, note in self._notes.items()})


def _dated(record: Record) -> Record:
    return record if record.timestamp_ms >= 0 else record._replace(timestamp_ms=now_ms())
