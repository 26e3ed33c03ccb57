"""Shares the memory of a gateway among its connections.

The idea: the more unsent responses there are, the less the next fetch gets; at last it waits.
While memory is short, unfinished requests are read in order, as many as can be finished.

The rule it protects: a client that keeps to the protocol waits, and does not lose its connection.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final, Protocol

from aegis_cluster import limits

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Gateway

PROGRESS_S: Final = 1.0
PROGRESS_BYTES_MIN: Final = 64 * limits.KIB
"""A request that gets fewer bytes in this time no longer holds up others."""
_SHARES: Final = 4


class PoolClient(Protocol):
    """A connection."""

    def go_on(self) -> None: ...


class MemoryPool:
    """A gateway's memory.

    held: the bytes of unfinished requests and unsent responses.
    unsent: of the latter.
    """

    def __init__(self, gateway: Gateway) -> None:
        self.held = 0
        self.unsent = 0
        share = max(gateway.settings.memory_share, limits.READ_AHEAD_SHARE_MIN)
        self.total = int(limits.READ_AHEAD_BYTES_TOTAL_MAX * share)
        self._has_capacity = asyncio.Event()
        self._reading: dict[PoolClient, int] = {}
        self._waiting: dict[PoolClient, int] = {}
        """The bytes that the requests of these connections lack."""
        self._timer: asyncio.TimerHandle | None = None

    def count(self, held: int, unsent: int) -> None:
        """Add what a connection holds more than before."""
        self.held += held
        self.unsent += unsent
        if unsent < 0 and self.available_for_fetches():
            self._has_capacity.set()
        if held < 0 and self._waiting:
            self._admit()

    # ---- responses

    def available_for_fetches(self) -> int:
        """Return the most bytes for the response to a fetch; 0: not even one batch."""
        return max(0, self.total // 2 - self.unsent) // _SHARES

    def may_gather(self, size: int) -> bool:
        """Whether a fetch may hold so many bytes while it waits for more."""
        return self.unsent + size <= self.total // _SHARES

    async def wait_for_records(self, seconds: float) -> None:
        """Wait until a response may have records, or for this time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not self.available_for_fetches():
                    self._has_capacity.clear()
                    await self._has_capacity.wait()

    # ---- requests

    @property
    def is_short(self) -> bool:
        return self.held > self.total * 5 // 8

    def may_read(self, reader: PoolClient, lacking: int) -> bool:
        """Whether a connection may read a request that lacks so many bytes. If not, its
        `go_on` is called when it may."""
        if not self._reading and not self._waiting and not self.is_short:
            return True
        if not lacking or lacking > self._reading.get(reader, lacking):  # its request is finished
            self.forget(reader)
        if reader in self._reading:
            self._reading[reader] = lacking
        elif lacking:
            self._waiting[reader] = lacking
            self._admit()
        return reader not in self._waiting

    def forget(self, reader: PoolClient) -> None:
        self._waiting.pop(reader, None)
        if self._reading.pop(reader, None):
            self._admit()

    def _admit(self) -> None:
        loop = asyncio.get_running_loop()
        free = self.total * 7 // 8 - self.held - sum(self._reading.values())
        while self._waiting:
            reader, lacking = next(iter(self._waiting.items()))
            if self._reading and lacking > free:
                break
            self._reading[reader] = self._waiting.pop(reader)
            free -= lacking
            loop.call_soon(reader.go_on)
        if self._reading and self._timer is None:
            self._timer = loop.call_later(PROGRESS_S, self._drop_slow, dict(self._reading))

    def _drop_slow(self, before: dict[PoolClient, int]) -> None:
        self._timer = None
        for reader, lacking in list(self._reading.items()):
            if reader in before and 0 <= before[reader] - lacking < PROGRESS_BYTES_MIN:
                del self._reading[reader]
        self._admit()
