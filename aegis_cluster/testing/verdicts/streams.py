"""Checks whether conditional appends to a stream of an event store are linearizable.

The idea: events never change, and the last read shows the version of each. So the state of a stream
is one number, the count of its events, and the order of all successful appends is known. Each
append, in this order, gets the earliest moment at which it can have happened: not before it was
sent, not before the append before it, and not before anyone *began* a read that did not see it. If
this is later than its reply, or than the end of a read that *did* see it, no order of single
moments explains what clients saw. Otherwise these moments are such an order. (This is Wing and
Gong's search for this one type of object, in time n log n.)

The rule it protects: the check reads only the history, and does not know how a store works.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from aegis_cluster.testing.verdicts.history import Outcome
from aegis_cluster.wire.event_frames import ANY, EXISTS, NO_STREAM


class Append(NamedTuple):
    """One call of a client. Times are from one clock, in any unit.

    expected: a version, or NO_STREAM, EXISTS, ANY.
    version: of its first event if it was acknowledged, and of the stream's last event if it was
        refused. Repeated calls with the same ids count as one append.
    """

    ids: tuple[str, ...]
    expected: int
    invoked: float
    ended: float = inf
    outcome: Outcome = Outcome.UNKNOWN
    version: int = -1


class Look(NamedTuple):
    """All events of the stream, as one read returned them."""

    ids: tuple[str, ...]
    invoked: float
    ended: float


@dataclass(slots=True)
class StreamHistory:
    """The appends to one stream, and its reads.

    final: its events, read after all calls have ended.
    """

    appends: list[Append] = field(default_factory=list)
    looks: list[Look] = field(default_factory=list)
    final: tuple[str, ...] = ()


def check_stream(history: StreamHistory) -> list[str]:
    """Check everything; return a sentence for each violation."""
    problems = [
        sentence
        for check in (lost_or_twice, wrong_answers, torn_appends)
        for sentence in check(history)
    ]
    return problems or list(not_linearizable(history))


def lost_or_twice(history: StreamHistory) -> Iterator[str]:
    """Each acknowledged event is stored once, at its acknowledged version; refused events are not
    stored."""
    positions: dict[str, int] = {}
    for version, event in enumerate(history.final):
        if positions.setdefault(event, version) != version:
            yield f"{event} stands at versions {positions[event]} and {version}"
    written = {event for append in history.appends for event in append.ids}
    for event in positions:
        if event not in written:
            yield f"{event} was never appended"
    for append in history.appends:
        for number, event in enumerate(append.ids):
            position = positions.get(event)
            if append.outcome is Outcome.OK and position != append.version + number:
                yield f"{event} was acknowledged as {append.version + number}, stands at {position}"
            if append.outcome is Outcome.REFUSED and position is not None:
                yield f"{event} was refused and stands at {position}"


def wrong_answers(history: StreamHistory) -> Iterator[str]:
    """The expected version of a stored append was correct, and that of a refused one was not."""
    positions = {event: version for version, event in enumerate(history.final)}
    for append in history.appends:
        position = positions.get(append.ids[0])
        if position is not None and not _is_met(append.expected, position - 1):
            yield f"{append.ids} expected {append.expected} and stands at {position}"
        if append.outcome is Outcome.REFUSED and _is_met(append.expected, append.version):
            yield f"{append.ids} expected {append.expected}, was refused at {append.version}"


def torn_appends(history: StreamHistory) -> Iterator[str]:
    """The events of an append are stored together, and every read returns a prefix of the last
    one."""
    known = {append.ids[0]: append for append in history.appends}
    position = 0
    while position < len(history.final):
        append = known.get(history.final[position])
        size = 1 if append is None else len(append.ids)
        if append is None or history.final[position : position + size] != append.ids:
            yield f"version {position} is not the beginning of a whole append"
        position += size
    for look in history.looks:
        if look.ids != history.final[: len(look.ids)]:
            yield f"a read of {len(look.ids)} events saw others than the last read"


def not_linearizable(history: StreamHistory) -> Iterator[str]:
    """There is a moment for each append that explains every answer; the module describes the
    search."""
    begun: dict[int, float] = {}
    """Number of events -> the latest *start* of an observation that saw this number."""
    seen: dict[int, float] = {}
    """Number of events -> the earliest *end* of an observation that saw this number."""
    for count, start, end in _observations(history):
        begun[count] = max(begun.get(count, -inf), start)
        seen[count] = min(seen.get(count, inf), end)
    known = {append.ids[0]: append for append in history.appends}
    moment = -inf
    count = 0
    latest = seen.pop(0, inf)
    while count < len(history.final):
        append = known[history.final[count]]
        moment = max(moment, append.invoked, begun.pop(count, -inf))
        count += len(append.ids)
        latest = min(append.ended, seen.pop(count, inf))
        if moment > latest:
            yield (
                f"the append of version {count - 1} was answered, or seen, at {latest}; it cannot"
                f" have happened before {moment}"
            )
    for torn in sorted(seen):
        if torn:
            yield f"somebody saw {torn} events, which no whole appends make"


def _observations(history: StreamHistory) -> Iterator[tuple[int, float, float]]:
    """(number of events, start, end) of each read, and of each refusal, which names a version."""
    for look in history.looks:
        yield len(look.ids), look.invoked, look.ended
    for append in history.appends:
        if append.outcome is Outcome.REFUSED:
            yield append.version + 1, append.invoked, append.ended


def _is_met(expected: int, version: int) -> bool:
    if expected == ANY:
        return True
    if expected == EXISTS:
        return version != NO_STREAM
    return version == expected
