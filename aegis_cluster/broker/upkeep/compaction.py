"""Compacts topics to the latest record of each key, and event stores to their visible events.

The idea: each replica compacts its own closed segments, with one pass at a time in the whole shard.
The pass runs elsewhere (`transport.compact_later`), in a child process if there is one. It is due
when half of the closed data was never compacted, when some has waited for an hour, or when
tombstones have expired; Kafka's configs can make it due sooner or later. The new segments replace
the old ones from the oldest on, and each is durable before the next.

The rules it protects: only data is compacted that is committed here and covered by a checkpoint. A
tombstone is only removed while this replica leads and every member is known to have it. Otherwise,
a member without the tombstone could bring an older value back. This is checked again before each
file is replaced, because members can join at any time.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.events.table import EventFold
from aegis_cluster.broker.replica.patrol import Patrol
from aegis_cluster.broker.upkeep.scavenging import Closed, hides_events, is_worth_a_pass
from aegis_cluster.errors import CorruptRecord, OffsetOutOfRange
from aegis_cluster.ids import NO_INDEX, SCHEMAS_TOPIC, LogIndex, RecordOffset
from aegis_cluster.limits import COMPACTION_KEYS_MAX, INDEX_INTERVAL_BYTES
from aegis_cluster.storage.compaction.job import CompactionJob, CompactionResult, Rewritten
from aegis_cluster.storage.compaction.segments import segments_of
from aegis_cluster.storage.log.segment import HEADER_BYTES
from aegis_cluster.wire.kafka_configs import (
    COMPACTION_LAG_MS,
    DIRTY_RATIO,
    UNCOMPACTED_MS,
    at_most,
    number_of,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import GroupId
    from aegis_cluster.storage.log.segment import Segment
    from aegis_cluster.storage.store import ShardStore
    from aegis_cluster.wire.descriptions import TopicSettings

EVERY_MS = 2_000
AGAIN_MS: Final = 60_000
"""The delay after a pass that was given up."""
WAITED_MS: Final = 60 * 60_000
"""Closed data is compacted after this time, however little there is."""
SEGMENT_BYTES = 8 * 1024 * 1024
"""Segments of compacted topics are small, because only closed ones are compacted."""
SEGMENT_MS: Final = 60 * 60_000

log = logging.getLogger(__name__)


def compact_here(store: ShardStore, job: CompactionJob) -> CompactionResult | None:
    """Run one pass in this thread. Returns None if the files no longer match the job."""
    try:
        return store.compact(job)
    except (CorruptRecord, OffsetOutOfRange) as error:
        # The scrub job decides whether this is damage, because it reads with the current log.
        log.warning("Compaction of group %s gave up: %s", job.group, error)
        return None


@dataclass(slots=True)
class _State:
    """The state of one partition's compaction since this process started."""

    installs: int
    """The store's count of installed logs. A new log starts over."""
    clean_to: RecordOffset = RecordOffset(0)  # noqa: RUF009 - a NewType call is a constant
    hidden_events: int = 0
    """The number of hidden events in an event store at the last pass."""
    since_ms: int = 0
    """When this process first checked the partition, on the shard's clock."""
    oldest_tombstone_ms: int | None = None
    """The append time of the oldest tombstone that remained after the last pass."""
    at_ms: int | None = None
    """When the last pass ended, on the shard's clock."""
    not_before_ms: int = 0
    passes: int = 0
    saved_bytes: int = 0
    dropped: int = 0


@dataclass(slots=True)
class _Pass:
    """One running pass."""

    partition: Partition
    state: _State
    job: CompactionJob
    segments: dict[LogIndex, Segment]
    hidden_events: int


