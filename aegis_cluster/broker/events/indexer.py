"""Updates a shard's stream index from its logs, and reads streams through it.

The index maps the versions of event streams to frames. A frame's annotation lists its streams, and
a `VersionSpan` is the consecutive events of one stream in one frame.

The idea: the index is only updated from the log, never from memory. A helper thread reads a chunk
of the log, turns its annotations into rows, and writes these together with its progress. This also
covers restarts, new replicas and a lost index file.

The rule it protects: an answer contains every requested version, each from a frame whose own
annotation confirms it. If the index does not match the log, it is deleted and rebuilt.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.broker.events.stream_index import StreamIndex, VersionSpan
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.index_file import IndexDamaged, IndexUnavailable
from aegis_cluster.errors import AegisError, Corruption, NotReady, OffsetOutOfRange, Throttled
from aegis_cluster.ids import LogId, LogIndex
from aegis_cluster.limits import EVENT_READS_WAITING_MAX, MIB
from aegis_cluster.wire.event_frames import (
    EVENT_ID_BYTES,
    decode_annotation,
    decode_committed,
    find_events,
)
from aegis_cluster.wire.frame import (
    FrameHeader,
    FrameKind,
    decode_header,
    frame_annotation,
    frame_payload,
    iter_frames,
)
from aegis_cluster.wire.layout import CONTROL_BIT, TRANSACTIONAL_BIT, batch_header

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.integrity import RunInThread
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.storage.log.partition_log import PartitionLog

INDEX_BYTES: Final = 1 * MIB
"""The size of the chunk of a log that is read and indexed at once."""
INDEX_EVERY_TICKS: Final = 20
"""Without a reader, new frames wait up to this long. A transaction of the index writes each of its
pages once, so a few large ones cost less than many small ones."""
REMOVED_STREAMS: Final = 1_000
"""The streams whose removed events leave the index at once. Reads are served in between."""
REBUILDS_MAX: Final = 2
"""The most rebuilds for one read. If a new index does not match either, another won't help."""

log_ = logging.getLogger(__name__)


class VersionRange(NamedTuple):
    """A request for versions low … high (inclusive) of a stream that are not older than a time."""

    stream: str
    low: int
    high: int
    backwards: bool
    not_before_ms: int
    gaps_to: int = 0
    """If the stream was ever truncated or deleted: the index up to which their frames may be
    gone."""


class StreamFrames(NamedTuple):
    """The result of a read.

    spans: in the requested order.
    complete: false if something was left out because of the size limit.
    """

    spans: list[VersionSpan]
    complete: bool


class Frames:
    """The frames of one answer by their indexes, each once however many streams it holds."""

    def __init__(self, log: PartitionLog, bytes_max: int) -> None:
        self.log = log
        self.bytes_left = bytes_max
        self.taken: dict[int, bytes] = {}

    def take(self, index: int, frame: bytes) -> None:
        if index not in self.taken:
            self.taken[index] = frame
            self.bytes_left -= len(frame)


