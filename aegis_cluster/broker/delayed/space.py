"""Decides when a log of delayed messages (the topic `__later+`) deletes its old segments.

The idea: segments go as soon as no message needs them. If a few messages for next year keep a log
at more than twice the size of what waits, they are copied to its end first (`CopyForward`). So each
byte is copied about once for each byte that is freed.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.replica.ages import age_of
from aegis_cluster.errors import Refused
from aegis_cluster.ids import RecordOffset
from aegis_cluster.limits import KIB

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.storage.log.segment import Segment

SLACK_BYTES = 256 * KIB
"""The obsolete bytes that a log may keep without being cleaned."""
SLACK_MS: Final = 86_400_000
"""Once the oldest segment has this age, `SLACK_BYTES` no longer applies."""


class SpaceReclaimer:
    """Reclaims the space of one log, on its leader."""

    def __init__(self, partition: Partition) -> None:
        self._partition = partition
        self.horizon = 0
        """The messages before this offset are to be copied."""

    def reclaim(self, needed_from: int, needed_bytes: int) -> None:
        """Move the start of the log or the horizon.

        needed_from: the first offset that a waiting message needs.
        """
        partition = self._partition
        # `log_starts` includes start offsets that are not committed yet.
        start = max([partition.log_start_offset, *(at for _, at in partition.log.log_starts)])
        segments = partition.log.segments
        begins = [segment.header.before.offset for segment in segments]
        first = max(0, sum(begin <= start for begin in begins) - 1)
        frees_segment = any(begin <= needed_from for begin in begins[first + 1 :])
        if needed_from > start and (frees_segment or start < self.horizon <= needed_from):
            with suppress(Refused):  # the next call tries again
                partition.set_log_start(RecordOffset(needed_from))
        elif self.horizon <= start:
            size = sum(segment.end for segment in segments[first:])
            if size > 2 * needed_bytes + self._slack_bytes(segments[first:]):
                # A start within the last segment ends that segment, so the next call frees it.
                self.horizon = begins[-1] if begins[-1] > start else partition.high_watermark

    def _slack_bytes(self, segments: tuple[Segment, ...]) -> int:
        partition = self._partition
        has_records = partition.high_watermark > partition.log_start_offset
        is_old = bool(segments) and age_of(partition, segments[0]) >= SLACK_MS
        return 0 if has_records and is_old else SLACK_BYTES
