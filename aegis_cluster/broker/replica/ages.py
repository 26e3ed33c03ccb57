"""Computes how old the records of a segment are, by the clock of their log.

The rule it protects: no later write is needed to know an age, and no frame without records, such as
that of a new leader, makes a segment younger.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import RecordOffset
from aegis_cluster.storage.log.segment import HEADER_BYTES
from aegis_cluster.wire.frame import decode_header

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.storage.log.segment import Segment


def all_older(partition: Partition, segment: Segment, following: Segment | None, ms: int) -> bool:
    """Whether all records of a segment are older than `ms`. They must be committed.

    following: None for the growing segment.

    Raises `Corruption`.
    """
    log = partition.log
    limit_ms = partition.time.ago(ms)
    end = log.end_offset if following is None else following.header.before.offset
    if end <= segment.header.before.offset:
        return True
    if following and following.end > HEADER_BYTES and following.first_append_ms() < limit_ms:
        return True  # that is quicker to read
    if segment.first_append_ms() >= limit_ms:
        return False
    if segment.newest is None or segment.newest[0] != end:
        index = log.index_of_offset(RecordOffset(end - 1))
        segment.newest = end, decode_header(log.read(index, index, 1).data).time_ms
    return segment.newest[1] < limit_ms


def untouched_for(partition: Partition, following: Segment | None, ms: int) -> bool:
    """Whether the frame after a segment is older than `ms`; for the growing one, its last frame.

    A new leader writes a frame, so this is false again after a restart. Raises `Corruption`.
    """
    log = partition.log
    limit_ms = partition.time.ago(ms)
    if following is not None:
        return following.end > HEADER_BYTES and following.first_append_ms() < limit_ms
    return decode_header(log.read(log.last_index, log.last_index, 1).data).time_ms < limit_ms


def age_of(partition: Partition, segment: Segment) -> int:
    """Return the age of a segment's first frame in ms; 0 if it has none."""
    with suppress(CorruptRecord):  # the scrub job reports the damage
        if segment.end > HEADER_BYTES:
            return partition.time.age(segment.first_append_ms())
    return 0


def age_from(partition: Partition, offset: int) -> int:
    """Return the age of the first closed segment with records from `offset` on; 0 without one."""
    for segment, following in pairwise(partition.log.segments):
        if following.header.before.offset > max(offset, segment.header.before.offset):
            return age_of(partition, segment)
    return 0
