"""Counts the bytes that ZeroMQ has accepted for each connection but has not sent yet.

The idea: ZeroMQ's own limits count messages rather than bytes, and it does not report what is
queued. But it does report when it releases a buffer that it uses without copying. So at regular
intervals, one part of a message is sent without a copy, as a mark. Each connection sends in order,
so everything before a released mark is sent too. This needs no cooperation from the other end.

The rule it protects: the data queued for a slow reader is known in bytes, so that no more answers
are produced for it.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final, Protocol

from aegis_cluster.limits import CONNECTIONS_MAX, UNMARKED_BYTES_MAX

SWEEP_MS: Final = 20


class SendTracker(Protocol):
    """Shows whether ZeroMQ has released a buffer."""

    @property
    def done(self) -> bool: ...


@dataclass(slots=True)
class _UnsentBytes:
    marked: deque[tuple[int, SendTracker]] = field(default_factory=deque)
    """(bytes since the previous mark, mark), the oldest first."""
    marked_bytes: int = 0
    unmarked_bytes: int = 0
    """Bytes since the last mark. They are not counted."""


class UnsentByteCounter:
    """Counts the unsent bytes for all connections of one process.

    unmarked_max: the bytes of a connection that may wait without being counted.
    """

    def __init__(self, unmarked_max: int = UNMARKED_BYTES_MAX) -> None:
        self._unmarked_max = unmarked_max
        self.total = 0
        """Bytes, as of the last check of each connection."""
        self._connections: OrderedDict[Hashable, _UnsentBytes] = OrderedDict()
        self._swept_ms = 0

    def wants_mark(self, key: Hashable, size: int) -> bool:
        """Whether the next message, with `size` bytes, needs a mark."""
        connection = self._connections.get(key)
        unmarked = 0 if connection is None else connection.unmarked_bytes
        return unmarked + size > self._unmarked_max

    def sent(self, key: Hashable, size: int, mark: SendTracker | None) -> None:
        """Count a message that ZeroMQ has accepted."""
        connection = self._connections.get(key)
        if connection is None:
            connection = self._connections[key] = _UnsentBytes()
            self._forget_idle()
        if mark is None:
            connection.unmarked_bytes += size
            return
        size += connection.unmarked_bytes
        connection.unmarked_bytes = 0
        connection.marked.append((size, mark))
        connection.marked_bytes += size
        self.total += size

    def of(self, key: Hashable) -> int:
        """Return the number of unsent bytes for one connection."""
        connection = self._connections.get(key)
        return self._settle(connection) if connection is not None and connection.marked else 0

    def sweep(self, now_ms: int) -> None:
        """Check every connection, at most once in `SWEEP_MS`."""
        if self.total and now_ms - self._swept_ms >= SWEEP_MS:
            self._swept_ms = now_ms
            for connection in self._connections.values():
                if connection.marked:
                    self._settle(connection)

    def forget(self, key: Hashable) -> None:
        """Forget a connection that was closed here, and the data queued for it."""
        connection = self._connections.pop(key, None)
        if connection is not None:
            self.total -= connection.marked_bytes

    def _settle(self, connection: _UnsentBytes) -> int:
        marked = connection.marked
        # Within one process the receiver gets the buffer itself, and may keep an earlier one.
        waiting = sum(1 for _ in takewhile(lambda entry: not entry[1].done, reversed(marked)))
        while len(marked) > waiting:
            size, _ = marked.popleft()
            connection.marked_bytes -= size
            self.total -= size
        return connection.marked_bytes

    def _forget_idle(self) -> None:
        """Drop the oldest idle connection above the limit, because disconnects are not reported."""
        if len(self._connections) <= CONNECTIONS_MAX:
            return
        idle = next((k for k, c in self._connections.items() if not self._settle(c)), None)
        if idle is not None:
            del self._connections[idle]
