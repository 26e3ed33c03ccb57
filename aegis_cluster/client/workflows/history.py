"""A workflow's stored entries, sorted for its replay."""

from __future__ import annotations

import math
from collections import OrderedDict, defaultdict
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.client.workflows.calls import place_of
from aegis_cluster.wire.messages.tasks import State
from aegis_cluster.wire.messages.workflows import (
    CANCEL_SIGNAL,
    ENTRY,
    NEWS,
    EntryKind,
    EntryState,
    Role,
    Stamp,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.client.workflows.calls import Call, Place
    from aegis_cluster.wire.messages.workflows import Address, Entry, StoredEntry


class Event(NamedTuple):
    """An entry with its stamp, which release 0.7 does not write.

    time_ms: when it has happened, or when its timer ends, on the cluster's clock of today.
    """

    entry: Entry
    stamp: Stamp | None
    time_ms: float


class History:
    """What the earlier attempts have stored, and the signals and reports that have come."""

    def __init__(self, stored: Sequence[StoredEntry]) -> None:
        self.start: Event | None = None
        self.events: list[Event] = []
        """The ends of calls in their order, and all entries without a stamp."""
        self.calls_after: dict[int, int] = {}
        """The number of calls that the code had made after so many events."""
        self.ends: dict[Place, Entry] = {}
        self.timers: dict[Place, Event] = {}
        """The calls that have begun to wait, and the steps that pause before another try."""
        self.places: dict[Place, bool] = {}
        """All stored calls, with whether they are stamped."""
        self.loop_timers: defaultdict[str, dict[Place, None]] = defaultdict(dict)
        """By the number of events before them."""
        self.changes: dict[str, int] = {}
        """The number of events from which each `job.changed` is true."""
        self._renamed: dict[Place, Place] = {}
        """By their former names, the calls that newer code has stored."""
        self._first_names: dict[Place, str] = {}

        self.news = 0
        """The number of signals and reports."""
        self.signals: defaultdict[str, OrderedDict[str, Event]] = defaultdict(OrderedDict)
        """Those that no wait has received, by name and ID."""
        self.values: dict[tuple[str, str], bytes] = {}
        """Those of all signals."""
        self.reports: dict[Address, Event] = {}

        entries = [(ENTRY.decode(each.data), each) for each in stored]
        self._add_news(entries, 0)
        for entry, each in entries:
            if entry.kind not in NEWS and entry.kind is not EntryKind.KEEP:
                self._add(entry, each)
        self.last_checked = max(self.calls_after, default=-1)

    @property
    def has_begun(self) -> bool:
        return self.start is not None or bool(self.events or self.places)

    @property
    def is_cancelled(self) -> bool:
        return bool(self.signals.get(CANCEL_SIGNAL))

    def _add(self, entry: Entry, stored: StoredEntry) -> None:
        stamp = Stamp.of(entry)
        event = Event(entry, stamp, _time_of(entry, stamp, stored) + stored.skipped_ms)
        role = Role.CALL if stamp is None else stamp.role
        if stamp is not None and stamp.events >= 0:
            self.calls_after[stamp.events] = stamp.calls
        if role is Role.START:
            self.start = event
        elif role is Role.CHANGE:
            self.changes.setdefault(entry.name, entry.occurrence)
        elif role is Role.CANCEL:
            self.events.append(event)
        elif role is Role.PAUSE:
            self._add_call((EntryKind.STEP, entry.name, entry.occurrence), event)
        else:
            self._add_call(place_of(entry), event)

    def _add_call(self, place: Place, event: Event) -> None:
        entry, stamp, _ = event
        kind, name, occurrence = place
        is_end = entry.state in (EntryState.DONE, EntryState.FAILED)
        if is_end or stamp is None:
            self.events.append(event)
        if is_end:
            self.ends[place] = entry
            self.signals.get(name, OrderedDict()).pop(entry.signal, None)
        elif entry.state is EntryState.WAITING:
            self.timers[place] = event
        if kind is not EntryKind.TIMER:
            self.places[place] = stamp is not None
        elif stamp is not None:
            self.loop_timers[name.partition("/")[0]][place] = None
        self._first_names.setdefault(place, (name, *entry.former)[-1])
        for former in entry.former:
            self._renamed[kind, former, occurrence] = place

    def add_news(self, stored: Sequence[StoredEntry], jump_ms: int = 0) -> None:
        """Take the new signals and reports from a later copy of the history.

        jump_ms: that of the cluster's clock since the first copy.
        """
        self._add_news([(ENTRY.decode(each.data), each) for each in stored], jump_ms)

    def _add_news(self, entries: Sequence[tuple[Entry, StoredEntry]], jump_ms: int) -> None:
        news = [(entry, stored) for entry, stored in entries if entry.kind in NEWS]
        for entry, stored in news[self.news :]:
            event = Event(entry, None, stored.time_ms + stored.skipped_ms - jump_ms)
            if entry.kind is EntryKind.REPORT:
                known = self.reports.get(entry.children[0])
                if known is None or known.entry.name != State.SUCCEEDED:
                    self.reports[entry.children[0]] = event
            elif entry.state is EntryState.DONE:
                self.signals[entry.name][entry.signal] = event
                self.values[entry.name, entry.signal] = entry.value
        self.news = len(news)

    def name_of(self, call: Call) -> str:
        """Return the name under which a call is stored, or will be."""
        for name in (call.name, *call.former):
            if (call.kind, name, call.occurrence) in self.places:
                return name
        place = call.kind, call.name, call.occurrence
        return self._renamed.get(place, place)[1]

    def first_name_of(self, call: Call) -> str:
        """Return the oldest name that a call had at its first try, whatever the code says now."""
        return self._first_names.get(call.place) or (call.name, *call.former)[-1]


def _time_of(entry: Entry, stamp: Stamp | None, stored: StoredEntry) -> float:
    if entry.state is EntryState.WAITING and entry.timer_ms is None:
        return math.inf
    stored_ms = stored.time_ms + (entry.timer_ms or 0)
    if stamp is None:
        return stored_ms
    # What came while a step ran is there when the workflow goes on. A timer's stamp may be from
    # before a jump of the clock.
    has_run = entry.kind is EntryKind.STEP and entry.state is EntryState.DONE
    return max(stamp.time_ms, stored_ms) if has_run or entry.timer_ms else stamp.time_ms
