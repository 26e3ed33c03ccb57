"""Small values that the modules of this package share.

The idea: all inputs and results of the package are plain immutable values, so tests, the simulator
and the broker can compare them.

Its logs share one write-ahead log, the journal.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from aegis_cluster import limits
from aegis_cluster.basics.values import Value
from aegis_cluster.errors import invariant
from aegis_cluster.ids import NO_INDEX, LogId, LogIndex, RecordOffset, Term
from aegis_cluster.ids import HardState as HardState
from aegis_cluster.wire.frame import CHAIN_START

NO_TIME: Final = -(2**63)
"""A value below every timestamp. It is the largest timestamp of an empty segment."""


NO_HARD_STATE: Final = HardState(Term(0), None)


class LogPoint(NamedTuple):
    """The state of a log just after one of its frames."""

    index: LogIndex  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    """The index of that frame; 0 before the first."""
    term: Term
    chain: bytes  # the running hash of all frames so far
    offset: RecordOffset
    """The next offset."""


LOG_BEGIN: Final = LogPoint(NO_INDEX, Term(0), CHAIN_START, RecordOffset(0))


class SegmentHeader(NamedTuple):
    """The id of a segment's log, and the state of the log before the segment."""

    log_id: LogId
    before: LogPoint
    compactions: int = 0
    """The number of compactions that have rewritten the file."""

    @property
    def base_index(self) -> LogIndex:
        """The index of the first frame."""
        return LogIndex(self.before.index + 1)


class Damage(NamedTuple):
    """Damaged bytes at or below the durable watermark, which must be repaired and never cut."""

    log_id: LogId
    index: LogIndex  # type: ignore[assignment]
    """The first index that cannot be read."""
    file: str
    position: int
    reason: str

    def __str__(self) -> str:
        return f"{self.reason} ({self.file}, byte {self.position}, index {self.index})"


class ReadResult(Value):
    """Whole consecutive frames. Both indexes are inclusive.

    A gap (the placeholder for frames that compaction has removed) is whole too, so it may begin
    before `first`, and end after the index that was asked for.
    """

    data: bytes
    first: LogIndex
    last: LogIndex
    may_have_gaps: bool = False


@dataclass(frozen=True)
class RunRef:
    """A snapshot's description of a run (an SSTable). The file is kept while this exists."""

    number: int
    rows: int
    blocks: int
    index_position: int
    index_crc: int


class Snapshot(NamedTuple):
    """The state of a log just after the frame at `point.index`."""

    point: LogPoint
    body: Any
    installed: bool
    """Whether it came from another replica and replaces the whole log."""
    slices: tuple[bytes, ...] = ()
    """The rest of the state, in blocks; see `storage.files.snapshot`."""
    runs: tuple[RunRef, ...] = ()
    """The files in the log's directory to which the slices refer."""

    @property
    def at(self) -> LogIndex:
        """The index of the last frame in the snapshot's state."""
        return self.point.index


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreLimits:
    """The limits for one shard's files. Tests use small ones."""

    segment_bytes: int = limits.SEGMENT_BYTES_MAX
    journal_bytes: int = limits.JOURNAL_BYTES
    """The size to which each of the two journal files may grow."""
    new_journal_bytes: int = limits.NEW_JOURNAL_BYTES
    """The size of journals at first, unless `journal_bytes` is less."""
    index_interval_bytes: int = limits.INDEX_INTERVAL_BYTES
    tail_cache_bytes: int = limits.TAIL_CACHE_BYTES
    page_cache_bytes: int = limits.PAGE_CACHE_BYTES_DEFAULT
    """The bytes at the end of each growing log that stay in the page cache."""
    checkpoint_interval_ms: int = limits.CHECKPOINT_INTERVAL_MS
    reserve_bytes: int = limits.RESERVE_BYTES
    """With less free space than this, the disk counts as full."""
    direct_log_bytes: int = 128 * limits.KIB
    """A log with at least this many bytes in a round (group commit) may skip the journal."""
    direct_logs: int = 8
    """The most logs that skip the journal in one round."""
    behind_bytes: int = 256 * limits.KIB
    behind_logs: int = 32
    """The most that is only in the journal, and waits to be written to segments together."""
    open_segments: int = 256
    """The number of sealed segments whose file and index stay open."""

    def __post_init__(self) -> None:
        invariant(self.segment_bytes > 0 < self.index_interval_bytes, "sizes are positive")
        invariant(self.journal_bytes % 512 == 0, "a journal is whole sectors")
        invariant(self.direct_logs >= 0 < self.open_segments, "counts are possible")
