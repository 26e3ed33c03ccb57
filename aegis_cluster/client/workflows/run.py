"""Decides what happens next in a workflow whose replay is over. It has no clock, and does no I/O.

It turns the ends of steps, timers and waits into entries, and queues them for its `Replay`.

The rule it protects: no step begins before the events that have led to it are stored.
"""

from __future__ import annotations

import math
from itertools import takewhile
from typing import TYPE_CHECKING

from msgspec.structs import replace

from aegis_cluster.client.workflows import failures
from aegis_cluster.client.workflows.agenda import Agenda
from aegis_cluster.client.workflows.calls import WITH_WORK
from aegis_cluster.client.workflows.history import Event
from aegis_cluster.errors import SignalTimeout
from aegis_cluster.limits import WORKFLOW_WAIT_MS_MAX
from aegis_cluster.wire.messages.workflows import Entry, EntryKind, EntryState, Role, Stamp

if TYPE_CHECKING:
    from aegis_cluster.client.workflows.calls import Call, Outcome
    from aegis_cluster.client.workflows.replay import Replay


class Run:
    """The side of a run that its worker sees.

    is_retried: it had failed, so its steps have all their tries again, and its timeouts their time.
    """

    def __init__(self, replay: Replay, *, is_retried: bool) -> None:
        self._replay = replay
        self._history = replay.history
        self._is_retried = is_retried
        self.agenda = Agenda(self._history)
        self.to_start: list[Call] = []
        self.unstored: list[Entry] = []
        self.must_store = False
        """Whether there are entries besides the start, which waits for the first other one."""
        self.is_stopped = False
        """Whether the code has stopped in the middle, so that its calls cannot be counted."""
        self._unbegun: list[Call] = []
        self._start: Entry | None = None
        if self._history.start is None and not self._history.events:
            self._start = start_entry(replay.now_ms)
            self.unstored.append(self._start)

    def _stamped(
        self, entry: Entry, time_ms: float, role: Role = Role.CALL, n: int = 0, given: bytes = b""
    ) -> Event:
        events = -1 if self.is_stopped or role is Role.CHANGE else self._replay.events
        stamp = Stamp(role, int(time_ms), events, self._replay.calls, n, given)
        return Event(replace(entry, stamp=stamp.encode()), stamp, time_ms)

    @property
    def has_unstored(self) -> bool:
        """Whether anything has to be stored before the attempt ends."""
        is_new = any(entry is not self._start for entry in self.unstored)
        return is_new or any(not call.is_over for call in self._unbegun)

    def take_unstored(self, now_ms: int) -> list[Entry]:
        self._note_waits(now_ms)
        entries, self.unstored = self.unstored, []
        self.must_store = False
        self._start = None
        return entries

    # ---- what the code has done

    def take_in(self, now_ms: int) -> list[Call]:
        """Take in the calls since the last time, and return those that were cancelled."""
        replay = self._replay
        calls = [call for call in replay.new if not call.is_over]
        replay.new.clear()
        for name, events in replay.changes.items():
            change = Entry(EntryKind.TIMER, name, events)
            self.unstored.append(self._stamped(change, now_ms, Role.CHANGE).entry)
        self.must_store |= bool(replay.changes) or (replay.has_read_clock and bool(self._start))
        replay.changes.clear()
        # A timeout around a step must not count the time for which no worker was there.
        has_work = any(call.kind in WITH_WORK for call in calls)
        for call in calls:
            self._take_in(call, now_ms if has_work else replay.reached_ms, now_ms)
        dropped, replay.dropped = replay.dropped, []
        for call in dropped:
            if call.kind is not EntryKind.TIMER:
                self.unstored.append(self._stamped(call.entry(EntryState.ABANDONED), now_ms).entry)
        return dropped

    def _take_in(self, call: Call, from_ms: float, now_ms: int) -> None:
        timer = self._history.timers.get(call.place)
        is_used_up = timer is not None and (call.kind is EntryKind.STEP or timer.time_ms <= now_ms)
        if self._is_retried and is_used_up and call.kind is not EntryKind.SLEEP:
            timer, from_ms = None, now_ms
        if timer is not None or call.ends_ms < math.inf:
            call.has_begun = timer is not None
            call.ends_ms = call.ends_ms if timer is None else timer.time_ms
            call.failures = timer.stamp.failures if timer and timer.stamp else 0
        elif call.kind in WITH_WORK:
            self.to_start.append(call)
            return
        elif call.until_ms is not None:
            call.ends_ms = call.until_ms
        elif call.for_ms is not None:
            call.ends_ms = from_ms + call.for_ms
        if not call.has_begun and call.kind is not EntryKind.JOIN:
            self._unbegun.append(call)
            self.must_store = True
        self.agenda.add(call)

    def _note_waits(self, now_ms: int, but: Call | None = None) -> None:
        """Make the entries by which waits keep their ends. One that ends at once needs none."""
        for call in self._unbegun:
            if not call.is_over and call is not but:
                call.has_begun = True
                self._note_timer(call.entry(EntryState.WAITING), call, now_ms, Role.CALL)
        self._unbegun.clear()

    def _note_timer(self, entry: Entry, call: Call, now_ms: int, role: Role) -> None:
        ends_ms = call.ends_ms if call.ends_ms < math.inf else now_ms
        entry.timer_ms = left_ms(call.ends_ms, now_ms)
        self.unstored.append(self._stamped(entry, ends_ms, role, call.failures).entry)

    # ---- events

    def _happens(self, event: Event, now_ms: int, call: Call | None) -> None:
        self._note_waits(now_ms, but=call)
        self.unstored.append(event.entry)
        self.must_store = True
        self._replay.queue.append(event)

    def end_next(self, known_ms: int, now_ms: int) -> bool:
        """End the call that is due first. Returns whether the code has an event to see.

        known_ms: until then, all signals and reports are known. That may be long before `now_ms`,
            from which stored timers count.
        """
        if self._history.is_cancelled and not self._replay.is_cancelled:
            entry = Entry(EntryKind.TIMER, "")
            self._happens(self._stamped(entry, known_ms, Role.CANCEL), now_ms, None)
            return True
        while True:
            due_ms, call = self.agenda.first()
            if call is None or due_ms > known_ms:
                return False
            self.agenda.remove_first()
            if call.kind is not EntryKind.STEP:
                break
            self.to_start.append(call)
        entry = self._end_of(call)
        ignored = self._replay.decode(call, entry).ignored if entry.state is EntryState.DONE else 0
        time_ms = max(due_ms, self._replay.reached_ms)
        self._happens(self._stamped(entry, time_ms, n=ignored), now_ms, call)
        return True

    def _end_of(self, call: Call) -> Entry:
        if call.kind is EntryKind.WAIT:
            if (signal := self.agenda.signal_for(call)) is None:
                why = f"The signal {call.name!r} has not come within its timeout."
                return _failed(call, SignalTimeout(why))
            del self._history.signals[call.name][signal.entry.signal]
            return call.entry(EntryState.DONE, signal=signal.entry.signal)
        if call.kind is EntryKind.JOIN and (report := self.agenda.failed_child(call)) is not None:
            return _failed(call, failures.error_of_child(report.entry))
        return call.entry(EntryState.DONE)

    def succeeded(self, call: Call, outcome: Outcome, took_ms: int, now_ms: int) -> Event:
        """Return the event for a result. It has to be stored before the code sees it."""
        results = {"value": outcome.value, "children": outcome.children}
        entry = call.entry(EntryState.DONE, took_ms=took_ms, **results)
        return self._stamped(entry, now_ms, n=outcome.ignored, given=call.given)

    def beginning(self, call: Call, now_ms: int) -> Entry:
        """Return the entry which says that the first try of a step begins here."""
        entry = replace(call.entry(EntryState.WAITING), kind=EntryKind.TIMER, timer_ms=0)
        return self._stamped(entry, now_ms, Role.PAUSE).entry

    def pause(self, call: Call, error: BaseException, pause_s: float, now_ms: int) -> None:
        """Let a step be tried again."""
        call.ends_ms = now_ms + math.ceil(pause_s * 1000)
        entry = replace(call.entry(EntryState.WAITING), kind=EntryKind.TIMER)
        entry.value = failures.encode_line(error)
        self._note_timer(entry, call, now_ms, Role.PAUSE)
        self.must_store = True
        self.agenda.add(call)

    def failed(self, call: Call, error: Exception, took_ms: int, now_ms: int) -> None:
        """Let the code see the last error of a step. Raises `Misuse` if it cannot be stored."""
        entry = replace(_failed(call, error), took_ms=took_ms)
        self._happens(self._stamped(entry, now_ms, given=call.given), now_ms, call)

    def stop(self, error: BaseException) -> bool:
        """Take back the failures and timeouts that have ended the code with this error, so that a
        retry can try them again. Returns whether a call had failed."""

        def stands(entry: Entry) -> bool:
            if entry.kind in (EntryKind.WAIT, EntryKind.TIMER) and _is_timeout(entry):
                return not isinstance(error, TimeoutError | BaseExceptionGroup)
            return entry.state is not EntryState.FAILED

        kept = list(takewhile(stands, self.unstored))
        has_failed = any(entry.state is EntryState.FAILED for entry in self.unstored[len(kept) :])
        self.unstored = kept
        self._unbegun.clear()
        self.is_stopped = True
        return has_failed


def start_entry(time_ms: int, number: int = 0, arguments: bytes = b"") -> Entry:
    """Return the first entry of a run, or of its continuation with this number."""
    stamp = Stamp(Role.START, time_ms, -1, 0, 0)
    return Entry(EntryKind.TIMER, "", number, value=arguments, stamp=stamp.encode())


def left_ms(ends_ms: float, now_ms: int) -> int | None:
    if ends_ms == math.inf:
        return None
    return min(max(0, math.ceil(ends_ms - now_ms)), WORKFLOW_WAIT_MS_MAX)


def _failed(call: Call, error: Exception) -> Entry:
    return call.entry(EntryState.FAILED, value=failures.encode_error(error))


def _is_timeout(entry: Entry) -> bool:
    stamp = Stamp.of(entry)
    ended = EntryState.FAILED if entry.kind is EntryKind.WAIT else EntryState.DONE
    return entry.state is ended and stamp is not None and stamp.role is Role.CALL
