"""Finds how the application reads an event store, so that a query can read it alike."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.client.connection.leaders import ask_partition
from aegis_cluster.limits import KIB
from aegis_cluster.wire.event_frames import SETTINGS_PREFIX, UPCASTERS_STREAM
from aegis_cluster.wire.messages.events import ReadStream
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import RecordColumns

TRY_S: Final = 5.0


class EventReading(NamedTuple):
    """reading: the `event.reading.Reading` of the engine's store, if it has one."""

    reading: Any
    lacks_upcasters: bool

    def current(self, partition: int, batch: RecordColumns) -> RecordColumns:
        """Return a batch with the events that the store would give."""
        if self.reading is not None:
            batch = self.reading.rewritten(partition, batch, decrypts=True)
        return batch


async def event_reading(session: Session, info: TopicInfo, deadline: float) -> EventReading:
    reading = session.event_readings.get(info.name)
    if reading is not None and reading.upcasters:
        return EventReading(reading, lacks_upcasters=False)
    partition = partition_for(UPCASTERS_STREAM.encode(), len(info.partitions))
    log = info.partitions[partition].log_id
    request = ReadStream(log, SETTINGS_PREFIX + UPCASTERS_STREAM, None, 0, False, KIB)
    notes = await ask_partition(session.cluster, info, partition, request, deadline, try_s=TRY_S)
    return EventReading(reading, lacks_upcasters=notes.last >= 0)
