"""Deletes old records. The leader decides what to delete, and every replica deletes it.

The idea: only whole segments are deleted, from the oldest on. The leader appends a LOG_START frame
with the new start of the log. Once that is committed, every replica deletes the segments below it.
A segment is too old if its last record was *appended* before the limit, so records with a wrong
date have no effect.

Partitions with few writes also have to delete their old records. So a segment only spans a part of
the time limit. If even the newest record is too old, the log starts at its end, and the LOG_START
frame begins the next segment. The cluster's own logs are cut to their snapshots in the same way.

An imported topic follows its source's start. For one period after its cutover, records go by their
timestamps instead, as far as all imported groups had read them.

Nothing is deleted that a queue still needs; see `holds`. If that reaches the limit of size, the
partition refuses new messages instead.

A tiered topic also deletes the segments below its local start; see `tiering`.

A follower whose disk is full lags, so it does not get that frame. It asks its leader for the start.

The rules it protects: the start of a log never moves back under any leader. Only data is deleted
that is committed and durable here, and covered by the snapshot on disk.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.changes import ChangeCursor
from aegis_cluster.broker.maintenance import compaction, scavenging
from aegis_cluster.broker.maintenance.holds import Hold, HoldChecker
from aegis_cluster.broker.replica.check_rotation import StaggeredCheck
from aegis_cluster.broker.replica.expiry import bytes_from, total_bytes, wanted_start
from aegis_cluster.errors import AegisError, Corruption, OffsetOutOfRange, PeerViolation, Refused
from aegis_cluster.ids import METADATA_LOG, RecordOffset
from aegis_cluster.wire import kafka_configs
from aegis_cluster.wire.messages.base import Results, read, read_result
from aegis_cluster.wire.messages.records import Fetch, FetchItem, FetchResult

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.tiering.reads import RemoteReads
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicSettings
    from aegis_cluster.wire.protocol import Reply

EVERY_MS: Final = 1_000
FETCH_TIMEOUT_MS: Final = 1_000
STARTS_ON_FULL_DISK: Final = 64
"""The limit for LOG_START frames that have not freed anything yet. Each takes a few blocks."""
FULL_SNAPSHOT_MS: Final = 5_000
"""On a full disk, coordinators' state is saved so often, since only that frees what was deleted."""
PINNED_RESERVES: Final = 4
"""With less free space than so many reserves, old segments go although a backup is reading."""
LOCAL_ROLLS: Final = 8
"""The number of segments within a local retention by size."""
ROLL_BYTES_MIN: Final = 1024 * 1024
"""A write ends no smaller segment for its size, or one request could make thousands of files."""


