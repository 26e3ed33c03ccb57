"""When clients have got on with their work, and the table of their longest pauses."""

from __future__ import annotations

import time
from collections import defaultdict
from itertools import pairwise
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

NATIVE: Final = (
    "producer", "transaction", "committed reader", "group", "queue", "event append",
    "idle partition", "controller", "new client",
)  # fmt: skip
CLIENTS: Final = (*NATIVE, "librdkafka", "Java")


class Progress:
    """The steps of clients that work all the time. Each has a *lane* for each partition or
    coordinator, so that the others do not hide one that stands still. Times are monotonic."""

    def __init__(self) -> None:
        self._steps: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)

    def expect(self, client: str, lane: object) -> None:
        self._steps[client, str(lane)] = []

    def note(self, client: str, lane: object, begun: float, done: float | None = None) -> None:
        """begun: when the work began; for a reader, when the message was sent."""
        self._steps[client, str(lane)].append((begun, done or time.monotonic()))

    def behind(self, moment: float) -> list[str]:
        """The lanes that have finished no work that began after this time."""
        return [
            f"{client} {lane}"
            for (client, lane), steps in self._steps.items()
            if not any(begun >= moment for begun, _ in reversed(steps))
        ]

    def longest(self, since: float) -> dict[str, float]:
        """The longest time between two steps of a lane that has ended after this time."""
        found: defaultdict[str, float] = defaultdict(float)
        for (client, _), steps in self._steps.items():
            gaps = (b - a for (_, a), (_, b) in pairwise(steps) if b >= since)
            found[client] = max(found[client], *gaps, 0.0)
        return found


class Table:
    """The longest pause in seconds, by fault and client."""

    def __init__(self) -> None:
        self._rows: dict[str, dict[str, float]] = {}

    def note(self, fault: str, pauses: Mapping[str, float]) -> None:
        row = self._rows.setdefault(fault, {})
        row |= {client: max(seconds, row.get(client, 0.0)) for client, seconds in pauses.items()}

    def above(self, limit_s: float) -> list[str]:
        """A sentence for each pause of a native client that is longer."""
        return [
            f"{fault}: {client} has paused for {row[client]:.1f} s, more than {limit_s:g} s"
            for fault, row in self._rows.items()
            for client in NATIVE
            if row.get(client, 0.0) > limit_s
        ]

    def markdown(self) -> str:
        clients = [name for name in CLIENTS if any(name in row for row in self._rows.values())]
        lines = [["fault", *clients], ["---", *["---:"] * len(clients)]]
        for fault, row in self._rows.items():
            lines.append([fault, *(f"{row[name]:.1f}" if name in row else "-" for name in clients)])
        return "".join(f"| {' | '.join(line)} |\n" for line in lines)
