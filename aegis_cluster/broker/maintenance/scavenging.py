"""Decides when a compaction pass over an event store is worth its cost.

The idea: a pass reads all closed segments, so it has to free enough space. The event table counts
hidden events (those of deleted or truncated streams), and the count at the last pass shows how many
are new. `storage/compaction/rules.py` defines what a pass does, and `compaction.py` runs it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.broker.events.table import EventStateMachine

SEGMENT_BYTES = 32 * 1024 * 1024
"""Segments of event stores are small, because only closed ones are compacted."""
SEGMENT_MS: Final = 24 * 60 * 60_000
SHARE_AT_ONCE: Final = 10
SHARE_LATER: Final = 100
"""A pass is due at once if one event in `SHARE_AT_ONCE` is hidden, or after `LATER_MS` if one in
`SHARE_LATER` is."""
LATER_MS: Final = 60 * 60_000
RARELY_MS: Final = 24 * 60 * 60_000
"""After this time, any hidden event makes a pass due."""


class ClosedSegments(NamedTuple):
    """The data that a pass would read.

    total: its bytes.
    dirty: the bytes that no pass has read yet.
    events: the approximate number of events in the whole log.
    """

    total: int
    dirty: int
    events: int


def hides_events(events: EventStateMachine) -> bool:
    """Whether there is or may be anything to delete."""
    return events.hidden_events > 0 or events.has_max_ages


def is_worth_a_pass(
    events: EventStateMachine, closed: ClosedSegments, *, seen: int, waited_ms: int
) -> bool:
    """Whether a pass is due.

    seen: the number of hidden events at the last pass.
    waited_ms: the time since then.
    """
    hidden = events.hidden_events
    new = hidden - seen
    if not closed.total or not (new > 0 or closed.dirty or events.has_max_ages):
        return False
    if new * SHARE_AT_ONCE >= closed.events or waited_ms >= RARELY_MS:
        return True
    much = max(new, hidden if closed.dirty * 2 >= closed.total else 0)
    return much * SHARE_LATER >= closed.events and waited_ms >= LATER_MS
