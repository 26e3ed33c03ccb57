"""Keeps the entries of a state that are due at an event time, such as windows and timers."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Any, Final

from aegis_cluster.errors import UnsupportedPayload
from aegis_cluster.limits import (
    STREAM_CACHE_ENTRIES_MAX,
    STREAM_TIMES_MAX,
)
from aegis_cluster.stream.stores.state import (
    NEVER,
    NO_TIME,
    TIME_BYTES,
    TaskState,
    entries,
    prefix_end,
    sortable_bytes,
    time_of,
)
from aegis_cluster.wire.values import pack, unpack

_TIMES_READ: Final = 1_000
"""The number of due times to read at once."""


@dataclass(slots=True)
class Due:
    """The values that are due at one time, by name.

    is_whole: whether all of them are in memory.
    fresh: values that have changed since the last flush.
    clean: values as they are in the store.
    """

    fresh: dict[bytes, Any] = field(default_factory=dict)
    clean: dict[bytes, Any] = field(default_factory=dict)
    is_whole: bool = True


class DueTimeIndex:
    """Stores values with a due time: open windows, and timers. They are part of the state, so a
    crash loses none. The next due times are in memory, the others in the store."""

    def __init__(self, state: TaskState, node: int, tag: bytes) -> None:
        self._state = state
        self._prefix = state.prefix_of(node, tag)
        self._dues: dict[int, Due] = {}
        self._order: list[int] = []
        """A heap of the times in `_dues`. Some of them may be deleted already."""
        self._far = NO_TIME
        """The time from which on the store may have times that `_dues` lacks."""
        self._changed: set[int] = set()
        self._held = 0
        """The number of entries in memory, including some that may be deleted already."""
        self.next_due = NO_TIME
        """Nothing is due before this time; `NEVER`: nothing is due at all. It is a plain field
        because it is read for each record."""
        self._load_next_due()

    def _load_next_due(self) -> None:
        """Read the next due times from the store."""
        low = self._prefix
        end = prefix_end(self._prefix)
        size = len(self._prefix)
        for _ in range(_TIMES_READ):
            first_beyond = self._state.scan(low + sortable_bytes(self._far), end, 1)
            if not first_beyond:
                self._far = NEVER
                break
            due = time_of(first_beyond[0][0][size : size + TIME_BYTES])
            if due not in self._dues:
                self._add(due)
            self._far = due + 1
        self._find_next()

    def _add(self, due: int) -> Due:
        slot = self._dues[due] = Due(is_whole=due < self._far)
        heappush(self._order, due)
        self._find_next()
        return slot

    def _find_next(self) -> None:
        self.next_due = min(self._order[0], self._far) if self._order else self._far

    def _known(self, due: int) -> Due | None:
        """Return the entry for a due time, or None if nothing is due then."""
        slot = self._dues.get(due)
        return self._add(due) if slot is None and due >= self._far else slot

    @property
    def dues(self) -> list[int]:
        """All times at which something may be due, in order."""
        while self._far != NEVER:
            self._load_next_due()
        return sorted(self._dues)

    def bounds(self) -> tuple[int, int] | None:
        """Return the first and the last of `dues`, without reading all of them."""
        if self.next_due == NEVER:
            return None
        end = prefix_end(self._prefix)

        def is_past_all(time: int) -> bool:
            return not self._state.scan(self._prefix + sortable_bytes(time), end, 1)

        last = max(self._dues, default=self.next_due)
        if self._far != NEVER and not is_past_all(self._far):
            later = range(self._far, NEVER)
            last = max(last, self._far + bisect_left(later, True, key=is_past_all) - 1)
        return self.next_due, last

    def stored(self) -> Iterator[tuple[int, bytes, Any]]:
        """Yield all values as `take_until` would, and leave them. They have to be flushed."""
        for name, data in entries(self._state, self._prefix):
            yield time_of(name[:TIME_BYTES]), name[TIME_BYTES:], unpack(data)

    def at(self, due: int) -> Due:
        """Return the entry for a due time, for changes to its `fresh` values."""
        slot = self._dues.get(due)
        if slot is None:
            slot = self._add(due)
        self._changed.add(due)
        return slot

    def get(self, due: int, name: bytes, default: Any = None) -> Any:
        """Return a value, or `default` if there is none."""
        slot = self._known(due)
        return default if slot is None else self.get_from(slot, due, name, default)

    def get_from(self, slot: Due, due: int, name: bytes, default: Any = None) -> Any:
        """Return a value from an entry that `at` has returned."""
        value = slot.fresh.get(name, default)
        if value is default:
            value = slot.clean.get(name, default)
            if value is default and not slot.is_whole:
                data = self._state.get(self._key(due, name))
                if data is not None:
                    value = slot.clean[name] = unpack(data)
        return value

    def put(self, due: int, name: bytes, value: Any) -> None:
        """Add or replace a value, which may not be None."""
        self.at(due).fresh[name] = value

    def delete(self, due: int, name: bytes) -> None:
        """Delete a value, if it exists."""
        slot = self._known(due)
        if slot is None:
            return
        slot.fresh.pop(name, None)
        if slot.clean.pop(name, None) is not None or not slot.is_whole:
            self._state.delete(self._key(due, name))
        if slot.is_whole and not slot.clean and not slot.fresh:
            del self._dues[due]
            self._changed.discard(due)

    def take_until(self, time: int) -> list[tuple[int, bytes, Any]]:
        """Remove all values that are due at `time` or before. Returns them as (due, name, value),
        in order."""
        taken: list[tuple[int, bytes, Any]] = []
        while self.next_due <= time:
            if not self._order or self._order[0] >= self._far:
                self._load_next_due()
                continue
            due = heappop(self._order)
            self._find_next()
            slot = self._dues.pop(due, None)
            if slot is None:
                continue
            self._changed.discard(due)
            entries = self._all(due, slot)
            taken += [(due, name, entries[name]) for name in sorted(entries)]
            stored = slot.clean if slot.is_whole else entries
            for name in stored:
                self._state.delete(self._key(due, name))
        return taken

    def _all(self, due: int, slot: Due) -> dict[bytes, Any]:
        if slot.is_whole:
            return slot.clean | slot.fresh
        low = self._key(due, b"")
        size = len(self._prefix) + TIME_BYTES
        rows = self._state.scan(low, prefix_end(low))
        return {key[size:]: unpack(data) for key, data in rows} | slot.fresh

    def _key(self, due: int, name: bytes) -> bytes:
        return self._prefix + sortable_bytes(due) + name

    def flush(self) -> list[tuple[int, bytes, UnsupportedPayload]]:
        """Write changes to the store. Values that cannot be stored are removed, because their last
        stored form is incomplete. Returns them with the errors."""
        changed: dict[bytes, bytes] = {}
        refused = []
        for due in sorted(self._changed):
            slot = self._dues[due]
            before = self._key(due, b"")
            for name, value in slot.fresh.items():
                try:
                    changed[before + name] = pack(value)
                except UnsupportedPayload as error:
                    refused.append((due, name, error))
            self._held += len(slot.fresh)
            slot.clean.update(slot.fresh)
            slot.fresh.clear()
        self._state.put_many(changed)
        for due, name, _ in refused:
            del self._dues[due].clean[name]
            self._state.delete(self._key(due, name))
        self._changed.clear()
        self._bound_memory()
        return refused

    def _bound_memory(self) -> None:
        if self._held > STREAM_CACHE_ENTRIES_MAX:
            self._held = sum(len(slot.clean) for slot in self._dues.values())
        if self._held > STREAM_CACHE_ENTRIES_MAX:
            self._held = 0
            for slot in self._dues.values():
                slot.is_whole = slot.is_whole and not slot.clean
                slot.clean = {}
        if len(self._order) > 2 * STREAM_TIMES_MAX:
            self._order = sorted(self._dues)  # a sorted list is a heap
            for due in self._order[STREAM_TIMES_MAX:]:
                del self._dues[due]
                self._far = min(self._far, due)
            del self._order[STREAM_TIMES_MAX:]
            self._find_next()
