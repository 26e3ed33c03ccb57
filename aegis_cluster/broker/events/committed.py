"""The committed state of a partition's event streams, and its two forms in snapshots.

The *portable* form has all rows, as every release writes and reads them; other replicas and backups
get it. The *local* form names the runs (SSTables) in the partition's directory, and has only the
rows that have changed since. Its size does not depend on the number of streams.

Events are *hidden* once their stream is deleted or truncated, until compaction removes them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.events.disk_dict import DiskDict
from aegis_cluster.broker.events.known_ids import KnownIds
from aegis_cluster.broker.events.rows import (
    NOTHING_HIDDEN,
    AppendedEvents,
    PreparedAppends,
    RemovableEvents,
    StreamSettings,
    StreamState,
)
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.storage.compaction.job import HiddenEventFilter
from aegis_cluster.storage.files.runs import key_of_name, name_of_key
from aegis_cluster.wire.event_frames import StreamEvents, stamp_at

if TYPE_CHECKING:
    from aegis_cluster.broker.events.backing import TableStorage
    from aegis_cluster.ids import ProducerId
    from aegis_cluster.storage.types import RunRef

STAMP_ROW: Final = "$stamp"
"""A snapshot has the stamp as a setting of this stream, so that releases up to 0.3 can load it."""
_STREAMS: Final = "streams"
_SETTINGS: Final = "settings"
_KNOWN: Final = "known"
_PREPARED: Final = "prepared"
_RUNS: Final = "runs"
_HIDING: Final = "hiding"


class CommittedStreams:
    """The committed state.

    remembered: the number of recent event ids that `known` keeps for deduplication.
    """

    def __init__(self, backing: TableStorage | None, remembered: int) -> None:
        self.stamp = 0  # the highest hybrid logical timestamp of an append
        self.streams: DiskDict[str, StreamState] = DiskDict(
            backing, key_of_name, _state, cache_share=1
        )
        self.settings: DiskDict[str, StreamSettings] = DiskDict(
            backing, key_of_name, _settings, cache_share=1 / 4
        )
        self.hiding: DiskDict[str, RemovableEvents] = DiskDict(
            backing, key_of_name, _hiding, cache_share=1 / 8
        )
        """The events that compaction may remove, by state and settings, for each stream that has
        hidden anything."""
        self.known = KnownIds(backing, remembered)
        self.prepared: dict[ProducerId, PreparedAppends] = {}
        """The prepared appends of open transactions, by producer."""
        self.held: set[str] = set()
        """The streams in `prepared`."""
        self.hidden_events = 0
        self.max_ages: dict[int, int] = {}
        """For each age limit in milliseconds, the number of streams that have it."""
        self.tables: list[DiskDict[Any, Any]] = [
            self.streams,
            self.settings,
            self.hiding,
            self.known.appends,
        ]
        self._backing = backing
        self._changes = 0
        self._is_local = False
        """Whether the snapshot that is being loaded has the local form."""
        self._has_stamp_row = False

    def update_hiding(self, name: str) -> None:
        """Update what a stream hides, after a change of the stream or its settings."""
        settings = self.settings.get(name)
        state = None if settings is None else self.streams.get(name)
        if settings is None or state is None:
            return
        old = self.hiding.get(name) or NOTHING_HIDDEN
        new = RemovableEvents(settings.hidden_below(state.version), settings.max_age_ms)
        if new != old:
            self.hiding.put(name, new)
            self.hidden_events += new.below - old.below
            self._count_age(new.max_age_ms, 1)
            self._count_age(old.max_age_ms, -1)

    def _count_age(self, age_ms: int | None, change: int) -> None:
        if age_ms is not None:
            self.max_ages[age_ms] = self.max_ages.get(age_ms, 0) + change
            if not self.max_ages[age_ms]:
                del self.max_ages[age_ms]

    def hidden(self, ago: Callable[[int], int]) -> HiddenEventFilter:
        """Return which events are hidden now."""
        times = {age_ms: ago(age_ms) for age_ms in self.max_ages}
        runs = tuple([run.ref for run in self.hiding.runs])
        rows = self.hiding.changed.items()
        below = {name: row.below for name, row in rows if row.below or runs}
        before_ms = {name: times[ms] for name, (_, ms) in rows if ms is not None}
        return HiddenEventFilter(below, before_ms, runs, times)

    def prepare(self, producer: ProducerId, prepared: PreparedAppends) -> None:
        self.prepared[producer] = prepared
        self.held.update(events.stream for events in prepared.streams)

    def end(self, producer: ProducerId) -> PreparedAppends | None:
        """Remove and return what a producer has prepared, and release its streams."""
        prepared = self.prepared.pop(producer, None)
        if prepared is not None:
            self.held.difference_update(events.stream for events in prepared.streams)
        return prepared

    def note_changes(self, count: int) -> None:
        """Count changed streams, and do their share of writing and merging."""
        backing = self._backing
        if backing is None:
            return
        if not self._changes:
            backing.note_use()
        self._changes += count
        per_step = backing.budget.changes_per_step
        while self._changes >= per_step:
            self._changes -= per_step
            for table in self.tables:
                table.step()

    def maintain(self) -> bool:
        """Do a step of writing and merging without a change, and return whether more is due."""
        self._changes = 0
        has_more = [table.step(is_idle=True) for table in self.tables]
        return any(has_more)

    def free_memory(self) -> bool:
        """Move the rows to disk, and return whether any were written."""
        has_written = [table.free_memory() for table in self.tables]
        return any(has_written)

    # ---- snapshots

    @property
    def runs(self) -> tuple[RunRef, ...]:
        return tuple([run.ref for table in self.tables for run in table.runs])

    def portable_slices(self, at_once: int) -> Iterator[list[Any]]:
        """Yield the state as it is at the time of the call."""
        return chain(
            map(partial(_named, _STREAMS), self.streams.stored_rows(at_once)),
            _slices(_STREAMS, list(self.streams.changed.items()), at_once),
            map(partial(_named, _SETTINGS), self.settings.stored_rows(at_once)),
            self._changed_settings(at_once),
            map(_known_slice, self.known.stored(at_once)),
            self._last_slices(at_once),
        )

    def local_slices(self, at_once: int) -> Iterator[list[Any]]:
        """Yield the state as it is at the time of the call, apart from what `runs` have."""
        if not self.runs:
            return self.portable_slices(at_once)
        numbers = [[run.ref.number for run in table.runs] for table in self.tables]
        counts = [self.known.numbers, self.hidden_events, list(self.max_ages.items())]
        return chain(
            [[_RUNS, [numbers, *counts]]],
            _slices(_STREAMS, list(self.streams.changed.items()), at_once),
            _slices(_HIDING, list(self.hiding.changed.items()), at_once),
            self._changed_settings(at_once),
            self._last_slices(at_once),
        )

    def _changed_settings(self, at_once: int) -> Iterator[list[Any]]:
        stamp = [(STAMP_ROW, StreamSettings(self.stamp))] if self.stamp else []
        return chain(
            _slices(_SETTINGS, list(self.settings.changed.items()), at_once),
            _slices(_SETTINGS, stamp, at_once),
        )

    def _last_slices(self, at_once: int) -> Iterator[list[Any]]:
        return chain(
            _slices(_KNOWN, list(self.known.appends.changed.values()), at_once),
            _slices(_PREPARED, list(self.prepared.items()), at_once),
        )

    def add(self, data: list[Any]) -> None:
        """Load a slice of either form."""
        kind, rows = data
        if kind == _RUNS:
            self._open_runs(rows)
        elif kind == _PREPARED:
            for producer, streams, *stamp in rows:
                events = tuple(StreamEvents(*fields) for fields in streams)
                self.prepare(producer, PreparedAppends(events, *stamp))
        elif kind in (_STREAMS, _SETTINGS, _HIDING, _KNOWN):
            for row in rows:
                self._add_row(kind, row)
                self.note_changes(1)
        else:
            raise CorruptRecord(f"An event store's snapshot has no part {kind!r}.")

    def _add_row(self, kind: str, row: Any) -> None:
        name = row[0]
        if kind == _STREAMS:
            self.streams.put(name, _state(row[1:]))
        elif kind == _KNOWN:
            known = AppendedEvents(*row)
            self.known.load(known)
            if not self._has_stamp_row:  # releases up to 0.3 write none
                self.stamp = max(self.stamp, stamp_at(known.time_ms))
        elif kind == _HIDING:
            self.hiding.put(name, _hiding(row[1:]))
        elif name == STAMP_ROW:
            self.stamp = _settings(row[1:]).before
            self._has_stamp_row = self.stamp > 0
        else:
            self.settings.put(name, _settings(row[1:]))
            if not self._is_local:  # all streams come before the first setting
                self.update_hiding(name)

    def _open_runs(self, fields: list[Any]) -> None:
        numbers, known_numbers, hidden_events, max_ages = fields
        for table, of_table in zip(self.tables, numbers, strict=True):
            table.open_runs(of_table)
        self.known.resume(known_numbers)
        self.hidden_events = hidden_events
        self.max_ages = dict(max_ages)
        self._is_local = True

    def finish_loading(self) -> None:
        self._changes = 0
        if self._backing is not None and not self.streams.is_empty:
            self._backing.note_use()


def _state(values: Any) -> StreamState:
    return StreamState(*values)


def _settings(values: Any) -> StreamSettings:
    return StreamSettings(*values)


def _hiding(values: Any) -> RemovableEvents:
    return RemovableEvents(*values)


def _named(kind: str, rows: list[tuple[bytes, Any]]) -> list[Any]:
    return [kind, [(name_of_key(key), *values) for key, values in rows]]


def _known_slice(rows: list[Any]) -> list[Any]:
    return [_KNOWN, rows]


def _slices(kind: str, rows: list[Any], at_once: int) -> Iterator[list[Any]]:
    for start in range(0, len(rows), at_once):
        some = rows[start : start + at_once]
        yield [kind, some if kind == _KNOWN else [(name, *values) for name, values in some]]