class Indexer:
    """The stream index of one shard.

    `read` answers once the index is up to date for the request. `tick` keeps the index up to date.
    """

    def __init__(
        self, partitions: Mapping[LogId, Partition], run_in_thread: RunInThread, path: str | None
    ) -> None:
        self._partitions = partitions
        self._run_in_thread = run_in_thread
        self._index = StreamIndex(path)
        self._done: dict[LogId, int] = {}
        """The last indexed frame of each partition, as far as it is known here."""
        self._lost = 0
        """How many times the index was deleted. Progress from before the last time is not valid."""
        self._behind: dict[LogId, Partition] = {}
        """Partitions with new frames that the index may lack."""
        self._catching_up: set[LogId] = set()
        """Partitions whose last chunk ended before their last applied frame."""
        self._starts: dict[LogId, int] = {}
        """The first frame of each log when the entries before it were last deleted."""
        self._ticks = 0
        self._running: set[LogId] = set()
        self._waiting: defaultdict[LogId, list[tuple[int, Callable[[AegisError | None], None]]]]
        self._waiting = defaultdict(list)

    # ---- reads

    def read(
        self,
        partition: Partition,
        index: int,
        find: Callable[[StreamIndex], Any],
        answer: Callable[[Any], None],
        refuse: Callable[[AegisError], None],
        tries: int = REBUILDS_MAX,
    ) -> None:
        """Run `find` in the helper thread once the frame `index` is indexed, and answer with its
        result. It runs again with a new index if it raises `IndexDamaged`."""

        def ready(error: AegisError | None) -> None:
            if error is not None:
                refuse(error)
            else:
                self._later(partial(find, self._index), partial(done, self._lost))

        def done(lost: int, result: object) -> None:
            if self._partitions.get(partition.log_id) is not partition:
                refuse(_partition_gone_error())
            elif isinstance(result, IndexDamaged) and tries:
                self._start_over(result, lost)
                self.read(partition, index, find, answer, refuse, tries - 1)
            elif isinstance(result, Exception):
                refuse(_failed(partition, result))
            else:
                answer(result)

        if self._done.get(partition.log_id, 0) >= index:
            ready(None)
        elif sum(map(len, self._waiting.values())) >= EVENT_READS_WAITING_MAX:
            refuse(Throttled("Too many reads of streams wait here for the index; try again."))
        else:
            self._waiting[partition.log_id].append((index, ready))
            self._follow(partition)

    def advanced(self, partition: Partition) -> None:
        """Note that a partition has applied new frames, which `tick` indexes."""
        self._behind[partition.log_id] = partition
        if self._done.get(partition.log_id, 0) > partition.applied:  # it was opened anew
            del self._done[partition.log_id]

    def removed(self, log_id: LogId, events: Mapping[str, tuple[int, int]]) -> None:
        """Delete the entries of frames that compaction has removed; see `CompactionResult`."""
        self._remove(log_id, [(stream, first, frame) for stream, (first, frame) in events.items()])

    def _remove(self, log_id: LogId, rows: list[tuple[str, int, int]]) -> None:
        some = rows[-REMOVED_STREAMS:]
        del rows[-REMOVED_STREAMS:]
        if some:
            remove = partial(self._index.remove, log_id, some)
            self._later(remove, lambda _: self._remove(log_id, rows))

    def _follow_start(self, log_id: LogId, log: PartitionLog) -> None:
        """Delete the entries of frames that retention has deleted, once they are a fifth of all."""
        first = log.first_index
        if 4 * (first - self._starts.get(log_id, 1)) > log.last_index - first + 1:
            self._starts[log_id] = first
            self._free(partial(self._index.remove_before, log_id, first))

    def tick(self) -> None:
        """Index the logs that have grown, and remove partitions that no longer exist."""
        gone = [
            log_id for log_id in {*self._done, *self._waiting} if log_id not in self._partitions
        ]
        for log_id in sorted(gone):
            self._done.pop(log_id, None)
            self._starts.pop(log_id, None)
            self._answer(log_id, _partition_gone_error())
            self._free(partial(self._index.forget, log_id))
        self._ticks += 1
        for log_id, partition in list(self._behind.items()):
            if not self._lacks(partition):
                del self._behind[log_id]
            elif self._is_due(log_id):
                self._follow(partition)

    def _is_due(self, log_id: LogId) -> bool:
        return (
            (self._ticks + log_id) % INDEX_EVERY_TICKS == 0
            or log_id not in self._done
            or log_id in self._waiting
            or log_id in self._catching_up
        )

    def _lacks(self, partition: Partition) -> bool:
        """Whether a partition has events, and frames that are not indexed."""
        if partition.is_internal or partition.integrity.damage is not None:
            return False
        if self._partitions.get(partition.log_id) is not partition:
            return False
        is_behind = self._done.get(partition.log_id, -1) < partition.applied
        return is_behind and not partition.state.of(EventStateMachine).is_empty

    def close(self) -> None:
        """Close the index file, after the helper thread has ended."""
        self._index.file.close()

    # ---- indexing

    def _follow(self, partition: Partition) -> None:
        """Index the next chunk of a log, and continue up to its last applied frame."""
        log_id = partition.log_id
        log = partition.log
        if log_id in self._running:
            return
        self._running.add(log_id)
        self._follow_start(log_id, log)
        lost = self._lost
        applied = partition.applied

        def done(result: int | Exception) -> None:
            self._running.discard(log_id)
            self._catching_up.discard(log_id)
            if self._partitions.get(log_id) is not partition:
                # The replica was removed or reopened; `tick` starts again.
                self._answer(log_id, _partition_gone_error())
                return
            if lost != self._lost:
                self._follow(partition)
            elif isinstance(result, int):
                if result < applied:
                    self._catching_up.add(log_id)
                self._reached(partition, result)
            elif isinstance(result, IndexDamaged):
                self._start_over(result, lost)
                self._follow(partition)
            else:
                self._answer(log_id, _failed(partition, result))

        self._later(partial(_index_chunk, self._index, log, log_id, applied), done)

    def _reached(self, partition: Partition, index: int) -> None:
        log_id = partition.log_id
        moved_on = index > self._done.get(log_id, -1)
        self._done[log_id] = index
        waiting = self._waiting.pop(log_id, [])
        left = [(wanted, ready) for wanted, ready in waiting if wanted > index]
        if left:
            self._waiting[log_id] = left
        for wanted, ready in waiting:
            if wanted <= index:
                ready(None)
        if left and moved_on:
            self._follow(partition)

    def _answer(self, log_id: LogId, error: AegisError) -> None:
        for _, ready in self._waiting.pop(log_id, []):
            ready(error)

    def _later(
        self, work: Callable[[], object], done: Callable[[Any], None] = lambda _: None
    ) -> None:
        """Run `work` in the helper thread. `done` gets its result or its error; without one, the
        next use of the index shows the error."""
        self._run_in_thread(partial(_guarded, work), done)

    def _free(self, delete: Callable[[], None]) -> None:
        """Delete entries, or the whole index if the disk has no space even for that."""

        def done(lost: int, error: Exception | None) -> None:
            if error is not None:
                self._start_over(error, lost)

        self._later(delete, partial(done, self._lost))

    def _start_over(self, why: Exception, lost: int) -> None:
        """Delete the index, unless that has happened since it had the count `lost`."""
        if lost != self._lost:
            return
        self._lost += 1
        log_.warning("The index of streams is damaged and is rebuilt from the logs: %s", why)
        self._done.clear()
        self._behind.update(self._partitions)
        self._later(self._index.file.delete)