class Retention:
    """Checks all partitions of one shard regularly, almost without reading from disk."""

    def __init__(self, env: Environment, remote: RemoteReads) -> None:
        self._env = env
        self._remote = remote
        self._rotation = StaggeredCheck(env.partitions)
        self._follower = ChangeCursor()  # a cursor in the metadata's list of changes
        self._prepared = ChangeCursor()
        self._starts = 0
        """On a full disk, the number of LOG_START frames that have not freed anything yet."""
        self._snapshot_at_ms = 0
        self._large: set[LogId] = set()
        """The logs whose snapshots may need more than the reserve has for them."""
        self._overdue: list[Partition] | None = None
        """At a stop, the replicas that still have something to delete."""
        self._holds = HoldChecker(env, self._delete_unneeded)
        self._held_and_large: set[LogId] = set()
        """The logs of queues that have reached their limit of size, for the next check."""
        env.registry.register(
            jobs=[(EVERY_MS, self.tick)],
            overdue=self._delete_overdue,
            on_metadata=self._prepare_changed,
        )

    def tick(self) -> None:
        is_full = self._env.store.space.is_full
        self._starts = sum(map(_is_cutting, self._env.partitions.values())) if is_full else 0
        if is_full and self._env.now_ms >= self._snapshot_at_ms:
            self._snapshot_tables()
        changed = self._follower.take(self._env.metadata.changed_logs)
        urgent = {*(changed or ()), *self._held_and_large}
        self._held_and_large.clear()
        for partition in self._rotation.due(everyone=changed is None or is_full, also=urgent):
            if 16 * partition.snapshot.size_bytes > self._env.store.limits.reserve_bytes:
                self._large.add(partition.log_id)
            has_changed = changed is None or partition.log_id in changed
            if not (has_changed or partition.leads or len(partition.log.segments) > 1):
                continue  # a follower with nothing to delete
            if has_changed:
                self._holds.hurry(partition)
            self._check(partition)
        self._holds.ask()
        self._reserve_space()

    def _check(self, partition: Partition) -> None:
        if partition.replica.damaged or partition.log.is_being_replaced:
            return
        try:
            partition.keep_time()  # updates the clock by which the log's records age
            self._apply_retention(partition)
        except Corruption as error:
            partition.integrity.record_corruption(error)

    def _delete_overdue(self) -> bool:
        env = self._env
        if env.is_pinned:  # a backup is reading the logs
            return False
        left = []
        for partition in [*env.partitions.values()] if self._overdue is None else self._overdue:
            if env.has(partition) and partition.integrity.is_usable:
                before = partition.replica.log.last_index, len(partition.log.segments)
                self._check(partition)
                self._holds.ask()
                after = partition.replica.log.last_index, len(partition.log.segments)
                is_deciding = self._overdue is not None and partition.has_unfinished
                is_deciding |= self._holds.is_asking
                if before != after or is_deciding or _is_cutting(partition):
                    left.append(partition)
        self._overdue = left
        return bool(left)

    def _reserve_space(self) -> None:
        """Keep space for the next snapshots. One may be half larger, and needs twice its size."""
        space = self._env.store.space
        partitions = self._env.partitions
        self._large = {log_id for log_id in self._large if log_id in partitions}
        sizes = {log_id: 3 * partitions[log_id].snapshot.size_bytes for log_id in self._large}
        space.snapshot_space = max(sizes.values(), default=0)
        tables = (log for log in sizes if partitions[log].is_command_log and log != METADATA_LOG)
        space.coordinator_space = max((sizes[log_id] for log_id in tables), default=0)

    def _snapshot_tables(self) -> None:
        self._snapshot_at_ms = self._env.now_ms + FULL_SNAPSHOT_MS
        least = self._env.store.limits.reserve_bytes // 64  # less is not worth a write
        for partition in self._env.partitions.values():
            last = partition.snapshot
            is_large = last.size_bytes + last.bytes_since > least
            if partition.is_command_log and is_large and partition.high_watermark > last.offset:
                partition.want_snapshot()

    def prepare_all(self) -> None:
        """Set the segment limits of all replicas, for a run that may end before the first check."""
        for partition in self._env.partitions.values():
            self.prepare(partition)

    def _prepare_changed(self) -> None:
        """A node opens its replicas before it knows their topics, and may catch up at once."""
        partitions = self._env.partitions
        changed = self._prepared.take(self._env.metadata.changed_logs)
        for log_id in partitions if changed is None else changed:
            if log_id in partitions:
                self.prepare(partitions[log_id])

    def prepare(self, partition: Partition) -> None:
        """Set the segment limits of a replica that was opened, before its first append."""
        topic = self._env.topic_of(partition.log_id)
        if topic is not None and not partition.is_internal and not topic.role.forbids_removal:
            _set_rolls(partition, topic.settings)

    def _apply_retention(self, partition: Partition) -> None:
        topic = self._env.topic_of(partition.log_id)
        if partition.is_internal:
            if (
                not partition.is_command_log
            ):  # delayed messages: their scheduler moves the log start
                partition.log.roll_bytes = compaction.SEGMENT_BYTES
            elif partition.is_ready_leader:
                self._cut_to_snapshot(partition)
        elif topic is not None and not topic.role.forbids_removal:
            settings = topic.settings
            _set_rolls(partition, settings)
            if partition.is_ready_leader and settings.deletes and not settings.is_importing:
                self._decide(partition, settings)
            else:
                partition.admission.full_at = None
        if len(partition.log.segments) > 1:
            self._delete_segments(partition, partition.log_start_offset)
            self._delete_uploaded(partition)
            if partition.admission.lacks_space and not partition.leads:
                self._ask_leader(partition)

    # ---- on the leader

    def _decide(self, partition: Partition, settings: TopicSettings) -> None:
        if settings.drops_remote_records:
            self._set_start(partition, partition.local_start_offset)
        is_large = _is_large(partition, settings)
        if not is_large:
            partition.admission.full_at = None
        if settings.retention_ms is None and settings.retention_bytes is None:
            return
        start = wanted_start(partition, settings)
        if self._holds.is_needed and (is_large or start > partition.log_start_offset):
            self._holds.add(partition)
        else:
            self._set_start(partition, start)

    def _delete_unneeded(self, partition: Partition, hold: Hold) -> bool:
        """Delete old records below the offset that queues need, and refuse new ones while the
        others reach the limit of size. Returns whether the next question can wait."""
        topic = self._env.topic_of(partition.log_id)
        is_usable = (
            self._env.has(partition) and partition.is_ready_leader and partition.integrity.is_usable
        )
        if topic is None or not (is_usable and topic.settings.deletes):
            return False
        limit = topic.settings.retention_bytes
        needed = hold.needed
        backlog = hold.backlog
        try:
            start = wanted_start(partition, topic.settings)
            is_full = limit and backlog is not None and bytes_from(partition, backlog) >= limit
        except Corruption as error:
            partition.integrity.record_corruption(error)
            return False
        partition.admission.full_at = limit if is_full else None
        is_urgent = needed is not None and _is_large(partition, topic.settings)
        if is_urgent:
            self._held_and_large.add(partition.log_id)
        if needed is None or needed >= start:
            is_idle = start <= partition.log_start_offset
            self._set_start(partition, start)
            return is_idle and not is_urgent
        if topic.settings.kind != "topic":  # the events of one append stay together
            firsts = [segment.header.before.offset for segment in partition.log.segments]
            firsts += [stored.begin.offset for stored in partition.state.remote.objects]
            needed = max((first for first in firsts if first <= needed), default=0)
        self._set_start(partition, RecordOffset(needed))
        return not is_urgent

    def _cut_to_snapshot(self, partition: Partition) -> None:
        """Delete what the snapshot covers, so that the cluster's own logs stay short."""
        self._set_start(partition, partition.snapshot.offset)

    def _set_start(self, partition: Partition, start: RecordOffset) -> None:
        decided = [offset for _, offset in partition.log.log_starts]
        may_start = self._starts < STARTS_ON_FULL_DISK or not self._env.store.space.is_full
        if may_start and start > max([partition.log_start_offset, *decided]):
            self._starts += 1
            with suppress(Refused):  # the next check tries again
                partition.set_log_start(start)

    # ---- on every replica

    def _ask_leader(self, partition: Partition) -> None:
        env = self._env
        leader = partition.replica.connected_leader

        def answered(reply: Reply | AegisError) -> None:
            if (
                isinstance(reply, AegisError)
                or not partition.integrity.is_usable
                or partition.log.is_being_replaced
            ):
                return
            with suppress(Refused, PeerViolation, Corruption):  # the next check asks again
                for result in read(Results, reply.fields).results:
                    start, local_start = _starts_in(result)
                    end = partition.high_watermark
                    self._delete_segments(partition, RecordOffset(min(start, end)))
                    if local_start and self._remote.is_readable(partition):
                        _drop_below(partition, RecordOffset(min(local_start - 1, end)))

        if leader is not None:
            request = Fetch(0, [FetchItem(partition.log_id, partition.high_watermark, 0)])
            env.call(
                env.shard_of(leader.node, partition.log_id),
                request,
                answered,
                wait_ms=FETCH_TIMEOUT_MS,
            )

    def _delete_segments(self, partition: Partition, start: RecordOffset) -> None:
        """Delete the segments below a start that is committed."""
        if partition.is_command_log or not self._waits_for_backup():
            _drop_below(partition, start)

    def _delete_uploaded(self, partition: Partition) -> None:
        """Delete the segments whose records are read from remote storage."""
        log = partition.log
        remote = partition.state.remote
        # The log of a restored cluster also has the entries of its original, which no longer hold.
        if not remote.objects or remote.cluster_id != self._env.context.cluster_id:
            return
        # A backup also needs the frames without records.
        uploaded = [s for s in log.segments[1:] if s.base_index <= remote.objects[-1].end.index + 1]
        kept = [s.base_index for s in uploaded if s.header.before.offset <= remote.local_start]
        if kept and remote.index <= log.durable_index and self._remote.is_readable(partition):
            partition.drop_before(kept[-1])
            partition.state.producers.forget_below(log.begin.offset)  # the objects have them

    def _waits_for_backup(self) -> bool:
        """Whether a backup may need old segments, and the disk has space to keep them."""
        store = self._env.store
        has_space = store.space.free_bytes > PINNED_RESERVES * store.limits.reserve_bytes
        return self._env.is_pinned and has_space and not store.space.is_full


