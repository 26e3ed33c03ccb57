"""Replays one Raft log of a backup to compute its state, and appends frames to it.

The idea: frames keep their bytes, so offsets, terms and checksums stay as they were. What has to
differ in the new cluster is said by further frames, in a new term. A replica that joins later
applies the same frames, and so gets the same state.

The rule it protects: the time between the backup and the new cluster's start does not count towards
the age of any record."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.broker.machine_clock import MachineClock
from aegis_cluster.broker.replica.log_time import LogClock
from aegis_cluster.broker.replica.snapshots import SnapshotBody
from aegis_cluster.broker.replica.timeline import Timeline
from aegis_cluster.broker.shard import state_of
from aegis_cluster.errors import CorruptLog
from aegis_cluster.ids import LogIndex, ProducerId, RecordOffset, Term
from aegis_cluster.raft.codec import membership_to_fields
from aegis_cluster.storage.files.checked_file import pack_body
from aegis_cluster.storage.files.snapshot import encode_slice
from aegis_cluster.storage.log.landmarks import read_log_start
from aegis_cluster.storage.log.tail_cache import read_meta
from aegis_cluster.storage.types import Snapshot
from aegis_cluster.wire.frame import (
    FrameKind,
    decode_header,
    encode_data_frame,
    encode_frame,
    frame_annotation,
    frame_payload,
    iter_frames,
)
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.markers import Aborted, decode_marker
from aegis_cluster.wire.protocol import encode_fields

if TYPE_CHECKING:
    from aegis_cluster.backup.manifest import FrameRun, SavedLog
    from aegis_cluster.backup.reader import Backup
    from aegis_cluster.broker.replica.producers import ProducerTable
    from aegis_cluster.raft.voters import Membership
    from aegis_cluster.wire.frame import FrameHeader


class _ForgottenAborts:
    """Finds the aborted transactions below a log's local start, which only its objects list."""

    def __init__(self, local_start: int) -> None:
        self.local_start = local_start
        self.open: dict[int, RecordOffset] = {}
        self.aborted: list[Aborted] = []

    def note(self, header: FrameHeader, frame: bytes) -> None:
        if not self.local_start or header.kind is not FrameKind.DATA:
            return
        payload = frame_payload(frame, header)
        batch = batch_header(payload)
        offset = RecordOffset(batch.base_offset)
        if not batch.is_transactional or offset >= self.local_start:
            return
        if not batch.is_control:
            self.open.setdefault(batch.producer_id, offset)
            return
        first = self.open.pop(batch.producer_id, None)
        if first is not None and not decode_marker(payload).committed:
            self.aborted.append(Aborted(ProducerId(batch.producer_id), first, offset))

    def add_to(self, producers: ProducerTable, start: RecordOffset) -> None:
        """Complete the state, after the last frame."""
        if self.local_start:
            producers.forget_below(RecordOffset(self.local_start))
            producers.aborted_ranges[:0] = self.aborted
            producers.forget_below(start)


