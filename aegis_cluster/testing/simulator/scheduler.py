"""Virtual time: one heap of events, and a hash of everything that was delivered.

The idea: everything happens in events. The earliest one is always the next; events of the same
instant happen in the order in which they were planned. So a run is a function of its seed, and the
trace hash proves it: two runs that differ anywhere have different hashes.

The rules it protects: no real clock, thread or unseeded random number reaches a simulated cluster.
A cluster that does more and more work ends its run with `Runaway` instead of filling the memory.
"""

from __future__ import annotations

import gc
import heapq
import struct
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from hashlib import blake2b
from typing import Any, Final

from aegis_cluster.errors import invariant

MS: Final = 1_000
"""A millisecond in microseconds, the unit of virtual time."""
SECOND: Final = 1_000_000
START_MS: Final = 1_700_000_000_000
"""The time of day when a run begins."""

EVENTS_PER_SECOND_MAX: Final = 50_000
"""The limit for events in a second of virtual time; healthy runs stay below a tenth of it."""
PLANNED_MAX: Final = 20_000
"""The limit for planned events; healthy runs have a few hundred."""

CHECK_EVERY: Final = 10_000
"""The number of events between two garbage collections, and between two counts of a second's
events."""

_STAMP: Final = struct.Struct("<qq")


class Runaway(KeyboardInterrupt):
    """The run does far more work in a second of virtual time than any healthy one, or plans too
    much.

    It is a `KeyboardInterrupt`, because asyncio's tasks keep other errors to themselves.
    """


class Scheduler:
    """The only source of time in a simulation."""

    def __init__(self) -> None:
        self.now_us = 0
        self.events = 0
        """The number of events so far."""
        self.surroundings: AbstractContextManager[Any] = nullcontext()
        """A context that is entered before the first event of a `run`, and left after the last."""
        self._second_ends_us = SECOND
        self._second_began = 0
        """The number of events before the present second."""
        self._check_at = CHECK_EVERY
        self._planned = 0
        self._heap: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._hash = blake2b(digest_size=12)

    def after(self, delay_us: int, call: Callable[..., None], *arguments: Any) -> None:
        """Plan a call. It cannot be cancelled, so the receiver has to check whether it is still
        wanted."""
        invariant(delay_us >= 0, "time only moves on")
        self._planned += 1
        heapq.heappush(self._heap, (self.now_us + delay_us, self._planned, call, arguments))

    def skip(self, span_us: int) -> None:
        """Move every clock ahead while nothing runs, as if all machines had stood still. What was
        planned for that time happens right after it, in the same order."""
        self.now_us += span_us
        overdue = []
        while self._heap and self._heap[0][0] <= self.now_us:
            overdue.append(heapq.heappop(self._heap))
        for _, _, call, arguments in overdue:
            self.after(0, call, *arguments)

    def note(self, parts: Iterable[bytes | memoryview]) -> None:
        """Add a delivered message to the trace."""
        for part in parts:
            self._hash.update(part)

    @property
    def trace(self) -> str:
        """The hash of all events so far."""
        return self._hash.hexdigest()

    def run(self, until_us: int, done: Callable[[], bool] | None = None) -> bool:
        """Run events until this time, or until `done` returns True; return whether it did."""
        with self.surroundings:
            return self._deliver(until_us, done)

    def _deliver(self, until_us: int, done: Callable[[], bool] | None) -> bool:
        heap = self._heap
        add_to_hash = self._hash.update
        pack = _STAMP.pack
        while heap and heap[0][0] <= until_us:
            time_us, number, call, arguments = heapq.heappop(heap)
            self.now_us = time_us
            self.events += 1
            if (
                time_us >= self._second_ends_us
                or self.events >= self._check_at
                or len(heap) > PLANNED_MAX
            ):
                self._check(time_us)
            add_to_hash(pack(time_us, number))
            call(*arguments)
            if done is not None and done():
                return True
        self.now_us = max(self.now_us, until_us)
        return False

    def _check(self, time_us: int) -> None:
        """Do what is not needed for every event: collect garbage, and raise `Runaway` for a run
        without bound."""
        if time_us >= self._second_ends_us:
            self._second_ends_us = time_us + SECOND
            self._second_began = self.events
        if self.events >= self._check_at:
            self._check_at = self.events + CHECK_EVERY
            gc.collect()
        if self.events - self._second_began > EVENTS_PER_SECOND_MAX:
            raise Runaway(f"more than {EVENTS_PER_SECOND_MAX} events in a second, at {time_us} us")
        if len(self._heap) > PLANNED_MAX:
            raise Runaway(f"more than {PLANNED_MAX} events wait, at {time_us} us")
