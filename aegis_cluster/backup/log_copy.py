"""The incremental copy of one Raft log, up to a backup's consistent point (the cut).

New frames are divided into runs of consecutive ones, each stored as one file (a chunk). A frame's
`chain` is a hash chained over the log so far, and a gap frame stands for entries that compaction
has removed.

The idea: frames that an earlier backup has are not read again, even if the cluster has compacted
them since. The copy is then like a replica that compacts late. But the cluster does not wait for
it, as it does for real replicas, before it forgets tombstones and aborted transactions.

The rule it protects: a copy never has a value without the tombstone that hides it, or an aborted
record that its state does not know as one.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.backup.manifest import FrameRun, SavedLog, digest_of
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import LogIndex, RecordOffset, Term
from aegis_cluster.limits import MIB
from aegis_cluster.storage.types import LogPoint
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.frame import FrameKind, frame_payload
from aegis_cluster.wire.gap import Gap, check_received, decode_gap, encode_gap

if TYPE_CHECKING:
    from aegis_cluster.backup.manifest import BackupChunk, SavedState
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.messages.backups import LogCut, Point

RUN_BYTES = MIB
"""A run has one to four times this size, unless it ends at a cut."""
SHORT_RUNS_MAX: Final = 32
"""The number of short runs at the end of a log that are copied again, as one."""


class LogDiverged(Exception):
    """The frames of the cluster do not go with those that the copy has."""


class CutLost(Exception):
    """The cluster no longer has a log as it was at the cut."""


def point_of(point: Point) -> LogPoint:
    index, term, chain, offset = point
    return LogPoint(LogIndex(index), Term(term), chain, RecordOffset(offset))


@dataclass(slots=True)
class LogCopy:
    """A `SavedLog` that is being made. Only stored runs are in `runs`.

    doubtful_from: no record below this offset is aborted or in an open transaction.
    """

    begin: LogPoint
    runs: list[FrameRun] = field(default_factory=list)
    state: SavedState | None = None
    compacted_to: int = 0
    doubtful_from: int = 0

    @classmethod
    def of(cls, log: SavedLog, is_sound: Callable[[BackupChunk], bool]) -> LogCopy:
        """Begin with a log of an earlier backup, as far as its chunks can be used."""
        runs = list(itertools.takewhile(is_sound, log.runs))
        state = log.state if all(map(is_sound, log.state.chunks)) else None
        return cls(log.begin, runs, state, log.compacted_to, log.doubtful_from)

    @classmethod
    def empty(cls, cut: LogCut) -> LogCopy:
        return cls(point_of(cut.begin), doubtful_from=cut.doubtful_from)

    @property
    def end(self) -> LogPoint:
        return self.runs[-1].end if self.runs else self.begin

    @property
    def size(self) -> int:
        return sum(run.size for run in self.runs)

    def towards(self, cut: LogCut) -> LogCopy:
        """Return the part of this copy from which a later cut can be reached."""
        begin = self.begin
        runs = self._lasting_runs(cut)
        first = point_of(cut.begin)
        last = point_of(cut.end)
        deleted = sum(run.end.index <= first.index for run in runs)
        if deleted:
            begin = runs[deleted - 1].end
            runs = runs[deleted:]
        kept = LogCopy(begin, runs, None, self.compacted_to, cut.doubtful_from)
        is_before = kept.end.index < last.index or kept.end.chain == last.chain
        is_bloated = kept.size > 2 * cut.size + 4 * RUN_BYTES
        is_late = begin.index > first.index  # it has left out an object, which may be back
        if not is_before or is_bloated or is_late or not (runs or begin.chain == first.chain):
            return LogCopy.empty(cut)
        if self.state is not None and begin.index <= self.state.state_index <= kept.end.index:
            kept.state = self.state
        return kept

    def _lasting_runs(self, cut: LogCut) -> list[FrameRun]:
        runs = self.runs
        # Below `clean_to`, the cluster has compacted, and forgotten its aborted transactions.
        doubtful_from = min(self.doubtful_from, cut.doubtful_from)
        if doubtful_from < cut.clean_to:
            runs = [run for run in runs if run.end.offset <= doubtful_from]
        short = len(list(itertools.takewhile(lambda run: run.size < RUN_BYTES, reversed(runs))))
        return runs[:-short] if short >= SHORT_RUNS_MAX else runs

    def needs_state(self) -> bool:
        """Whether to fetch the state at the cut. An earlier one serves while the frames after it
        can be applied, and are not much larger than it is."""
        state = self.state
        if state is None or state.state_index < min(self.compacted_to, self.end.index):
            return True
        later_bytes = sum(run.size for run in self.runs if run.end.index > state.state_index)
        return later_bytes > sum(chunk.size for chunk in state.chunks) + RUN_BYTES // 16

    def saved(self, cut: LogCut, state: SavedState) -> SavedLog:
        name = (cut.log, cut.topic, cut.partition)
        compacted_to = min(self.compacted_to, state.state_index)
        return SavedLog(*name, self.begin, self.runs, state, compacted_to, self.doubtful_from)


class FrameRunBuilder:
    """Checks the frames that follow a copy, and divides them into runs.

    Where a run ends depends on its frames alone. So a log that is read again, from any replica,
    gives the same chunks where it has not changed.
    """

    def __init__(self, copy: LogCopy, cut: LogCut) -> None:
        self.end = copy.end
        self.compacted_to = copy.compacted_to
        self._cut = cut
        self._last = point_of(cut.end)
        self._tombstones_to = cut.expired_to if copy.runs else 0
        """Below this offset, the cluster may have removed tombstones that the copy needs."""
        self._open = bytearray()

    @property
    def is_done(self) -> bool:
        return self.end.index == self._last.index

    def add(self, data: bytes, trusted_to: int) -> list[tuple[FrameRun, bytearray]]:
        """Return the runs that these frames complete. Raises `LogDiverged`, `CutLost`. Up to the
        index `trusted_to`, compaction has used nothing that came after the cut.
        """
        complete = []
        position = 0
        view = memoryview(data)
        while position < len(data):
            try:
                header = check_received(
                    self._cut.log, data, position, self.end.index + 1, self.end.chain
                )
            except CorruptRecord as error:
                raise LogDiverged from error
            if header.kind is FrameKind.GAP or header.is_rewritten:
                self._check_compacted(header, trusted_to)
            self._append(header, view[position : position + header.size])
            position += header.size
            if self.is_done or self._ends_run(header):
                run = self._open
                self._open = bytearray()
                complete.append((FrameRun(digest_of(run), len(run), self.end), run))
        if self.is_done and self.end.chain != self._last.chain:
            raise LogDiverged
        return complete

    def _check_compacted(self, header: FrameHeader, trusted_to: int) -> None:
        if header.index > min(trusted_to, self._last.index):
            raise CutLost("it was compacted meanwhile")
        if self.end.offset < self._tombstones_to:
            raise LogDiverged
        self.compacted_to = max(self.compacted_to, header.index)

    def _append(self, header: FrameHeader, frame: memoryview) -> None:
        offset = self.end.offset
        if header.kind is FrameKind.GAP:
            gap = decode_gap(frame, header)
            if gap.first <= self.end.index:
                if header.term != self.end.term:  # only one leader's frames surely go together
                    raise LogDiverged
                gap = Gap(LogIndex(self.end.index + 1), self.end.chain, offset, gap.end_offset)
                frame = memoryview(encode_gap(self._cut.log, gap, header))
            offset = gap.end_offset
        elif header.kind is FrameKind.DATA:
            batch = batch_header(frame_payload(frame, header))
            offset = RecordOffset(batch.base_offset + batch.last_offset_delta + 1)
        self._open += frame
        self.end = LogPoint(header.index, header.term, header.chain, offset)

    def _ends_run(self, header: FrameHeader) -> bool:
        size = len(self._open)
        if not RUN_BYTES <= size < 4 * RUN_BYTES:
            return size >= RUN_BYTES
        return int.from_bytes(header.chain) % RUN_BYTES < header.size
