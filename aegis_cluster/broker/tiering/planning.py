"""Decides what the leader of a tiered partition uploads next, and how its list changes."""

from __future__ import annotations

import math
from bisect import bisect_right
from itertools import groupby, takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.broker.replica.expiry import wanted_local_start
from aegis_cluster.ids import LogIndex, RecordOffset
from aegis_cluster.limits import MIB
from aegis_cluster.wire import kafka_configs
from aegis_cluster.wire.frame import decode_header, is_seal

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.remote_log import RemoteLog
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.objects.log_objects import RemoteObject
    from aegis_cluster.storage.types import LogPoint
    from aegis_cluster.wire.descriptions import TopicSettings

OBJECT_BYTES = 16 * MIB
UPLOAD_AFTER_MS: Final = 3_600_000
"""The records of a quiet partition are uploaded after this time, if not for its local retention."""
PAGE_OBJECTS = 64
LEVELS: Final = 2
"""With more levels of pages, a seek would take more than four requests."""


class Upload(NamedTuple):
    """The frames after `begin`, at most up to `last`, without the blocks below an offset."""

    begin: LogPoint
    last: LogIndex
    start: int


def uploads(settings: TopicSettings) -> bool:
    is_stopped = (kafka_configs.STOP_COPYING, "true") in settings.kafka_configs
    return settings.is_tiered and not is_stopped


def uploaded_to(partition: Partition) -> LogPoint:
    """Return the log after the frames that need no upload."""
    objects = partition.state.remote.objects
    return max(objects[-1].end, partition.log.begin) if objects else partition.log.begin


def next_upload(partition: Partition, settings: TopicSettings, size: int) -> Upload | None:
    """Return the frames to upload now, if any. Raises `Corruption`.

    An object has no undecided transaction. It spans no more time than a segment, because retention
    deletes only whole objects.

    size: of a full object.
    """
    log = partition.log
    begin = uploaded_to(partition)
    start = max(begin.offset, partition.log_start_offset)
    stable = partition.last_stable_offset
    if not uploads(settings):
        return None
    if stable <= start:
        return _last_frames(partition, size)
    last = partition.applied
    if stable < partition.high_watermark:
        last = LogIndex(log.index_of_offset(stable) - 1)
    ends = [segment.header.before for segment in log.segments[1:]]
    closed = bisect_right(ends, start, key=lambda end: end.offset)
    upload = Upload(begin, last, 0 if partition.state.remote.objects else start)
    if closed < len(ends) and ends[closed].index <= last:
        return upload._replace(last=_end_of_closed(log, closed, last, size))
    is_full = log.size_from(LogIndex(begin.index + 1)) - log.size_from(last) >= size
    if is_full or wanted_local_start(partition, settings) > start:
        return upload
    return upload if _age_at(partition, start) >= UPLOAD_AFTER_MS else None


def _end_of_closed(log: PartitionLog, first: int, last: LogIndex, size: int) -> LogIndex:
    """Return the end of the closed segments, from this position on, that share an object.
    One at a time, a backlog of small segments would take a round trip for each."""
    segments = log.segments
    until_ms = segments[first].first_append_ms() + (log.roll_ms or math.inf)
    position = first + 1
    taken = segments[first].end
    while taken < size and position + 1 < len(segments):
        following = segments[position + 1]
        if following.header.before.index > last or following.first_append_ms() > until_ms:
            break
        index = segments[position].base_index
        if is_seal(log.read(index, index, 1).data):
            break
        taken += segments[position].end
        position += 1
    return segments[position].header.before.index


def _last_frames(partition: Partition, size: int) -> Upload | None:
    """Once no record is local, upload the frames that share a segment with the last ones."""
    remote = partition.state.remote
    if not remote.objects or remote.local_start < partition.high_watermark:
        return None
    newest = remote.objects[-1]
    has_records = newest.begin.offset < newest.end.offset
    is_due = has_records or partition.log.size_from(LogIndex(newest.end.index + 1)) >= size
    is_possible = partition.log.begin.index <= newest.end.index < partition.applied
    return Upload(newest.end, partition.applied, 0) if is_due and is_possible else None


def _age_at(partition: Partition, offset: RecordOffset) -> int:
    """Return the age of a batch, or 0 if its segment shows that it is not due."""
    log = partition.log
    if partition.time.age(log.segments[-1].first_append_ms()) < UPLOAD_AFTER_MS:
        return 0
    index = log.index_of_offset(offset)
    return partition.time.age(decode_header(log.read(index, index, 1).data).time_ms)


def next_local_start(partition: Partition, settings: TopicSettings) -> RecordOffset:
    """Return the offset below which replicas may delete now. Raises `Corruption`."""
    objects = partition.state.remote.objects
    if not (objects and settings.is_tiered):
        return RecordOffset(0)
    wanted = wanted_local_start(partition, settings)
    if wanted <= objects[-1].end.offset:
        return wanted
    firsts = (segment.header.before.offset for segment in partition.log.segments)
    uploaded = (first for first in firsts if first <= objects[-1].end.offset)
    return max(uploaded, default=RecordOffset(0))


def count_expired(remote: RemoteLog) -> int:
    """Return the number of objects that end before the log's start."""
    return len(list(takewhile(lambda stored: stored.end.offset <= remote.start, remote.objects)))


def next_page(objects: Sequence[RemoteObject]) -> int | None:
    """Return the position of the objects that a page should replace, if there are any.

    The first ones stay in the list, because retention decides on them, and so does the last.
    """
    position = PAGE_OBJECTS
    for level, run in groupby(stored.level for stored in objects[PAGE_OBJECTS:-1]):
        count = len(list(run))
        if level < LEVELS and count >= PAGE_OBJECTS:
            return position
        position += count
    return None