class Compaction:
    """Runs the compaction of one shard."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._patrol = Patrol(env.partitions)
        self._states: dict[GroupId, _State] = {}
        self._busy = False
        self._count = 0

    def tick(self) -> None:
        """Start a pass if one is due."""
        if self._busy:
            return
        for group in [one for one in self._states if one not in self._env.partitions]:
            del self._states[group]
        for partition in self._patrol.due(also=self._states):
            settings = self._settings(partition)
            if settings is not None and self._begin(partition, settings):
                return

    def report(self, partition: Partition) -> dict[str, Any] | None:
        """Return the work since this process started, for a status answer; None if there is
        none."""
        state = self._states.get(partition.group)
        if state is None or state.at_ms is None:
            return None
        return {
            "passes": state.passes,
            "last_s_ago": (self._env.now_ms - state.at_ms) // 1_000,
            "saved_bytes": state.saved_bytes,
            "records_dropped": state.dropped,
            "compacted_to": state.clean_to,
        }

    def _settings(self, partition: Partition) -> TopicSettings | None:
        """Return the partition's settings if it can be compacted now, or else None."""
        log_ = partition.log
        if partition.is_internal or partition.replica.damaged or partition.damage is not None:
            return None
        if log_.resetting or log_.damage is not None or len(log_.segments) < 2:
            return None
        found = self._env.table.partition_of(partition.group)
        if found is None or found[0].name == SCHEMAS_TOPIC:
            return None
        settings = found[0].settings
        return (
            settings if settings.compacts or hides_events(partition.state.of(EventFold)) else None
        )

    def _state(self, partition: Partition) -> _State:
        installs = self._env.store.installs(partition.group)
        state = self._states.get(partition.group)
        if state is None or state.installs != installs:
            state = _State(installs, _clean_to(partition), since_ms=self._env.now_ms)
            if state.clean_to:  # an earlier process has compacted it
                state.hidden_events = partition.state.of(EventFold).hidden_events
            self._states[partition.group] = state
        return state

    def _begin(self, partition: Partition, settings: TopicSettings) -> bool:
        state = self._state(partition)
        if self._env.now_ms < state.not_before_ms or not self._is_due(partition, state, settings):
            return False
        self._count += 1
        events = partition.state.of(EventFold)
        scavenges = not settings.compacts
        bound = NO_INDEX if scavenges else self._held_by_all(partition)
        job = CompactionJob(
            group=partition.group,
            directory=partition.log.directory,
            token=f"{self._env.context.boot_id[:8]}-{self._count}",
            segments=segments_of(partition.log, partition.applied),
            committed=partition.applied,
            below=min(partition.last_stable_offset, _aged_to(partition, state, settings)),
            clean_to=RecordOffset(0) if scavenges else state.clean_to,
            tombstones_before_ms=partition.time.ago(settings.tombstone_retention_ms)
            if bound > NO_INDEX
            else None,
            tombstones_to=bound,
            keys_max=COMPACTION_KEYS_MAX,
            index_interval_bytes=INDEX_INTERVAL_BYTES,
            room_bytes=self._room(),
            hidden=events.hidden(partition.time.ago) if scavenges else None,
        )
        segments = {one.base_index: one for one in partition.log.segments}
        under_way = _Pass(partition, state, job, segments, events.hidden_events)
        self._busy = True
        self._env.transport.compact_later(job, lambda result: self._built(under_way, result))
        return True

    def _is_due(self, partition: Partition, state: _State, settings: TopicSettings) -> bool:
        aged_to = _aged_to(partition, state, settings)
        segments = segments_of(partition.log, partition.applied)
        specs = [one for one in segments if one.closed and one.end_offset <= aged_to]
        total = sum(one.end for one in specs)
        dirty = sum(one.end for one in specs if one.end_offset > state.clean_to)
        if self._room() <= 0:
            return False
        if not settings.compacts:
            closed = Closed(total, dirty, partition.log.end_offset - partition.log_start_offset)
            since_ms = state.since_ms if state.at_ms is None else state.at_ms
            waited_ms = self._env.now_ms - since_ms
            return is_worth_a_pass(
                partition.state.of(EventFold), closed, seen=state.hidden_events, waited_ms=waited_ms
            )
        if dirty and dirty >= total * at_most(settings, DIRTY_RATIO, 0.5):
            return True
        if state.at_ms is None:
            return dirty > 0
        waited = self._env.now_ms - state.at_ms
        if dirty > 0 and waited >= at_most(settings, COMPACTION_LAG_MS, WAITED_MS):
            return True
        oldest_ms, kept_ms = state.oldest_tombstone_ms, settings.tombstone_retention_ms
        return (
            oldest_ms is not None
            and oldest_ms < partition.time.ago(kept_ms)
            and waited >= max(kept_ms // 4, EVERY_MS)
            and self._held_by_all(partition) > NO_INDEX
        )

    def _room(self) -> int:
        """Return the number of bytes that a pass may write without filling the disk."""
        store = self._env.store
        return store.free_bytes - 2 * store.limits.reserve_bytes

    def _held_by_all(self, partition: Partition) -> LogIndex:
        """Return the last index that every member is known to have; 0 unless this replica leads."""
        if not partition.serving:
            return NO_INDEX
        replica = partition.replica
        held = [partition.log.durable_index]
        for member in replica.membership.members:
            if member != replica.me:
                progress = replica.progress.get(member)
                held.append(progress.matched if progress is not None else NO_INDEX)
        return min(held)

    # ---- installing the result

    def _built(self, under_way: _Pass, result: CompactionResult | None) -> None:
        state = under_way.state
        if result is None or not result.has_room:
            state.not_before_ms = self._env.now_ms + AGAIN_MS
            self._busy = False
            return
        self._put(under_way, result, iter(result.rewritten))

    def _put(self, under_way: _Pass, result: CompactionResult, left: Iterator[Rewritten]) -> None:
        """Replace the next segment, and continue once that is durable."""
        store, job = self._env.store, under_way.job
        found = next(left, None)
        if found is None:
            self._end(under_way, result)
            return
        old = under_way.segments[found.header.base_index]
        if not self._still_stands(under_way) or not store.put_compacted(job, old, found):
            # The log has changed. The next pass starts with its current segments.
            self._env.transport.read_later(lambda: store.discard_compacted(job), self._idle)
            return
        under_way.state.saved_bytes += found.bytes_before - found.end
        under_way.state.dropped += found.records_dropped
        self._env.transport.read_later(
            lambda: store.sync_compacted(job), lambda _: self._put(under_way, result, left)
        )

    def _idle(self, _: None) -> None:
        self._busy = False

    def _still_stands(self, under_way: _Pass) -> bool:
        partition, job = under_way.partition, under_way.job
        if not self._env.has(partition):
            return False
        if job.tombstones_before_ms is None:
            return True
        return self._held_by_all(partition) >= job.tombstones_to

    def _end(self, under_way: _Pass, result: CompactionResult) -> None:
        state = under_way.state
        state.clean_to = result.clean_to
        if under_way.job.hidden is not None:
            ends = [one.end_offset for one in under_way.job.segments if one.closed]
            if result.clean_to >= max(ends):
                state.hidden_events = under_way.hidden_events
            else:  # another pass for the rest, by the same rule
                state.not_before_ms = self._env.now_ms + AGAIN_MS
        state.oldest_tombstone_ms = result.oldest_tombstone_ms
        state.at_ms = self._env.now_ms
        state.passes += 1
        self._busy = False
        log.info(
            "Compacted %s up to offset %s: %s segments rewritten, %s keys seen.",
            under_way.partition.name,
            result.clean_to,
            len(result.rewritten),
            result.keys,
        )


def _aged_to(partition: Partition, state: _State, settings: TopicSettings) -> RecordOffset:
    """Return the offset from which records may be too young to be compacted."""
    lag_ms = number_of(settings, UNCOMPACTED_MS) if settings.compacts else None
    if not lag_ms:
        return partition.log.end_offset
    aged_to, limit_ms = state.clean_to, partition.time.ago(int(lag_ms))
    with suppress(CorruptRecord):  # the scrub job reports the damage
        for following in partition.log.segments:
            start = following.header.before.offset
            if start > aged_to:
                if following.end <= HEADER_BYTES or following.first_append_ms() >= limit_ms:
                    break
                aged_to = start
    return aged_to


def _clean_to(partition: Partition) -> RecordOffset:
    """Return the offset up to which earlier processes have compacted the log.

    Passes go from the oldest segment on, so everything below the newest rewritten segment is
    compacted.
    """
    compacted = [s.header.before.offset for s in partition.log.segments if s.header.compactions]
    return max(compacted, default=RecordOffset(0))
