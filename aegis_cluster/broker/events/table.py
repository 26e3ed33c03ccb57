"""The event streams of one partition: their versions, their settings, and the newest event ids.

The idea: every replica builds the same table from committed frames. A leader decides on the table
together with the *overlay*, which holds its uncommitted appends (the `_ahead` fields). An answer
that depends on the overlay, even a refusal, waits for the commit of that entry.

A transaction's append *holds* its streams until the marker is written, including streams that are
only conditions (version checks without events). Nothing else is appended to them in the meantime.
So its versions are known when it is prepared, and never change.

An append to `SETTINGS_PREFIX` + a stream's name changes that stream's settings; its `marks` are
the changes.

The rule it protects: the versions of a stream start at 0 and have no gap, only one append gets each
version, and a remembered event id is never stored twice in its stream.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from aegis_cluster.broker.events.committed import CommittedStreams
from aegis_cluster.broker.events.known_ids import keys_of
from aegis_cluster.broker.events.repeats import StoredEvent
from aegis_cluster.broker.events.rows import (
    DEFAULT_STREAM_SETTINGS,
    AppendedEvents,
    PreparedAppends,
    StreamSettings,
    StreamState,
)
from aegis_cluster.broker.replica.state_machine import LocalState, SliceLoader
from aegis_cluster.errors import (
    InvalidBatch,
    InvariantBroken,
    Refused,
    StreamDeleted,
    StreamHeld,
    WrongExpectedVersion,
    invariant,
)
from aegis_cluster.ids import LogIndex, ProducerId, RecordOffset
from aegis_cluster.limits import EVENT_IDS_REMEMBERED
from aegis_cluster.wire.event_frames import (
    ANY,
    BEFORE,
    DELETED,
    EVENT_ID_BYTES,
    EXISTS,
    MAX_AGE_MS,
    MAX_COUNT,
    NO_STREAM,
    SETTINGS_PREFIX,
    TOMBSTONE,
    StreamEvents,
    read_annotation,
)
from aegis_cluster.wire.layout import CONTROL_BIT, TRANSACTIONAL_BIT

if TYPE_CHECKING:
    from aegis_cluster.broker.events.backing import TableStorage
    from aegis_cluster.broker.replica.state_machine import RestorePoint
    from aegis_cluster.storage.compaction.job import HiddenEventFilter
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.markers import Marker
    from aegis_cluster.wire.messages.events import StreamAppend

SLICE_ROWS = 2_000
"""The rows in one slice of a snapshot, which take about a millisecond."""


class _Event(NamedTuple):
    """One event, by its number among those that were appended together."""

    known: AppendedEvents
    number: int

    @property
    def version(self) -> int:
        return self.known.first + self.number


class AppendDecision(NamedTuple):
    """The decision on an append.

    numbered: append these events.
    known: they are already stored; return the earlier result.
    error: refuse the append.
    wait_for: send an answer that appends nothing once this index is committed (0: at once).
    """

    numbered: tuple[StreamEvents, ...] = ()
    known: tuple[AppendedEvents, ...] = ()
    error: Refused | None = None
    wait_for: LogIndex = LogIndex(0)


class EventStateMachine:
    """The streams of one partition of a user's topic. It costs nothing while there are no events.

    Leaders call `decide` and `appended`, and every replica calls `apply`. After `attach`, queries
    and decisions may read the disk, and raise `Corruption`.
    """

    def __init__(self, *, remembered: int = EVENT_IDS_REMEMBERED) -> None:
        self.remembered = remembered
        self.backing: TableStorage | None = None
        self._table = CommittedStreams(None, remembered)
        self._ahead: dict[str, StreamState] = {}
        self._ahead_settings: dict[str, tuple[StreamSettings, LogIndex]] = {}
        self._ahead_known: dict[bytes, AppendedEvents] = {}
        self._ahead_prepared: dict[ProducerId, PreparedAppends] = {}
        self._ahead_held: set[str] = set()

    def attach(self, backing: TableStorage) -> None:
        """Let the tables use the disk. Call this before anything is loaded or applied."""
        self.backing = backing
        self._table = CommittedStreams(backing, self.remembered)

    def maintain(self) -> bool:
        """Do a step of writing or merging the tables, and return whether more is due."""
        return self._table.maintain()

    def free_memory(self) -> bool:
        """Move the rows of the tables to disk, and return whether any were written."""
        return self._table.free_memory()

    # ---- queries

    @property
    def is_empty(self) -> bool:
        """Whether no event was ever applied here."""
        return self._table.streams.is_empty

    @property
    def rows_in_memory(self) -> int:
        return sum([table.rows_in_memory for table in self._table.tables])

    @property
    def rows_on_disk(self) -> int:
        return sum([ref.rows for ref in self._table.runs])

    @property
    def stamp(self) -> int:
        """The highest committed hybrid logical timestamp; see `sequencer`."""
        return self._table.stamp

    def stream(self, name: str) -> StreamState | None:
        """Return the committed state of a stream."""
        return self._table.streams.get(name)

    def settings(self, name: str) -> StreamSettings:
        """Return the committed settings of a stream."""
        return self._table.settings.get(name) or DEFAULT_STREAM_SETTINGS

    @property
    def hidden_events(self) -> int:
        """The number of events in all streams that are hidden (logically deleted), except by
        age."""
        return self._table.hidden_events

    @property
    def has_max_ages(self) -> bool:
        """Whether any stream hides events by their age."""
        return bool(self._table.max_ages)

    def hidden(self, ago: Callable[[int], int]) -> HiddenEventFilter:
        """Return which committed events are hidden.

        ago: converts an age to an append time of this log.
        """
        return self._table.hidden(ago)

    def is_held(self, name: str) -> bool:
        """Whether a committed append to this stream belongs to an open transaction."""
        return name in self._table.held

    def prepared_by(self, producer: ProducerId) -> PreparedAppends | None:
        """Return what a producer's open transaction has appended here, committed or not."""
        return self._ahead_prepared.get(producer) or self._table.prepared.get(producer)

    # ---- on the leader

    def decide(
        self, appends: Sequence[StreamAppend], *, transaction: bool = False
    ) -> AppendDecision:
        """Decide on an append, by the committed and uncommitted state. It succeeds or fails as a
        whole.

        transaction: `numbered` also includes the streams that are only conditions, so that they are
            held.
        """
        names = [append.stream for append in appends]
        if len(set(names)) != len(names):
            return AppendDecision(error=InvalidBatch("An append names a stream twice."))
        known = self._all_known(appends)
        if known:
            return AppendDecision(known=known, wait_for=max(events.index for events in known))
        for append in appends:
            decision = self._check(append)
            if decision is not None:
                return decision
        wanted = (append for append in appends if append.ids or transaction)
        return AppendDecision(numbered=tuple(map(self._numbered, wanted)))

    def obstacles(self, appends: Sequence[StreamAppend]) -> list[int]:
        """Return the numbers of those appends that would not be stored if they came alone."""
        return [number for number, append in enumerate(appends) if self._check(append) is not None]

    def stored_events(self, appends: Sequence[StreamAppend]) -> list[StoredEvent]:
        """Return where those events are whose ids are known, in their order."""
        found = (
            self._find(append.stream, append.ids[at : at + EVENT_ID_BYTES])
            for append in appends
            for at in range(0, len(append.ids), EVENT_ID_BYTES)
        )
        return [
            StoredEvent(event.known.stream, event.version, event.known.offset, event.number)
            for event, _ in filter(None, found)
        ]

    def _state(self, name: str) -> StreamState | None:
        return self._ahead.get(name) or self._table.streams.get(name)

    def _settings_ahead(self, name: str) -> StreamSettings:
        ahead = self._ahead_settings.get(name)
        return ahead[0] if ahead is not None else self.settings(name)

    def _depends_on(self, name: str) -> LogIndex:
        """Return the index of the newest uncommitted entry that affects a stream."""
        ahead = self._ahead.get(name)
        settings = self._ahead_settings.get(name)
        return LogIndex(max(ahead.index if ahead else 0, settings[1] if settings else 0))

    def _all_known(self, appends: Sequence[StreamAppend]) -> tuple[AppendedEvents, ...]:
        """Return the stored events if all of them are there already, or else nothing."""
        known = []
        for append in appends:
            if append.ids:
                if (events := self._where(append)) is None:
                    return ()
                known.append(events)
        return tuple(known)

    def _where(self, append: StreamAppend) -> AppendedEvents | None:
        """Return one stream's events if they are stored in this order with no gap."""
        first = self._find(append.stream, append.ids[:EVENT_ID_BYTES])
        if first is None:
            return None
        start, index = first
        version = start.version
        offset = RecordOffset(start.known.offset + start.number)
        for number, position in enumerate(range(0, len(append.ids), EVENT_ID_BYTES)):
            event = self._find(append.stream, append.ids[position : position + EVENT_ID_BYTES])
            if event is None or event[0].version != version + number:
                return None
            index = max(index, event[1])
        return AppendedEvents(
            append.stream, version, append.ids, index, offset, start.known.time_ms
        )

    def _find(self, stream: str, event_id: bytes) -> tuple[_Event, LogIndex] | None:
        key = event_id + stream.encode()
        known = self._ahead_known.get(key) or self._table.known.find(key)
        return None if known is None else (_event_of(event_id, known), known.index)

    def _check(self, append: StreamAppend) -> AppendDecision | None:
        """Return the refusal of an append, or None if it is allowed."""
        name = append.stream
        state = self._state(name)
        settings = self._settings_ahead(name)
        error: Refused | None = None
        if name in self._table.held or name in self._ahead_held:
            return AppendDecision(error=_held(name))
        if settings.tombstone and append.ids:
            error = StreamDeleted(
                f"Stream {name!r} was deleted permanently and takes no more events. Use another"
                " name.",
                stream=name,
            )
        elif not _is_met(append.expected, state, settings):
            error = _wrong_version(append, state, settings)
        else:
            error = self._repeated_id(append, state)
        return (
            None if error is None else AppendDecision(error=error, wait_for=self._depends_on(name))
        )

    def _hides_events(self, append: StreamAppend) -> bool:
        """Whether an append deletes or limits a stream that exists."""
        name = append.stream.removeprefix(SETTINGS_PREFIX)
        return bool(append.marks) and self._state(name) is not None

    def _repeated_id(self, append: StreamAppend, state: StreamState | None) -> Refused | None:
        seen = set()
        for position in range(0, len(append.ids), EVENT_ID_BYTES):
            event_id = append.ids[position : position + EVENT_ID_BYTES]
            if event_id in seen:
                return InvalidBatch(f"An append to {append.stream!r} has an event id twice.")
            seen.add(event_id)
            event = None if state is None else self._find(append.stream, event_id)
            if event is not None:
                return _id_taken(append, event_id, event[0], state)
        return None

    def _numbered(self, append: StreamAppend) -> StreamEvents:
        state = self._state(append.stream)
        first = 0 if state is None else state.version + 1
        marks = append.marks
        if marks is not None:
            name = append.stream.removeprefix(SETTINGS_PREFIX)
            self.settings(name)  # now cached, so `appended` cannot fail to read them
            if marks.get(DELETED):
                deleted_stream = self._state(name)
                marks = {
                    **marks,
                    BEFORE: 0 if deleted_stream is None else deleted_stream.version + 1,
                }
        return StreamEvents(append.stream, first, append.ids, marks)

    def appended(
        self,
        numbered: Sequence[StreamEvents],
        *,
        index: LogIndex,
        offset: RecordOffset,
        time_ms: int,
        producer: ProducerId | None = None,
    ) -> None:
        """Record what the leader has just appended.

        producer: set for a transaction's append.
        """
        if producer is not None:
            self._ahead_prepared[producer] = PreparedAppends(
                tuple(numbered), index, offset, time_ms
            )
            self._ahead_held.update(events.stream for events in numbered)
            return
        for events in numbered:
            stream, first, ids, _ = events
            count = len(ids) // EVENT_ID_BYTES
            self._ahead[stream] = StreamState(first + count - 1, index)
            known = AppendedEvents(stream, first, ids, index, offset, time_ms)
            for key in keys_of(known):
                self._ahead_known[key] = known
            offset = RecordOffset(offset + count)
            name, settings = _decided(events, self._settings_ahead)
            if settings is not None:
                self._ahead_settings[name] = (settings, index)

    def leadership_lost(self) -> None:
        """Discard the uncommitted state."""
        self._ahead.clear()
        self._ahead_settings.clear()
        self._ahead_known.clear()
        self._ahead_prepared.clear()
        self._ahead_held.clear()

    # ---- on every replica

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        """Apply one committed frame.

        data: its annotation, the metadata that lists its streams and versions.
        """
        if batch is not None and batch.attributes & CONTROL_BIT:
            return
        streams, stamp, _ = read_annotation(data, header.time_ms)
        self._table.stamp = max(self._table.stamp, stamp)
        if batch is None:
            return
        offset = RecordOffset(batch.base_offset)
        if batch.attributes & TRANSACTIONAL_BIT:
            prepared = PreparedAppends(tuple(streams), header.index, offset, header.time_ms)
            self._prepare(ProducerId(batch.producer_id), prepared)
            return
        self._apply_all(streams, header.index, offset, header.time_ms)

    def _prepare(self, producer: ProducerId, prepared: PreparedAppends) -> None:
        invariant(producer not in self._table.prepared, "a transaction appends once in a partition")
        for events in prepared.streams:
            if events.stream in self._table.held:
                raise InvariantBroken("a stream is held once", stream=events.stream)
        self._table.prepare(producer, prepared)
        ahead = self._ahead_prepared.get(producer)
        if ahead is not None and ahead.index <= prepared.index:
            del self._ahead_prepared[producer]
        if self._ahead_held:
            self._ahead_held.difference_update(events.stream for events in prepared.streams)

    def transaction_ended(self, header: FrameHeader, marker: Marker) -> None:
        """Apply a marker: the producer's prepared events are now committed or discarded."""
        prepared = self._table.end(ProducerId(marker.producer_id))
        if prepared is not None and marker.committed:
            events = [stream for stream in prepared.streams if stream.ids]
            self._apply_all(events, header.index, prepared.offset, prepared.time_ms)

    def _apply_all(
        self, streams: Sequence[StreamEvents], index: LogIndex, offset: RecordOffset, time_ms: int
    ) -> None:
        table = self._table
        at = int(offset)
        for events in streams:
            stream, first, ids, _ = events
            state = table.streams.get(stream)
            name = stream
            if first != (0 if state is None else state.version + 1):
                raise InvariantBroken("a version was left out or given twice", stream=stream)
            count = len(ids) // EVENT_ID_BYTES
            table.streams.put(stream, StreamState(first + count - 1, index))
            known = AppendedEvents(stream, first, ids, index, RecordOffset(at), time_ms)
            keys = table.known.add(known)
            if stream.startswith(SETTINGS_PREFIX) or table.settings.get(stream) is not None:
                name, settings = _decided(events, self.settings)
                if settings is not None:
                    table.settings.put(name, settings)
                table.update_hiding(name)
            if self._ahead:
                self._drop_ahead(stream, name, index, keys)
            at += count
        table.known.expire()
        table.note_changes(len(streams))

    def _drop_ahead(self, stream: str, subject: str, index: LogIndex, keys: list[bytes]) -> None:
        """Remove a committed append from the overlay.

        subject: the stream whose settings the append may have changed.
        """
        ahead = self._ahead.get(stream)
        if ahead is not None and ahead.index <= index:
            del self._ahead[stream]
        decided = self._ahead_settings.get(subject)
        if decided is not None and decided[1] <= index:
            del self._ahead_settings[subject]
        for key in keys:
            self._ahead_known.pop(key, None)

    # ---- snapshots

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return ()

    def restored(self, restore: RestorePoint) -> None:
        return

    def slices(self) -> Iterator[list[Any]]:
        """Yield the committed table as it is at the time of the call, in slices of limited size."""
        return self._table.portable_slices(SLICE_ROWS)

    def local_state(self) -> LocalState:
        """Capture the committed table for this replica's next snapshot."""
        if self.backing is not None:
            self.backing.unsaved_rows = 0
        return _local_state(self._table)

    def loader(self) -> SliceLoader:
        table = CommittedStreams(self.backing, self.remembered)
        writes_runs = self.backing is not None and self.backing.may_write
        local_state = partial(_local_state, table) if writes_runs else None
        return SliceLoader(table.add, partial(self.replace, table), local_state)

    def replace(self, table: CommittedStreams) -> None:
        """Replace the state with that of a snapshot."""
        table.finish_loading()
        self._table = table
        self.leadership_lost()


