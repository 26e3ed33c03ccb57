"""The positions of new terms, log starts and membership changes in a log.

These landmarks are kept in memory, so that finding them reads no frames. A log start is an entry
that advances the first readable offset, as Kafka's DeleteRecords does.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import TYPE_CHECKING

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import LogIndex, RecordOffset, Term
from aegis_cluster.storage.files.checked_file import unpack_body
from aegis_cluster.wire.frame import FrameKind, decode_header, frame_payload

if TYPE_CHECKING:
    from aegis_cluster.storage.log.tail_cache import FrameMeta
    from aegis_cluster.wire.layout import Bytes


class LogMetadata:
    """Terms, log starts and memberships by index, oldest first."""

    def __init__(
        self,
        log_starts: Iterable[tuple[LogIndex, RecordOffset]] = (),
        memberships: Iterable[tuple[LogIndex, bytes]] = (),
    ) -> None:
        self.terms: list[tuple[LogIndex, Term]] = []
        """The first index of each run of frames with the same term."""
        self.log_starts = list(log_starts)
        """LOG_START frames: the last committed one and all uncommitted ones."""
        self.memberships = list(memberships)
        """MEMBERSHIP frames: index and payload, and the newest one below the log's start."""

    def note_term(self, index: LogIndex, term: Term) -> None:
        """Note the term of a frame, if it is a new one."""
        if not self.terms or self.terms[-1][1] != term:
            self.terms.append((index, term))

    def note(self, meta: FrameMeta, frame: Bytes) -> None:
        """Note a log start or a membership. Other frames are ignored."""
        if meta.kind is FrameKind.LOG_START:
            self.log_starts.append((meta.at, read_log_start(frame)))
        elif meta.kind is FrameKind.MEMBERSHIP:
            payload = bytes(frame_payload(frame, decode_header(frame)))
            self.memberships.append((meta.at, payload))

    def term_at(self, index: LogIndex) -> Term:
        """Return the term of a frame in the log."""
        return self.terms[bisect_right(self.terms, index, key=_index) - 1][1]

    def cut(self, from_index: LogIndex) -> None:
        """Forget frames at or above `from_index`."""
        while self.terms and self.terms[-1][0] >= from_index:
            self.terms.pop()
        self.log_starts = [mark for mark in self.log_starts if mark[0] < from_index]
        self.memberships = [mark for mark in self.memberships if mark[0] < from_index]

    def forget_terms(self, upto: LogIndex) -> None:
        """Let all frames up to `upto` count as frames of its term."""
        run = bisect_right(self.terms, upto, key=_index) - 1
        if run > 0:
            self.terms[: run + 1] = [(self.terms[0][0], self.terms[run][1])]

    def start_at(self, first: LogIndex) -> None:
        """Forget frames below `first`, except the newest membership, which stays in effect."""
        run = bisect_right(self.terms, first, key=_index) - 1
        if run >= 0:
            self.terms[: run + 1] = [(first, self.terms[run][1])]
        below = bisect_right(self.memberships, LogIndex(first - 1), key=_index)
        del self.memberships[: max(0, below - 1)]

    def committed(self, index: LogIndex) -> None:
        """Forget all log starts up to `index` except the newest."""
        while len(self.log_starts) > 1 and self.log_starts[1][0] <= index:
            del self.log_starts[0]


def _index(mark: tuple[LogIndex, object]) -> LogIndex:
    return mark[0]


def read_log_start(frame: Bytes) -> RecordOffset:
    """Return the offset in a LOG_START frame. Raises `CorruptRecord`."""
    offset = unpack_body(bytes(frame_payload(frame, decode_header(frame))))
    if not isinstance(offset, int):
        raise CorruptRecord("a log start is an offset", have=type(offset).__name__)
    return RecordOffset(offset)