class Replay:
    """One log on its way from a backup. Call `frames` or `run` first."""

    def __init__(self, backup: Backup, saved: SavedLog) -> None:
        package = backup.package(saved)
        self.log_id = saved.log_id
        self.name = saved.name
        self.state = state_of(saved.name)
        self.end = saved.begin
        self.start_offset = saved.begin.offset
        """The first offset that readers get."""
        self.time_ms = package.time_ms
        self.added: list[bytes] = []
        """The frames behind the saved ones."""
        self._backup = backup
        self._saved = saved
        self._state_index = package.state_index
        self._time = LogClock(MachineClock(read_wall_ms=lambda: 0, steady_ms=lambda: 0))
        self._time.begin(self.time_ms, package.marks or ())
        self._timeline = Timeline()
        self._timeline.load(package.timeline)
        self._forgotten = _ForgottenAborts(0)
        self._is_loaded = False
        self._is_replayed = False

    def load(self) -> Replay:
        """Load the saved state, unless that is done. Raises `BackupDamaged`."""
        if not self._is_loaded:
            with self._backup.checking(self._saved):
                loader = self.state.loader()
                for data in self._backup.slices(self._saved):
                    loader.add(data)
                loader.finish()
            self._forgotten = _ForgottenAborts(self.state.remote.local_start)
            self._is_loaded = True
        return self

    def remote_runs(self) -> list[FrameRun]:
        """Return the runs that were only in remote storage. The last records count as local."""
        self.load()
        local_start = self._forgotten.local_start
        return [run for run in self._saved.runs if run.end.offset < local_start]

    def is_decided_below(self, offset: int) -> bool:
        """Whether `aborted` is complete below an offset of the remote runs that were applied."""
        return self._is_replayed or all(first >= offset for first in self._forgotten.open.values())

    @property
    def aborted(self) -> Sequence[Aborted]:
        return self.state.producers.aborted_ranges if self._is_replayed else self._forgotten.aborted

    def frames(self) -> Iterator[list[bytes]]:
        """Apply the saved frames, and yield them in runs. Raises `BackupDamaged`."""
        with self._backup.checking(self._saved):
            self.load()
            for run in self._backup.frames(self._saved):
                frames = []
                for position, header in iter_frames(run):
                    frames.append(run[position : position + header.size])
                    self._forgotten.note(header, frames[-1])
                    self._apply(header, frames[-1])
                yield frames
            self._forgotten.add_to(self.state.producers, self.start_offset)
            self._is_replayed = True
            if self.end.index < self._state_index:
                raise CorruptLog("its state is ahead of its frames")

    def run(self) -> Replay:
        """Apply the saved frames without keeping them."""
        for _ in self.frames():
            pass
        return self

    def _apply(self, header: FrameHeader, frame: bytes) -> None:
        self.end = read_meta(frame, self.end.offset, 0, header).after
        self.time_ms = max(self.time_ms, header.time_ms)
        if header.kind is FrameKind.LOG_START:
            self.start_offset = max(self.start_offset, read_log_start(frame))
        if header.index <= self._state_index:
            return
        payload = frame_payload(frame, header)
        if header.kind is FrameKind.DATA:
            batch = batch_header(payload)
            self.state.apply(header, batch, payload, frame_annotation(frame, header))
            self._timeline.apply_batch(header, batch.base_offset)
        elif header.kind is FrameKind.POSITION:
            self.state.apply_annotation(header, None, payload)
        elif header.kind is FrameKind.LOG_START:
            self.state.apply_log_start(self.start_offset)
            self._timeline.apply_start(header, frame, read_log_start(frame))
        elif header.kind is FrameKind.NOOP:
            self._time.read(header.index, header.time_ms, bytes(payload))
        elif header.kind is FrameKind.GAP:
            raise CorruptLog(f"its state lacks frame {header.index}, which compaction has removed")

    # ---- new frames

    def begin_term(self, members: Membership) -> None:
        """Hand the log to new members, and stop its clock.

        The mark names no clock that has kept running, so the first leader counts all the time
        since as not known to have passed; see `log_time`.
        """
        self.end = self.end._replace(term=Term(self.end.term + 1))
        self.add(FrameKind.NOOP, pack_body([0, {}]))
        self.add(FrameKind.MEMBERSHIP, encode_fields(membership_to_fields(members)))

    def add(self, kind: FrameKind, payload: bytes) -> None:
        """Add a frame without records."""
        index, term, chain, _ = self.end
        self._take(
            encode_frame(
                log_id=self.log_id,
                index=LogIndex(index + 1),
                term=term,
                kind=kind,
                time_ms=self.time_ms,
                previous_chain=chain,
                payload=payload,
            )
        )

    def add_batch(self, batch: bytes, annotation: bytes = b"") -> None:
        index, term, chain, offset = self.end
        self._take(
            encode_data_frame(
                log_id=self.log_id,
                index=LogIndex(index + 1),
                term=term,
                time_ms=self.time_ms,
                previous_chain=chain,
                batch=batch,
                base_offset=offset,
                annotation=annotation,
            ).data
        )

    def _take(self, frame: bytes) -> None:
        self._apply(decode_header(frame), frame)
        self.added.append(frame)

    def snapshot(self, members: Membership) -> Snapshot:
        """Return the state at the end, so that no start has to apply the frames again."""
        last = self.end.index
        marks = self._time.marks_to(last)
        timeline = self._timeline.to_values()
        body = SnapshotBody(last, self.time_ms, members, False, marks, timeline)
        slices, runs = self.state.local_slices()
        blocks = tuple(
            encode_slice(self.log_id, number, data) for number, data in enumerate(slices)
        )
        return Snapshot(self.end, body.to_values(), False, blocks, runs)