def _guarded(work: Callable[[], object]) -> object:
    try:
        return work()
    except (IndexDamaged, IndexUnavailable, AegisError) as error:
        return error


def _partition_gone_error() -> NotReady:
    return NotReady("This shard no longer has the partition; ask again.")


def _failed(partition: Partition, error: Exception) -> AegisError:
    """Record damage of the log, and return the error for a reader."""
    if isinstance(error, Corruption):
        return partition.integrity.unreadable(error)
    if isinstance(error, AegisError):
        return error
    return NotReady(f"The index of streams cannot be used now: {error}. Try again.")


def _index_chunk(index: StreamIndex, log: PartitionLog, log_id: LogId, applied: LogIndex) -> int:
    """Index the next frames of a log, and return the last indexed one."""
    done = index.progress(log_id)
    if _is_replaced(log, done, index.chain(log_id, done)):
        index.forget(log_id)
        done = 0
    if done >= applied:
        return done
    first = LogIndex(max(done + 1, log.first_index))
    try:
        chunk = log.read_range(first, applied, INDEX_BYTES)
    except OffsetOutOfRange:
        return done  # just deleted; the next tick tries again
    spans, chain = [], b""
    for position, header in iter_frames(chunk.data):
        chain = header.chain
        if header.kind is FrameKind.DATA and header.annotation_size:
            spans += _indexed(log, chunk.data, header, position)
    index.add(log_id, spans, upto=chunk.last, chain=chain)
    return chunk.last


