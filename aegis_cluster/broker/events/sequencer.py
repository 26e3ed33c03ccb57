"""The sequencer gives a leader's appends their stamps, by which readers merge all partitions.

Stamps are a hybrid logical clock: at least the time of day, and above all that the partition and
the writer have seen. An append to several partitions first *reserves* a stamp in each, and then
uses the highest in all (Skeen's algorithm). Higher stamps wait meanwhile. A reader *seals* a stamp,
and learns the offset before which everything up to that stamp lies.

The rule it protects: stamps rise within a log, and none is written after it was sealed, under any
leader and clock. Reservations may be lost; an append that comes too late is rejected.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.errors import AegisError, StreamHeld, Throttled, TransactionAborted
from aegis_cluster.ids import LogIndex
from aegis_cluster.wire.event_frames import (
    STAMP_AHEAD_MAX,
    STAMPS_PER_MS,
    encode_seal,
    next_stamp,
    stamp_at,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition

LEAD: Final = 100 * STAMPS_PER_MS
"""A new leader begins this far above the stamps in its log. So its predecessor can seal that far
without a write, and without confirming that it still leads."""


@dataclass(slots=True, eq=False)
class _Turn:
    """Work that waits for lower stamps, or a reservation, which has none.

    until_ms: how long it may hold up higher stamps.
    """

    until_ms: int
    work: Callable[[], None] | None = None
    refuse: Callable[[AegisError], None] | None = None


class Sequencer:
    """The stamps of one partition, for one term of its leader."""

    def __init__(self, env: Environment, partition: Partition) -> None:
        self.partition = partition
        self.state_machine = partition.state.of(EventStateMachine)
        self._env = env
        self._term = partition.replica.term
        self._written = self.state_machine.stamp
        self._written_at = LogIndex(0)
        self._closed = self._written + LEAD
        """Nothing up to this stamp may be written any more."""
        self._issued = self._closed
        self._turns: list[tuple[int, int, _Turn]] = []
        self._arrivals = 0
        # Appends would be ordered after later ones to other partitions, until the time catches up.
        if 0 < (ahead := self._closed - self._now()) <= LEAD + STAMPS_PER_MS:
            self._add(self._closed, _Turn(env.now_ms + ahead // STAMPS_PER_MS))

    @property
    def is_current(self) -> bool:
        partition = self.partition
        return partition.is_ready_leader and partition.replica.term == self._term

    def _now(self) -> int:
        return stamp_at(self.partition.time.wall_ms())

    def observe(self, stamp: int) -> None:
        """Issue only higher stamps from now on. Raises `Throttled` for one that would leave too
        few; the limit rises with the time."""
        if stamp > STAMP_AHEAD_MAX and stamp > STAMP_AHEAD_MAX + self._now():
            raise Throttled("The stamp of an event is more than a century ahead of this node.")
        self._issued = max(self._issued, stamp)

    def issue(self, after: int) -> int:
        """Return a new stamp above `after`."""
        self.observe(after)
        self._issued = next_stamp(max(self._issued, self._now()), self.partition.name.partition)
        return self._issued

    def reserve(self, after: int, hold_ms: int) -> int:
        """Return a new stamp, and hold up higher ones until it is released."""
        stamp = self.issue(after)
        self._add(stamp, _Turn(self._env.now_ms + hold_ms))
        return stamp

    def release(self, reserved: int) -> int:
        """End a reservation, and return until when it would have lasted."""
        for stamp, _, turn in self._turns:
            if stamp == reserved and turn.work is None:
                until_ms = turn.until_ms
                turn.until_ms = 0
                return until_ms
        return 0

    def in_turn(
        self,
        stamp: int,
        work: Callable[[], None],
        refuse: Callable[[AegisError], None],
        until_ms: int = 0,
    ) -> None:
        """Call `work` after that of all lower stamps, and `refuse` with its error.

        until_ms: so long, `StreamHeld` (a transaction locks the stream) makes it wait instead.
            Waits in the order of stamps form no cycle.
        """
        self._add(stamp, _Turn(until_ms, work, refuse))
        self.advance()

    def _add(self, stamp: int, turn: _Turn) -> None:
        self._arrivals += 1
        heappush(self._turns, (stamp, self._arrivals, turn))

    def advance(self) -> None:
        """Do the work whose turn has come."""
        while self._turns:
            first = heappop(self._turns)
            if not self._finish(first[2]):
                heappush(self._turns, first)
                return

    def _finish(self, turn: _Turn) -> bool:
        may_wait = self._env.now_ms < turn.until_ms and self.is_current
        if turn.work is None or turn.refuse is None:
            return not may_wait
        try:
            if not self.is_current:
                raise self.partition.integrity.not_serving_error()
            turn.work()
        except AegisError as error:
            if may_wait and isinstance(error, StreamHeld):
                return False
            turn.refuse(error)
        return True

    def check_open(self, stamp: int) -> None:
        if stamp <= self._closed:
            raise TransactionAborted("The append came after its reservation had ended.")

    def written(self, stamp: int, index: LogIndex) -> None:
        self._written = stamp
        self._written_at = index
        self._closed = max(self._closed, stamp)

    def seal(
        self, stamp: int, answer: Callable[[], None], refuse: Callable[[AegisError], None]
    ) -> None:
        """Call `answer` once every frame up to this stamp that will ever exist is committed."""
        self.observe(stamp)
        self.in_turn(stamp + 1, partial(self._seal, stamp, answer, refuse), refuse)

    def _seal(
        self, stamp: int, answer: Callable[[], None], refuse: Callable[[AegisError], None]
    ) -> None:
        if stamp > self._written + LEAD:
            self.written(stamp, self.partition.append_state_entry(encode_seal(stamp)))
        self._closed = max(self._closed, stamp)
        self.partition.on_commit(self._written_at, answer, refuse, is_proposer=False)