def _local_state(table: CommittedStreams) -> LocalState:
    return LocalState(table.local_slices(SLICE_ROWS), table.runs)


def _event_of(event_id: bytes, known: AppendedEvents) -> _Event:
    ids = known.ids
    for number in range(len(ids) // EVENT_ID_BYTES):
        if ids[number * EVENT_ID_BYTES : (number + 1) * EVENT_ID_BYTES] == event_id:
            return _Event(known, number)
    raise InvariantBroken("a remembered event id is among those it was appended with")


def _is_met(expected: int, state: StreamState | None, settings: StreamSettings) -> bool:
    """Whether a stream is in the state that an append expects."""
    version = NO_STREAM if state is None else state.version
    is_there = state is not None and not settings.deleted and not settings.tombstone
    if expected == ANY:
        return True
    if expected == EXISTS:
        return is_there
    if expected == NO_STREAM:
        return not is_there
    return is_there and version == expected


def _held(name: str) -> StreamHeld:
    return StreamHeld(
        f"Stream {name!r} is held by a transaction that is about to end; ask again.", stream=name
    )


def _wrong_version(
    append: StreamAppend, state: StreamState | None, settings: StreamSettings
) -> WrongExpectedVersion:
    have = NO_STREAM if state is None else state.version
    wanted = {EXISTS: "to exist", NO_STREAM: "not to exist"}.get(
        append.expected, f"to be at version {append.expected}"
    )
    is_at = "does not exist" if state is None else f"is at version {have}"
    if settings.deleted or settings.tombstone:
        is_at = f"was deleted at version {have}"
    return WrongExpectedVersion(
        f"Stream {append.stream!r} was expected {wanted}, and {is_at}; nothing was appended. Load"
        " it, decide again, append.",
        stream=append.stream,
        expected=append.expected,
        actual=have,
    )


def _id_taken(
    append: StreamAppend, event_id: bytes, event: _Event, state: StreamState | None
) -> WrongExpectedVersion:
    return WrongExpectedVersion(
        f"An event of this append is version {event.version} of {append.stream!r} already,"
        " together with others; nothing was appended. Give each event an id of its own.",
        stream=append.stream,
        expected=append.expected,
        actual=NO_STREAM if state is None else state.version,
        event_id=event_id.hex(),
    )


def _decided(
    events: StreamEvents, settings_of: Callable[[str], StreamSettings]
) -> tuple[str, StreamSettings | None]:
    """Return the stream that a frame changes, and its new settings if they change.

    An append to a deleted stream starts it again, above the hidden events.
    """
    if not events.stream.startswith(SETTINGS_PREFIX):
        old = settings_of(events.stream)
        if not old.deleted:
            return events.stream, None
        return events.stream, old._replace(deleted=False)
    name = events.stream.removeprefix(SETTINGS_PREFIX)
    marks = events.marks or {}
    old = settings_of(name)
    return name, StreamSettings(
        max(old.before, marks.get(BEFORE) or 0),  # logs of older releases may contain None
        bool(marks.get(DELETED, old.deleted)),
        bool(marks.get(TOMBSTONE, old.tombstone)),
        marks.get(MAX_COUNT, old.max_count),
        marks.get(MAX_AGE_MS, old.max_age_ms),
    )