def _is_replaced(log: PartitionLog, done: int, chain: bytes | None) -> bool:
    """Whether the log is shorter than what was indexed, or has another history."""
    if chain is None or not log.first_index <= done <= log.last_index:
        return done > log.last_index
    try:
        header = decode_header(log.read(LogIndex(done), LogIndex(done), 1).data)
    except OffsetOutOfRange:
        return False  # just deleted
    return header.index == done and header.chain != chain


def _indexed(
    log: PartitionLog, data: bytes, header: FrameHeader, position: int
) -> list[VersionSpan]:
    """Return the events that a frame adds to streams.

    Events of a transaction count once its marker is written, so a marker returns the committed
    ones.
    """
    attributes = batch_header(frame_payload(data, header, position)).attributes
    if not attributes & TRANSACTIONAL_BIT:
        return _spans_of(data, position)
    if not attributes & CONTROL_BIT:
        return []
    committed = decode_committed(frame_annotation(data, header, position))
    if committed is None or committed < log.first_index:
        return []
    return _spans_of(log.read(LogIndex(committed), LogIndex(committed), 1).data)


def _spans_of(data: bytes, position: int = 0) -> list[VersionSpan]:
    """Return the events in one frame, by its annotation."""
    header = decode_header(data, position)
    offset = int.from_bytes(frame_payload(data, header, position)[:8], "big")
    spans = []
    for stream, first, ids, _ in decode_annotation(frame_annotation(data, header, position)):
        if count := len(ids) // EVENT_ID_BYTES:  # otherwise it is only a condition of a transaction
            spans.append(VersionSpan(stream, first, count, header.index, offset))
            offset += count
    return spans


def frames_of_prefix(
    log: PartitionLog, frames: list[int], prefix: str, bytes_max: int
) -> tuple[int, bytes]:
    """Read the first of these frames; return their number and bytes. Raises `IndexDamaged`."""
    found = Frames(log, bytes_max)
    count = 0
    while count < len(frames) and found.bytes_left > 0:
        at = LogIndex(frames[count])
        data = log.read(at, at, 1).data
        if decode_header(data).kind is not FrameKind.GAP:
            if decode_header(data).kind is not FrameKind.DATA or not any(
                span.stream.startswith(prefix) for span in _spans_of(data)
            ):
                raise IndexDamaged(f"frame {at} holds no stream of {prefix!r}")
            found.take(at, data)
        count += 1
    return count, b"".join(found.taken.values())


def find_all(frames: Frames, reads: list[VersionRange], index: StreamIndex) -> list[StreamFrames]:
    """Read the frames that the index names. Raises `IndexDamaged` if they do not match it."""
    return [_find(index, frames, wanted) for wanted in reads]


def _find(index: StreamIndex, frames: Frames, wanted: VersionRange) -> StreamFrames:
    spans: list[VersionSpan] = []
    log = frames.log
    log_id = frames.log.log_id
    if wanted.not_before_ms and not wanted.backwards:
        wanted = _without_old(index, log, log_id, wanted)
        if wanted.low > wanted.high:
            return StreamFrames([], complete=True)
    rows = index.spans(log_id, wanted.stream, wanted.low, wanted.high, backwards=wanted.backwards)
    complete = True
    for span in rows:
        if span.frame < log.first_index:
            if wanted.backwards:
                break
            continue
        _check_next(spans, span, wanted)
        if frames.bytes_left <= 0 and span.frame not in frames.taken:
            complete = False
            break
        frame = _frame_of(log, span, frames.taken.get(span.frame))
        if frame is None:
            continue
        if wanted.not_before_ms and decode_header(frame).time_ms < wanted.not_before_ms:
            break  # backwards: all that remains is older
        spans.append(span)
        frames.take(span.frame, frame)
    _check_ends(spans, log, wanted, complete=complete)
    return StreamFrames(spans, complete)


