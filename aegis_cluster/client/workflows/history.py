"""A workflow's history as one attempt knows it, with the entries that its code has reached."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.errors import Misuse, WorkflowChanged
from aegis_cluster.wire.messages.tasks import State
from aegis_cluster.wire.messages.workflows import ENTRY, NEWS, Entry, EntryKind, EntryState

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.wire.messages.workflows import Address, WorkflowReply

Place = tuple[EntryKind, str, int]
"""The kind, name and occurrence of a call."""


class Call(NamedTuple):
    """A durable call in a workflow's code.

    former: the names from which it was renamed, the oldest last. Empty if the code says that it is
        new, and None if it says nothing.
    arguments, digest: see `Entry.arguments` and `Entry.call`.
    """

    kind: EntryKind
    name: str
    former: tuple[str, ...] | None = None
    arguments: bytes = b""
    digest: bytes = b""


def place_of(entry: Entry) -> Place:
    return entry.kind, entry.name, entry.occurrence


class History:
    """The latest entry for each call, and the signals and reports that have come."""

    def __init__(self) -> None:
        self.entries = 0
        self.size = 0
        self.news = 0
        """The number of signals and reports that are known here."""
        self.timers: dict[Place, float] = {}
        """When each timer ends, on the clock of the event loop."""
        self.timeouts: defaultdict[str, dict[int, Entry]] = defaultdict(dict)
        """The timeouts around waits, by their names and occurrences."""
        self.reports: dict[Address, Entry] = {}
        self._latest: dict[Place, Entry] = {}
        self._renamed: dict[Place, Place] = {}
        """By their former names, the calls that newer code has stored."""
        self._signals: defaultdict[str, list[Entry]] = defaultdict(list)
        """The signals that no wait has received, by name."""
        self._values: dict[tuple[str, str], bytes] = {}
        self._arrivals: dict[tuple[str, str], int] = {}
        """The number of each signal among the news."""
        self._newest_received: Counter[str] = Counter()
        self._reached: dict[Place, str] = {}
        """The stored calls that the code has made again, with their present names."""
        self._unreached: defaultdict[bytes, dict[Place, None]] = defaultdict(dict)
        """The other finished ones, by their digests."""
        self._counts: Counter[tuple[EntryKind, str]] = Counter()
        self._arguments: dict[tuple[EntryKind, str], bytes] = {}

    def load(self, reply: WorkflowReply, now: float) -> None:
        """Take in the history at the start of an attempt."""
        self.add_news(reply)
        for stored in reply.history:
            if (entry := ENTRY.decode(stored.data)).kind not in NEWS:
                self._latest[place_of(entry)] = entry
                if entry.timer_ms is not None:
                    self.timers[place_of(entry)] = now + stored.left_ms / 1000
        received = {(entry.name, entry.signal) for entry in self._latest.values()}
        for name, signals in self._signals.items():
            for signal in signals:
                if (name, signal.signal) in received:
                    self._note_received(signal)
            signals[:] = [signal for signal in signals if (name, signal.signal) not in received]
        for place, entry in self._latest.items():
            if entry.kind is EntryKind.TIMEOUT:
                self.timeouts[entry.name][entry.occurrence] = entry
            for name in entry.former:
                self._renamed[entry.kind, name, entry.occurrence] = place
            if entry.call and entry.state is EntryState.DONE:
                self._unreached[entry.call][place] = None

    def add_news(self, reply: WorkflowReply) -> None:
        entries = (ENTRY.decode(stored.data) for stored in reply.history)
        for entry in [entry for entry in entries if entry.kind in NEWS][self.news :]:
            self.news += 1
            if entry.kind is EntryKind.SIGNAL:
                self._signals[entry.name].append(entry)
                self._values[entry.name, entry.signal] = entry.value
                self._arrivals[entry.name, entry.signal] = self.news
            elif (known := self.reports.get(entry.children[0])) is None or (
                known.name != State.SUCCEEDED
            ):
                self.reports[entry.children[0]] = entry

    # ---- calls

    def count(self, call: Call) -> int:
        """Return the occurrence of a call. Raises `Misuse`."""
        named = (call.kind, call.name)
        # Equal calls can take each other's results, so their order does not matter.
        if self._arguments.setdefault(named, call.arguments) != call.arguments:
            raise Misuse(
                f"The name {call.name!r} is used again with other arguments. Give each {call.kind}"
                f" its own name, such as f'{call.name}-{{index}}'."
            )
        self._counts[named] += 1
        return self._counts[named] - 1

    def reach(self, call: Call, occurrence: int) -> Entry | None:
        """Return what is stored of a call. Raises `WorkflowChanged`."""
        place = self._find(call, occurrence)
        if place is None:
            return None
        entry = self._latest[place]
        if place in self._reached:
            raise WorkflowChanged(
                f"The {call.kind}s {self._reached[place]!r} and {call.name!r} both stand for the"
                f" stored {entry.name!r}. Give renamed_from= only for a name that is unused."
            )
        if entry.arguments != call.arguments and entry.name not in (call.former or ()):
            raise WorkflowChanged(
                f"The {call.kind} {call.name!r} has other arguments than when this run stored it."
                " Compute what can vary, such as the time or a random number, in a step. If the"
                f" change is meant, give renamed_from={entry.name!r} to keep the stored result."
                " Then retry the task."
            )
        self._reached[place] = call.name
        self._unreached.get(entry.call, {}).pop(place, None)
        return entry

    def _find(self, call: Call, occurrence: int) -> Place | None:
        for name in (call.name, *(call.former or ())):
            if (call.kind, name, occurrence) in self._latest:
                return call.kind, name, occurrence
        renamed = self._renamed.get((call.kind, call.name, occurrence))
        is_same = renamed is not None and self._latest[renamed].call in (call.digest, b"")
        return renamed if is_same else None

    def twin_of(self, call: Call) -> str | None:
        """Return the name of a finished step that a new call may repeat."""
        if call.former is not None:
            return None
        twins = self._unreached.get(call.digest, ())
        return next((name for kind, name, _ in twins if (kind, name) != call[:2]), None)

    # ---- signals

    def next_signal(self, name: str, fits: Callable[[bytes], bool]) -> Entry | None:
        """Return the oldest signal whose value fits, or else one that no other has overtaken."""
        signals = self._signals.get(name, [])
        fitting = (signal for signal in signals if fits(signal.value))
        newest = self._newest_received[name]
        unfit = (signal for signal in signals if self._arrivals[name, signal.signal] > newest)
        return next(fitting, None) or next(unfit, None)

    def take_signal(self, signal: Entry) -> None:
        self._signals[signal.name].remove(signal)
        self._note_received(signal)

    def _note_received(self, signal: Entry) -> None:
        arrival = self._arrivals[signal.name, signal.signal]
        self._newest_received[signal.name] = max(self._newest_received[signal.name], arrival)

    def value_of(self, wait: Entry) -> bytes:
        """Return the value of the signal that a stored wait has received."""
        return self._values[wait.name, wait.signal]

    def put_back(self, signal: Entry) -> None:
        self._signals[signal.name].insert(0, signal)
