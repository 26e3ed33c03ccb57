"""Finds the first offset that a partition keeps under limits of age and size."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.broker.replica.ages import all_older, untouched_for
from aegis_cluster.ids import LogIndex, RecordOffset

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.storage.log.segment import Segment
    from aegis_cluster.wire.descriptions import TopicSettings

STEPS: Final = 32
"""Imported records go in so many steps for each period of retention."""
REPARTITION_SUFFIX: Final = ".repartition"


class RetentionLimits(NamedTuple):
    """None means without limit."""

    ms: int | None
    size: int | None

    def is_reached_by(self, size: int) -> bool:
        return self.size is not None and size >= self.size


def wanted_start(partition: Partition, settings: TopicSettings) -> RecordOffset:
    """Return the first offset to keep; the end of the log if there is none. Raises `Corruption`."""
    kept_ms = settings.retention_ms
    ended = partition.state.import_end
    if kept_ms is None or not ended.time_ms or ended.time_ms < partition.time.ago(kept_ms):
        return _first_kept(partition, RetentionLimits(kept_ms, settings.retention_bytes))
    # The time of its append says nothing about an imported record, so its timestamp counts.
    limit_ms = partition.time.ago(kept_ms)
    by_time = _offset_of_time(partition, limit_ms - limit_ms % (kept_ms // STEPS or 1))
    by_size = _first_kept(partition, RetentionLimits(None, settings.retention_bytes))
    return RecordOffset(
        max(by_size, min(ended.read_to, ended.read_to if by_time is None else by_time))
    )


def wanted_local_start(partition: Partition, settings: TopicSettings) -> RecordOffset:
    """Return the first offset to keep on the replicas, if all before it were uploaded."""
    limits = RetentionLimits(settings.local_retention_ms, settings.local_retention_bytes)
    return _first_kept_segment(partition, limits) if any(limits) else RecordOffset(0)


def backlog_bytes(partition: Partition) -> int:
    """Return about the size of the records that are not in remote storage."""
    objects = partition.state.remote.objects
    end = objects[-1].end if objects else partition.log.begin
    if end.offset >= partition.high_watermark:
        return 0
    return partition.log.size_from(LogIndex(end.index + 1))


def total_bytes(partition: Partition) -> int:
    """Return about the size of one copy of the whole log."""
    remote = partition.state.remote
    return remote.size + backlog_bytes(partition) if remote.objects else partition.log.size


def bytes_from(partition: Partition, offset: int) -> int:
    """Return about the size of the records from an offset on. Raises `Corruption`."""
    objects = partition.state.remote.objects
    if offset >= partition.high_watermark:
        return 0
    if objects and offset < objects[-1].end.offset:
        return sum(it.size for it in objects if it.end.offset > offset) + backlog_bytes(partition)
    return partition.log.size_from(partition.log.index_of_offset(RecordOffset(offset)))


def _offset_of_time(partition: Partition, time_ms: int) -> RecordOffset | None:
    for stored in partition.state.remote.objects:
        if stored.max_time >= time_ms:
            return stored.begin.offset
    return partition.log.offset_of_time(time_ms)


def _first_kept(partition: Partition, limits: RetentionLimits) -> RecordOffset:
    objects = partition.state.remote.objects
    if not objects:
        return _first_kept_segment(partition, limits)
    kept_bytes = total_bytes(partition)
    for stored in objects:
        kept_bytes -= stored.size
        is_too_old = limits.ms is not None and stored.appended_ms < partition.time.ago(limits.ms)
        if not (is_too_old or limits.is_reached_by(kept_bytes)):
            return stored.begin.offset
    return max(objects[-1].end.offset, _first_kept_segment(partition, limits))


def _first_kept_segment(partition: Partition, limits: RetentionLimits) -> RecordOffset:
    segments = partition.log.segments
    kept_bytes = sum(segment.end for segment in segments)
    for segment, following in pairwise(segments):
        kept_bytes -= segment.end
        if following.header.before.index > partition.applied or not (
            limits.is_reached_by(kept_bytes)
            or _is_too_old(partition, segment, following, limits.ms)
        ):
            return segment.header.before.offset
    if _is_all_too_old(partition, limits.ms):
        return partition.high_watermark
    return segments[-1].header.before.offset if segments else RecordOffset(0)


def _is_too_old(
    partition: Partition, segment: Segment, following: Segment | None, kept_ms: int | None
) -> bool:
    if kept_ms is None or not all_older(partition, segment, following, kept_ms):
        return False
    # A stream processor that was off together with its nodes still needs its records in transit.
    is_in_transit = partition.name.topic.endswith(REPARTITION_SUFFIX)
    return not is_in_transit or untouched_for(partition, following, kept_ms)


def _is_all_too_old(partition: Partition, kept_ms: int | None) -> bool:
    """Whether all records of the last segment are committed and too old."""
    log = partition.log
    return (
        bool(log.segments)
        and partition.applied == log.last_index == log.written.index
        and _is_too_old(partition, log.segments[-1], None, kept_ms)
    )
