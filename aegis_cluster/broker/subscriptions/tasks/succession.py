"""Lets a queue that was renamed go on where it was under its old name.

A new queue *succeeds* the one that has run a topic's tasks if that has no consumers or was deleted,
and if their workers have the same handler. The task table (the states of the topic's tasks) then
moves to it, with the offsets that the old queue has finished. The successor settles these before it
delivers anything.

The rule it protects: a queue with another handler gets all messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.subscriptions.commands import InheritFromQueue, OffsetRun

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Key
    from aegis_cluster.broker.subscriptions.ranges import Ranges
    from aegis_cluster.ids import LogId

PAGE_RUNS: Final = 10_000


def commands_for(
    key: Key, handler: str, queue: str, finished: Sequence[OffsetRun] = ()
) -> Iterator[InheritFromQueue]:
    """Yield the commands that replace what a task table knows for a successor."""
    for start in range(0, max(1, len(finished)), PAGE_RUNS):
        yield InheritFromQueue(
            key, handler, queue, tuple(finished[start : start + PAGE_RUNS]), start > 0
        )


def runs_in(offsets: dict[LogId, Ranges]) -> list[OffsetRun]:
    return [OffsetRun(log, *span) for log, spans in sorted(offsets.items()) for span in spans]
