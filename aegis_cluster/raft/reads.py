"""Read index: confirm that this replica still leads, then serve the read locally (thesis §6.4).

The idea: one round of heartbeats confirms leadership for all reads that came before it.

The rule it protects: no read is served from a state older than the newest acknowledged write. A
deposed leader gets no majority, and a new leader waits for its own no-op.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.ids import LogIndex


class _Round(NamedTuple):
    number: int
    index: LogIndex  # type: ignore[assignment] # hides tuple.index
    contexts: tuple[int, ...]


class Reads:
    """A leader's reads, which wait for a round to begin or for its majority."""

    def __init__(self) -> None:
        self.waiting: list[int] = []
        self.rounds: list[_Round] = []
        self.newest = 0
        """The number of the newest round, 0 before the first."""

    def __bool__(self) -> bool:
        return bool(self.waiting or self.rounds)

    def begin_round(self, commit_index: LogIndex) -> None:
        """Start a round for all waiting reads, which may be served at this commit index."""
        self.newest += 1
        self.rounds.append(_Round(self.newest, commit_index, tuple(self.waiting)))
        self.waiting.clear()

    def take_proved(self, number: int) -> list[tuple[int, LogIndex]]:
        """Return the reads (context, index) of all rounds up to this confirmed one."""
        ready: list[tuple[int, LogIndex]] = []
        while self.rounds and self.rounds[0].number <= number:
            round_ = self.rounds.pop(0)
            ready += [(context, round_.index) for context in round_.contexts]
        return ready

    def contexts(self) -> list[int]:
        """Return all reads that have no answer yet."""
        return [context for asked in self.rounds for context in asked.contexts] + self.waiting
