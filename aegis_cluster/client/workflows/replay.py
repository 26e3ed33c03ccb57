"""Answers the calls of a workflow with stored events, one at a time. It does no I/O.

The first attempt gets its events this way too, so it sees what a replay will see.

The rules it protects: the code sees the events in their stored order, and comes to rest between any
two. At each of these points it has made as many calls as the code that has stored them.
"""

from __future__ import annotations

from collections import Counter, deque
from itertools import groupby
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.workflows import failures
from aegis_cluster.client.workflows.calls import WITH_WORK, describe, place_of
from aegis_cluster.client.workflows.upgrades import KeyNumbers, UnorderedEntries
from aegis_cluster.errors import CorruptRecord, WorkflowChanged
from aegis_cluster.wire.messages.workflows import EntryKind, EntryState, Role

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.client.workflows.calls import Call, Decoded, Place
    from aegis_cluster.client.workflows.history import Event, History
    from aegis_cluster.wire.messages.workflows import Entry


class Replay:
    """The side of a run that the workflow's code sees.

    start_ms: the time at its first line.
    """

    def __init__(self, history: History, start_ms: int) -> None:
        self.history = history
        self.now_ms = start_ms
        """The workflow's clock, which only events move."""
        self.reached_ms: float = start_ms if history.start is None else history.start.time_ms
        """The same on the cluster's clock of today."""
        self.events = 0
        self.calls = 0
        self.new: list[Call] = []
        """The calls that `Run` has not seen yet."""
        self.dropped: list[Call] = []
        """The same for calls that the code has cancelled."""
        self.changes: dict[str, int] = {}
        """The same for `changed`."""
        self.number_of_run = 0 if history.start is None else history.start.entry.occurrence
        """How often the run has continued."""
        self.is_closed = False
        """Whether the code has ended, or was halted."""
        self.has_read_clock = False
        self.is_cancelled = False
        self.on_cancel: Callable[[], object] = int
        self.errors: list[BaseException] = []
        """Those that calls have raised."""
        self.queue: deque[Event | UnorderedEntries] = deque()
        for is_stamped, group in groupby(history.events, lambda event: event.stamp is not None):
            events = list(group)
            self.queue += events if is_stamped else [UnorderedEntries(history, events)]
        self._unordered = sum(isinstance(item, UnorderedEntries) for item in self.queue)
        self.keys = KeyNumbers() if history.start is None and self._unordered else None
        self._counts: Counter[tuple[EntryKind, str]] = Counter()
        self._made: dict[Place, Call] = {}
        self._unmatched: list[Call] = []

    # ---- for the workflow's code

    def number(self, call: Call) -> None:
        """Count a call where the code names it, which may be long before it awaits it."""
        call.occurrence = call.key_number = self._counts[call.kind, call.name]
        self._counts[call.kind, call.name] += 1

    def make(self, call: Call) -> None:
        self.calls += call.kind is not EntryKind.TIMER
        self._unmatched.append(call)
        if self.keys is not None:
            self.keys.take(call)

    def drop(self, call: Call) -> None:
        """Note that the code no longer waits for a call."""
        if not call.is_over and not (self.is_closed and call.work is not None):
            call.is_over = True
            if call.has_begun:
                self.dropped.append(call)
            if self.keys is not None:
                self.keys.free(call)

    def changed(self, name: str) -> bool:
        changes = self.history.changes
        if name not in changes and self.is_live:
            changes[name] = self.changes[name] = self.events
        return name in changes and self.events >= changes[name]

    @property
    def is_live(self) -> bool:
        """Whether nothing is stored of what the code does now."""
        return self.events > self.history.last_checked and not self._unordered

    @property
    def is_in_past(self) -> bool:
        """Whether the run has gone on from here."""
        return self.events < self.history.last_checked or bool(self._unordered)

    # ---- once the code has come to rest

    def go_on(self) -> bool:
        """Give the code its next event. Returns False if there is none. Raises
        `WorkflowChanged`."""
        self.check()
        while self.queue:
            if not isinstance(first := self.queue[0], UnorderedEntries):
                self.queue.popleft()
                self._hand_out(first)
                return True
            if (event := first.next_event(self._made, self.reached_ms)) is not None:
                self._hand_out(event)
                return True
            if (missed := first.missed(self._made)) is not None:
                raise self._mismatch(missed)
            self.queue.popleft()
            self._unordered -= 1
        if self.is_in_past:
            raise self._mismatch(None)
        return False

    def check(self) -> None:
        """Match the latest calls with their entries. Raises `WorkflowChanged`."""
        history = self.history
        if self._unmatched:
            calls, self._unmatched = self._unmatched, []
            self._name_timers([c for c in calls if c.kind is EntryKind.TIMER and not c.is_over])
            for call in calls:
                if call.kind is not EntryKind.TIMER or not call.is_over:
                    self._match(call)
        if history.calls_after.get(self.events, self.calls) != self.calls:
            raise self._mismatch(self._first_missed())
        if self.events == history.last_checked and (missed := self._first_missed()) is not None:
            raise self._mismatch(missed)

    def _match(self, call: Call) -> None:
        call.stored_name = self.history.name_of(call)
        if (other := self._made.setdefault(call.place, call)) is not call:
            raise WorkflowChanged(
                f"Both {other} and {call} stand for the stored {call.stored_name!r}. Give"
                " renamed_from= only for a name that is unused."
            )
        end = self.history.ends.get(call.place)
        if end is not None and not call.has_arguments_of(end) and end.name not in call.former:
            raise WorkflowChanged(
                f"The arguments of {call} are not those that this run has stored. Compute what can"
                " vary, such as a random number, in a step. If the change is meant, give"
                f" renamed_from={end.name!r} to keep the stored result."
            )
        self.new.append(call)

    def _name_timers(self, timers: list[Call]) -> None:
        """Name timers after the last event and their duration. If only durations were edited, each
        takes the place of a stored timer."""
        for timer in timers:
            timer.name = f"{self.events}/{timer.for_ms}"
            self.number(timer)
        if stored := self.history.loop_timers.get(str(self.events)):
            by_place = {(timer.kind, timer.name, timer.occurrence): timer for timer in timers}
            new = [timer for place, timer in by_place.items() if place not in stored]
            gone = [place for place in stored if place not in by_place]
            if len(new) == len(gone):
                for timer, place in zip(new, gone, strict=True):
                    _, timer.name, timer.occurrence = place

    def _hand_out(self, event: Event) -> None:
        entry, stamp, time_ms = event
        self.events += 1
        self.now_ms = max(self.now_ms, int(time_ms) if stamp is None else stamp.time_ms)
        self.reached_ms = max(self.reached_ms, time_ms)
        if stamp is not None and stamp.role is Role.CANCEL:
            self.is_cancelled = True
            self.on_cancel()
            return
        call = self._made.get(place_of(entry))
        if call is None or (call.is_over and call.kind not in WITH_WORK):
            raise self._mismatch(place_of(entry))
        if call.is_over:  # it has ended together with the step that has cancelled it
            return
        if entry.state is EntryState.FAILED:
            self.errors.append(failures.rebuild_error(entry.value))
            if self.keys is not None:
                self.keys.free(call)
            call.end(error=self.errors[-1])
            return
        value, ignored = self.decode(call, entry)
        is_known = stamp is not None or call.kind is EntryKind.STEP
        if is_known and ignored > (stamp.ignored if stamp else 0) and entry.name not in call.former:
            raise WorkflowChanged(
                f"The stored value of {call} has a field that its type no longer knows. Keep that"
                " field in the type."
            )
        call.end(value)

    def decode(self, call: Call, entry: Entry) -> Decoded:
        """Return the value with which an entry ends a call. Raises `WorkflowChanged`."""
        data: Any = entry.value
        if call.kind is EntryKind.WAIT:
            data = self.history.values[entry.name, entry.signal]
        elif call.kind is EntryKind.JOIN:
            data = [self.history.reports[child].entry.value for child in call.children]
        elif call.kind is EntryKind.SPAWN:
            data = entry.children[0]
        try:
            return call.decode(data)
        except CorruptRecord as error:
            raise WorkflowChanged(
                f"The stored value of {call} does not fit its type: {error}. Let it accept that."
            ) from error

    def _first_missed(self) -> Place | None:
        later = {place_of(item.entry) for item in self.queue if isinstance(item, tuple)}
        for place, is_stamped in self.history.places.items():
            is_due = self.is_in_past or place not in later
            if is_stamped and is_due and place not in self._made:
                return place
        return None

    def _mismatch(self, stored: Place | None) -> WorkflowChanged:
        places = self.history.places
        calls = [call for call in self.new if call.kind is not EntryKind.TIMER and not call.is_over]
        made = min(calls, key=lambda call: call.place in places, default="no call")
        expected = "other calls" if stored is None else describe(*stored[:2])
        return WorkflowChanged(
            f"The code makes {made} where this run has stored {expected}. Put the edit under"
            ' `if job.changed("name"):`, or give renamed_from= for a new name.'
        )
