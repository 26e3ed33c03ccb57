"""How far one replica is compacted, and what another pass could remove.

`compaction` schedules and runs the passes by this state.

What a `CleanPoint` covers is called settled.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.broker.replica.ages import all_older
from aegis_cluster.errors import Corruption
from aegis_cluster.ids import LogIndex, RecordOffset
from aegis_cluster.wire.kafka_configs import (
    UNCOMPACTED_MS,
    number_of,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.settled import CleanPoint
    from aegis_cluster.storage.compaction.job import SegmentSpec
    from aegis_cluster.wire.descriptions import TopicSettings
    from aegis_cluster.wire.moved_keys import MovedTombstones

UNSETTLED_SHARE: Final = 10
"""A pass is due if the transaction markers and gaps (placeholders for removed frames) that were
kept for other replicas are 1/n of a log."""


class LastPass(NamedTuple):
    """The outcome of a replica's last pass; see `CompactionResult`."""

    clean_to: RecordOffset
    last_tombstone: int | None
    unsettled_bytes: int
    settled: CleanPoint
    """The settled state at the beginning of the pass."""
    last_index: LogIndex
    """The end of the segments that it could rewrite."""
    at_ms: int
    """When the pass ended, on the shard's clock."""
    moved: MovedTombstones | None = None


@dataclass(slots=True)
class CompactionState:
    """The state of one partition's compaction since this process started."""

    install_count: int
    """The store's count of installed snapshots. A new log starts over."""
    clean_to: RecordOffset
    since_ms: int
    """When this process first checked the partition, on the shard's clock."""
    last: LastPass | None = None
    free_to: int | None = None
    """No queue needs the records below this offset; None: the next pass has to ask."""
    hidden_events: int = 0
    """The number of logically deleted events in an event store at the last pass."""
    wanted_to: int = 0
    """The offset up to which the leader has compacted."""
    awaited: tuple[LogIndex, CleanPoint] | None = None
    """The index of the snapshot that a due pass waits for, and what is settled in it."""
    quiet: tuple[int, int] = (0, 0)
    """The log's end, and since when it is there."""
    not_before_ms: int = 0
    passes: int = 0
    saved_bytes: int = 0
    dropped: int = 0


def has_old_terms(partition: Partition) -> bool:
    """Whether Raft still distinguishes several terms in the closed segments."""
    terms = partition.replica.log
    closed = partition.log.segments[-1].header.before
    return closed.index >= terms.first_index and terms.term_at(terms.first_index) < closed.term


def frees_more(last: LastPass, settled: CleanPoint, total: int) -> bool:
    """Whether what was settled since the last pass is worth another one."""
    if frees_tombstones(last, settled):
        return True
    return settled.held > last.settled.held and last.unsettled_bytes * UNSETTLED_SHARE >= total


def frees_tombstones(last: LastPass, settled: CleanPoint) -> bool:
    return settled.expired_to > last.settled.expired_to and last.last_tombstone is not None


def has_expired(partition: Partition, settings: TopicSettings) -> bool:
    """Whether the time of some tombstones is over, and the log does not say so yet."""
    settled = partition.settled
    return (
        settled.with_tombstone_times(None, partition.time, settings.tombstone_retention_ms)
        != settled
    )


def old_enough_to(
    partition: Partition, state: CompactionState, settings: TopicSettings
) -> RecordOffset:
    """Return the offset from which records may be too young to be compacted."""
    # Kafka's `min.compaction.lag.ms`.
    lag_ms = number_of(settings, UNCOMPACTED_MS) if settings.compacts else None
    if not lag_ms:
        return partition.log.end_offset
    aged_to = state.clean_to
    with suppress(Corruption):  # the scrub job reports the damage
        for segment, following in pairwise(partition.log.segments):
            end = following.header.before
            if end.offset > aged_to:
                is_committed = end.index <= partition.applied
                if not (is_committed and all_older(partition, segment, following, int(lag_ms))):
                    break
                aged_to = end.offset
    return aged_to


def compacted_to(partition: Partition) -> RecordOffset:
    """Return the offset up to which earlier processes have compacted the log.

    Passes go from the oldest segment on, so everything below the newest rewritten segment is
    compacted.
    """
    compacted = [s.header.before.offset for s in partition.log.segments if s.header.compactions]
    return max(compacted, default=RecordOffset(0))


def may_rest(partition: Partition, state: CompactionState, settings: TopicSettings) -> bool:
    """Whether all records are compacted on all replicas, and no tombstone has time left."""
    last = state.last
    settled = partition.settled
    return (
        last is not None
        and settings.compacts
        and min(last.clean_to, settled.clean_to) >= partition.log.end_offset
        and (last.last_tombstone is None or last.last_tombstone < settled.expired_to)
        and not settled.waiting
        and not has_old_terms(partition)
    )


def is_dirty(state: CompactionState, spec: SegmentSpec) -> bool:
    """Whether a segment has records or frames that no pass has seen."""
    is_new = state.last is not None and spec.after.index > state.last.last_index
    return is_new or spec.after.offset > state.clean_to
