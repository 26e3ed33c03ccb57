"""Stores the single values of windows and joins, so that they can be read in event-time order."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.stream.stores.state import TIME_BYTES, sortable_bytes, time_of
from aegis_cluster.wire.values import unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context


_NUMBER_BYTES: Final = 4


def origin_in(position: bytes) -> int:
    """Return the origin of the value at a position."""
    return time_of(position[TIME_BYTES : 2 * TIME_BYTES])


def moved_position(name: bytes, end: int) -> bytes:
    """Return a name that ends with a position, for another partition. Its origin becomes negative,
    so that it sorts before all records of that partition, and replaces none.

    end: the offset after the last record of its old partition.
    """
    origin_at = len(name) - TIME_BYTES - _NUMBER_BYTES
    origin = time_of(name[origin_at:-_NUMBER_BYTES]) - end
    return name[:origin_at] + sortable_bytes(origin) + name[-_NUMBER_BYTES:]


class Values:
    """Stores the values of a step one by one, by the user's key, event time and origin."""

    def __init__(self, context: Context, node: int, tag: bytes) -> None:
        self._context = context
        self._prefix = context.state.prefix_of(node, tag)
        self._origin = -1
        self._number = 0

    def position(self, time: int, origin: int) -> bytes:
        """Return a name for a new value. Names sort by event time, then by order of arrival."""
        self._number = self._number + 1 if origin == self._origin else 0
        self._origin = origin
        number = self._number.to_bytes(_NUMBER_BYTES, "big")
        return sortable_bytes(time) + sortable_bytes(origin) + number

    def put(self, key: bytes, position: bytes, value: Any) -> None:
        """Add a value. Raises `UnsupportedPayload`."""
        self._context.state.put(self._prefix + key + position, self._context.state.pack_row(value))

    def get(self, key: bytes, position: bytes) -> Any:
        """Return a value, or None if it was deleted."""
        data = self._context.state.get(self._prefix + key + position)
        return None if data is None else unpack(data)

    def delete(self, key: bytes, position: bytes) -> None:
        """Delete a value."""
        self._context.state.delete(self._prefix + key + position)

    def between(
        self, key: bytes, first: int, last: int, limit: int | None = None
    ) -> list[tuple[bytes, Any]]:
        """Return (position, value) for the times from `first` through `last`, in order."""
        size = len(self._prefix + key)
        values = self._scan(key, first, last, limit)
        return [(name[size:], unpack(data)) for name, data in values]

    def forget(self, key: bytes, first: int, last: int) -> None:
        """Delete all values with times from `first` to `last`, both included."""
        for name, _ in self._scan(key, first, last):
            self._context.state.delete(name)

    def _scan(
        self, key: bytes, first: int, last: int, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        before = self._prefix + key
        low = before + sortable_bytes(first)
        high = before + sortable_bytes(last + 1)
        return self._context.state.scan(low, high, limit)
