"""Serves reads of event streams at a leader: by name, by prefix, and lists of names."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.broker.events.indexer import Frames, VersionRange, find_all, frames_of_prefix
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.index_file import IndexDamaged
from aegis_cluster.errors import AegisError, Corruption, OffsetOutOfRange, StreamHeld
from aegis_cluster.wire.event_frames import NO_STREAM, SETTINGS_PREFIX
from aegis_cluster.wire.messages.events import PrefixRead, Span, StreamRead, StreamsListed

if TYPE_CHECKING:
    from aegis_cluster.broker.events.indexer import Indexer, StreamFrames
    from aegis_cluster.broker.events.recent import RecentSpans
    from aegis_cluster.broker.events.stream_index import StreamIndex
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.wire.messages.events import ListStreams, ReadPrefix, ReadStream

SHORT_LOG = 64
"""So few records cost less to read than to look up."""


class Reads:
    """Reads of one partition, which share a confirmation of its leadership and their frames."""

    def __init__(
        self,
        partition: Partition,
        bytes_max: int,
        recent: RecentSpans | None,
        answer: Callable[[list[StreamRead | StreamHeld], bytes], None],
    ) -> None:
        self._partition = partition
        self._state_machine = partition.state.of(EventStateMachine)
        self._frames = Frames(partition.log, bytes_max)
        self._kept_from = partition.log_start_offset
        """Earlier events have expired, even if their files still wait for a snapshot or backup."""
        self._recent = recent
        self._answer = answer
        self._results: list[StreamRead | StreamHeld] = []
        self._missed: list[tuple[VersionRange, StreamRead]] = []
        """The reads that need the index, with their results so far."""
        self._index = 0
        """The last frame that they need."""

    def run(
        self,
        reads: Sequence[ReadStream],
        indexer: Indexer,
        refuse: Callable[[AegisError], None],
        set_aside: Callable[[int], None],
    ) -> None:
        """Answer the reads.

        set_aside: gets the bytes that the helper thread may read.
        """
        stable = self._partition.last_stable_offset
        time_ms = max(0, self._partition.time.wall_ms())
        try:
            self._results = [self._begin_read(read, stable, time_ms) for read in reads]
        except Corruption as error:
            refuse(self._partition.integrity.unreadable(error))
            return
        if self._missed:
            set_aside(max(0, self._frames.bytes_left))
            find = partial(find_all, self._frames, [wanted for wanted, _ in self._missed])
            indexer.read(self._partition, self._index, find, self._found, refuse)
        else:
            self._found([])

    def _begin_read(self, asked: ReadStream, stable: int, time_ms: int) -> StreamRead | StreamHeld:
        state_machine = self._state_machine
        name = asked.stream
        # An open transaction holds (locks) the streams that it has appended to.
        if state_machine.is_held(name):
            # The transaction may be committed already, and a client may have seen that elsewhere.
            return StreamHeld(f"Stream {name!r} is held by a transaction; ask again.")
        last, before, deleted = _head(state_machine, name)
        state = state_machine.stream(name)
        settings = state_machine.settings(name)
        # A stream's settings, such as its truncation, are events of a companion stream.
        has_settings = state_machine.stream(SETTINGS_PREFIX + name) is not None
        result = StreamRead(
            last=last,
            before=before,
            deleted=deleted,
            following=None,
            spans=(),
            stable=stable,
            deleted_before=settings.before,
            time_ms=time_ms,
            stamp=state_machine.stamp,
            has_settings=has_settings,
        )
        low, high = _range(before, last, asked)
        if state is None or deleted or low > high or (has_settings and asked.unless_settings):
            return result
        oldest = 0
        if settings.max_age_ms is not None:
            oldest = max(0, self._partition.time.ago(settings.max_age_ms))
        # Up to this index, compaction may have removed the stream's deleted events.
        gaps_to = self._partition.snapshot.state_index if has_settings else 0
        wanted = VersionRange(name, low, high, asked.backwards, oldest, gaps_to)
        found = None if self._recent is None else self._recent.find(self._frames, wanted)
        if found is None:
            self._missed.append((wanted, result))
            self._index = max(self._index, state.index)
        else:
            _fill(result, wanted, found, self._kept_from)
        return result

    def _found(self, all_found: list[StreamFrames]) -> None:
        for (wanted, result), found in zip(self._missed, all_found, strict=True):
            _fill(result, wanted, found, self._kept_from)
            if self._recent is not None:
                self._recent.add(found.spans)
        self._answer(self._results, b"".join(self._frames.taken.values()))


def _fill(result: StreamRead, wanted: VersionRange, found: StreamFrames, kept_from: int) -> None:
    spans = found.spans
    result.spans = tuple(
        [
            Span(first=span.first, count=span.count, offset=span.offset)
            for span in spans
            if span.offset >= kept_from
        ]
    )
    if found.complete:
        return
    if wanted.backwards:
        result.following = spans[-1].first - 1 if spans else wanted.high
    else:
        result.following = spans[-1].last + 1 if spans else wanted.low


def _head(state_machine: EventStateMachine, name: str) -> tuple[int, int, int]:
    """Return the last and the first visible version, and 1 if soft-deleted, 2 if tombstoned."""
    state = state_machine.stream(name)
    settings = state_machine.settings(name)
    last = NO_STREAM if state is None else state.version
    return last, settings.first_shown(last), 2 if settings.tombstone else int(settings.deleted)


def _range(before: int, last: int, asked: ReadStream) -> tuple[int, int]:
    """Return the lowest and highest version of an answer. If the first is higher, there is none."""
    start = asked.start
    limit = asked.limit
    if asked.backwards:
        high = last if start is None else min(start, last)
        low = before if limit is None else max(before, high - limit + 1)
        return low, high
    low = before if start is None else max(start, before)
    return low, last if limit is None else min(last, low + limit - 1)


def list_streams(
    indexer: Indexer, partition: Partition, exchange: Exchange, asked: ListStreams
) -> None:
    """Answer with the next names in the index, without streams that show no event."""
    state_machine = partition.state.of(EventStateMachine)
    log = partition.log
    start = partition.log_start_offset
    try:
        kept_from = log.index_of_offset(start) if start > log.begin.offset else log.first_index
    except Corruption as error:
        exchange.refuse(partition.integrity.unreadable(error))
        return

    def find(index: StreamIndex) -> list[str]:
        return index.names(log.log_id, asked.prefix, asked.after, asked.limit)

    def shown(names: list[str]) -> list[tuple[str, int, int]]:
        rows = []
        for name in names:
            last, before, deleted = _head(state_machine, name)
            state = state_machine.stream(name)
            if state is not None and state.index >= kept_from and not deleted:
                rows.append((name, last, before))
        return rows

    def answer(names: list[str]) -> None:
        try:
            rows = shown(names)
        except Corruption as error:
            exchange.refuse(partition.integrity.unreadable(error))
            return
        following = names[-1] if len(names) == asked.limit else None
        exchange.reply(StreamsListed(streams=rows, following=following, stamp=state_machine.stamp))

    indexer.read(partition, partition.applied, find, answer, exchange.refuse)


def read_prefix(
    indexer: Indexer, partition: Partition, exchange: Exchange, asked: ReadPrefix
) -> None:
    """Answer with the frames that hold some streams, unless reading the log costs as little."""
    partition.check_fetch(asked.offset, asked.fingerprint)
    if any(frame > partition.applied for frame in asked.frames):
        raise OffsetOutOfRange("A read names a frame that is not committed.")
    log = partition.log
    stable = partition.last_stable_offset
    if not asked.frames and stable - asked.offset <= SHORT_LOG:
        exchange.reply(PrefixRead(end=asked.offset, frames=[], is_last=True), [b""])
        return

    def find(index: StreamIndex) -> tuple[int, list[int], bytes]:
        end: int = asked.offset
        frames = list(asked.frames)
        if not frames:
            end, frames = index.frames(log.log_id, asked.prefix, asked.is_name, end, stable)
        try:
            count, data = frames_of_prefix(log, frames, asked.prefix, asked.bytes_max)
        except IndexDamaged as error:
            if asked.frames:  # the client's list says nothing about this index
                raise OffsetOutOfRange(f"A read names a wrong frame: {error}.") from None
            raise
        return end, frames[count:], data

    def answer(found: tuple[int, list[int], bytes]) -> None:
        try:  # retention may have removed entries meanwhile
            partition.check_fetch(asked.offset)
        except AegisError as error:
            exchange.refuse(error)
        else:
            end, rest, data = found
            exchange.reply(
                PrefixRead(end=end, frames=rest, is_last=end in (asked.offset, stable)), [data]
            )

    indexer.read(partition, partition.applied, find, answer, exchange.refuse)