def _without_old(
    index: StreamIndex, log: PartitionLog, log_id: LogId, wanted: VersionRange
) -> VersionRange:
    """Start at the first version that is not too old.

    Times only rise within a log, so a binary search finds it.
    """
    low = wanted.low
    high = wanted.high + 1
    middle = low  # usually nothing is too old
    while low < high:
        spans = list(index.spans(log_id, wanted.stream, middle, middle, backwards=False))
        if not spans and (log.first_index > 1 or wanted.gaps_to):
            low = middle + 1  # deleted with the start of the log, or by compaction
        elif spans and spans[0].last < middle and spans[0].frame < wanted.gaps_to:
            low = middle + 1
        elif not spans or not spans[0].first <= middle <= spans[0].last:
            raise IndexDamaged(f"version {middle} of {wanted.stream!r} is missing")
        elif _is_old(log, spans[0], wanted.not_before_ms):
            low = spans[0].last + 1
        else:
            high = max(low, spans[0].first)
        middle = (low + high) // 2
    return wanted._replace(low=low, not_before_ms=0)


def _is_old(log: PartitionLog, span: VersionSpan, not_before_ms: int) -> bool:
    if span.frame < log.first_index:
        return True
    frame = _frame_of(log, span)
    return frame is None or decode_header(frame).time_ms < not_before_ms


def _check_next(spans: list[VersionSpan], span: VersionSpan, wanted: VersionRange) -> None:
    """Raise `IndexDamaged` if versions are missing between two spans."""
    if spans:
        gap = spans[-1].first - span.last if wanted.backwards else span.first - spans[-1].last
        if gap != 1 and min(spans[-1].frame, span.frame) >= wanted.gaps_to:
            raise IndexDamaged(f"versions of {wanted.stream!r} at {span.first} are missing")


def _check_ends(
    spans: list[VersionSpan], log: PartitionLog, wanted: VersionRange, *, complete: bool
) -> None:
    """Raise `IndexDamaged` if versions are missing at either end.

    Versions may be missing if the log has deleted them, if they are too old, or if the next answer
    has them.
    """
    may_start_later = log.first_index > 1 or wanted.not_before_ms > 0 or wanted.gaps_to > 0
    may_end_early = not complete
    if not spans:
        fits = may_start_later or may_end_early
    else:
        low = min(spans[0].first, spans[-1].first)
        high = max(spans[0].last, spans[-1].last)
        left_low, left_high = (may_end_early, False) if wanted.backwards else (False, may_end_early)
        is_removed = max(spans[0].frame, spans[-1].frame) < wanted.gaps_to
        fits = (high >= wanted.high or left_high or is_removed) and (
            low <= wanted.low or may_start_later or left_low
        )
    if not fits:
        raise IndexDamaged(f"versions {wanted.low}-{wanted.high} of {wanted.stream!r} are missing")


def _frame_of(log: PartitionLog, span: VersionSpan, data: bytes | None = None) -> bytes | None:
    """Return the frame of a span, or None if compaction has removed it.

    data: the frame, if it was read for another stream.

    Raises `IndexDamaged` if its annotation does not match.
    """
    try:
        data = data or log.read(LogIndex(span.frame), LogIndex(span.frame), 1).data
    except OffsetOutOfRange as error:
        raise IndexDamaged(f"there is no frame {span.frame}") from error
    header = decode_header(data)
    if header.kind is FrameKind.GAP:
        return None
    before = span.offset - int.from_bytes(frame_payload(data, header)[:8], "big")
    annotation = frame_annotation(data, header) if header.kind is FrameKind.DATA else b""
    if find_events(annotation, span.stream) != (span.first, span.count, before):
        raise IndexDamaged(f"frame {span.frame} does not hold what it should of {span.stream!r}")
    return data
