"""Limits how fast a shard sends partitions to the nodes that they move to.

The idea: as in a token bucket, the shard earns bytes with time, and the copies take turns to spend
them. Only the frames that a log had before its new member was added count.

The rule it protects: the limit delays no commit, and no amount of new writes keeps a move from
ending.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.limits import MIB

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, Member

CHUNK_BYTES_MAX: Final = 2 * MIB
"""Clients' writes share the link and the receiver's journal with the copies."""
SAVED_MS: Final = 200
"""A shard saves up the bytes of this time at most."""


class MoveThrottle:
    """The budget of one shard. A sender gets a chunk of it, and gives back what it has not used."""

    def __init__(self) -> None:
        self.rate = 0
        """Bytes per second."""
        self.moves: Callable[[LogId], bool] = lambda _: False
        """Whether a log is limited. The replacement of a lost disk is not."""
        self._balance = 0
        self._earned_ms = 0
        self._waiting: dict[tuple[LogId, Member], Callable[[int], None]] = {}

    def tick(self, now_ms: int, rate: int) -> None:
        earned = rate * (now_ms - self._earned_ms) // 1_000
        if earned:
            self._earned_ms = now_ms
            self._balance = min(self._balance + earned, max(1, rate * SAVED_MS // 1_000))
        self.rate = rate
        self._serve()

    def take(self) -> int:
        """Return the bytes that may be sent now; 0 if it is not the time."""
        if self._balance <= 0:
            return 0
        chunk = max(1, min(self.rate * SAVED_MS // 2_000, CHUNK_BYTES_MAX))
        self._balance -= chunk
        return chunk

    def wait(self, log_id: LogId, to: Member, send: Callable[[int], None]) -> None:
        """Call `send` with a chunk when it is its turn. A later one for the member replaces it."""
        self._waiting[log_id, to] = send
        self._serve()

    def used(self, chunk: int, size: int) -> None:
        """Note what was sent of a chunk. A single frame may exceed it."""
        self._balance += chunk - size

    def _serve(self) -> None:
        while self._waiting and self._balance > 0:
            self._waiting.pop(next(iter(self._waiting)))(self.take())