def _is_large(partition: Partition, settings: TopicSettings) -> bool:
    limit = settings.retention_bytes
    return limit is not None and total_bytes(partition) >= limit


def _drop_below(partition: Partition, start: RecordOffset) -> None:
    below = [s for s in partition.log.segments if s.header.before.offset <= start]
    if len(below) > 1:
        partition.drop_before(below[-1].base_index)


def _starts_in(result: Any) -> tuple[int, int]:
    """Return the log's start and its local start from the result of a fetch, also of one that
    began below them."""
    try:
        fetched = read_result(FetchResult, result)
    except OffsetOutOfRange as error:
        return int(error.details.get("log_start", 0)), 0
    return fetched.log_start, fetched.local_start


def _is_cutting(partition: Partition) -> bool:
    """Whether a log that is led here has segments below its newest start."""
    log = partition.log
    if not partition.leads or len(log.segments) < 2:
        return False
    return any(start >= log.segments[1].header.before.offset for _, start in log.log_starts)


def segment_bytes(settings: TopicSettings) -> int | None:
    """Return the size of a topic's segments, if they have to be smaller than usual."""
    if settings.compacts:
        return compaction.SEGMENT_BYTES
    if settings.holds_events:
        return scavenging.SEGMENT_BYTES
    if settings.is_tiered and settings.local_retention_bytes is not None:
        return max(settings.local_retention_bytes // LOCAL_ROLLS, ROLL_BYTES_MIN)
    return None


def _set_rolls(partition: Partition, settings: TopicSettings) -> None:
    """Set the segment limits of a log. Only closed segments can be deleted or compacted."""
    log = partition.log
    log.roll_bytes = segment_bytes(settings)
    if settings.compacts:
        log.roll_ms = compaction.SEGMENT_MS
    elif settings.holds_events:
        log.roll_ms = scavenging.SEGMENT_MS
    else:
        log.roll_ms = None
    roll_ms: float = log.roll_ms or math.inf
    if settings.retention_ms is not None and settings.deletes:
        roll_ms = min(roll_ms, settings.retention_ms // compaction.ROLLS_PER_RETENTION)
    if settings.is_tiered and settings.local_retention_ms is not None:
        roll_ms = min(roll_ms, settings.local_retention_ms // compaction.ROLLS_PER_RETENTION)
    if settings.kafka_configs and len(log.segments) < compaction.SHORT_SEGMENTS_MAX:
        if (size := kafka_configs.number_of(settings, kafka_configs.SEGMENT_SIZE)) is not None:
            log.roll_bytes = int(min(max(size, ROLL_BYTES_MIN), log.roll_bytes or math.inf))
        roll_ms = kafka_configs.at_most(settings, kafka_configs.SEGMENT_MS, roll_ms)
        if settings.compacts:
            roll_ms = kafka_configs.at_most(settings, kafka_configs.COMPACTION_LAG_MS, roll_ms)
    if roll_ms < math.inf:
        log.roll_ms = max(int(roll_ms), EVERY_MS)
