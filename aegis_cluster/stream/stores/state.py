"""Stores the state of a task as a sorted mapping of bytes, and records its changes.

A `Store` is a sorted mapping that can roll back to the last commit. Steps use it through caches of
decoded values, which `flush` writes back.

A key consists of the number of the step (2 bytes), a tag (1 byte) and parts that the step chooses.
Numbers are big-endian and users' keys carry their length, so that keys sort as expected.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Collection, Iterator, Mapping, Sequence
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, Protocol

from aegis_cluster.limits import (
    STREAM_CACHE_ENTRIES_MAX,
    STREAM_KEYS_REMEMBERED,
    STREAM_PAGE_ROWS,
)
from aegis_cluster.wire.values import pack, pack_exactly, pack_key, pack_record, unpack

TIME_BYTES: Final = 8
_OFFSET: Final = 2**63
NO_TIME: Final = -(2**62)
"""An unknown watermark, which is earlier than every time."""
NEVER: Final = 2**62
CHECKPOINT_KEY: Final = b"\xff\xffsaved"
"""The key of a task's own progress, after all keys of steps."""
APPEND_TIME_KEY: Final = b"\xff\xffstored"
"""The key of the time at which the cluster stored its newest record; release 0.1.0 ignores it."""
PLACEMENT_KEY: Final = b"\xff\xffplacement"
"""The key of the task's `Placement`, once it has crossed a boundary of its topic."""
CLOSED_UNTIL_TAG: Final = b"c"
"""The tag of the event time that a step had reached when its topology changed."""
_RANKS: Final = {type(None): 0, bool: 1, int: 1, float: 1, Decimal: 1, str: 2, bytes: 3}


class Store(Protocol):
    """A sorted mapping of bytes."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value for a key, or None."""

    def get_many(self, keys: Collection[bytes]) -> dict[bytes, bytes]:
        """Return the values of those keys that have one."""

    def put(self, key: bytes, value: bytes) -> None:
        """Add or replace a value."""

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        """Add or replace many values."""

    def delete(self, key: bytes) -> None:
        """Delete a value, if it exists."""

    def scan(self, low: bytes, high: bytes, limit: int | None = None) -> list[tuple[bytes, bytes]]:
        """Return (key, value) from `low` up to but not `high`, in order.

        limit: the most rows.
        """


class MemoryStore:
    """A store in memory."""

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._keys: list[bytes] = []

    def get(self, key: bytes) -> bytes | None:
        """Return the value for a key, or None."""
        return self._values.get(key)

    def get_many(self, keys: Collection[bytes]) -> dict[bytes, bytes]:
        """Return the values of those keys that have one."""
        return {key: self._values[key] for key in keys if key in self._values}

    def put(self, key: bytes, value: bytes) -> None:
        """Add or replace a value."""
        if key not in self._values:
            insort(self._keys, key)
        self._values[key] = value

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        """Add or replace many values."""
        for key, value in values.items():
            self.put(key, value)

    def delete(self, key: bytes) -> None:
        """Delete a value, if it exists."""
        if self._values.pop(key, None) is not None:
            del self._keys[bisect_left(self._keys, key)]

    def scan(self, low: bytes, high: bytes, limit: int | None = None) -> list[tuple[bytes, bytes]]:
        """Return (key, value) from `low` up to but not `high`, in order.

        limit: the most rows.
        """
        first = bisect_left(self._keys, low)
        last = bisect_left(self._keys, high)
        if limit is not None:
            last = min(last, first + limit)
        return [(key, self._values[key]) for key in self._keys[first:last]]


class TaskState:
    """A store that records changes for the changelog.

    changes: new values by key since the last commit; None for deleted keys.
    numbers: the number under which each step's state is stored, by node. A missing node is stored
        under its own number.
    weight: the number of additional changes that large values count as.
    """

    def __init__(self, store: Store, *, keeps_types: bool = True) -> None:
        self._store = store
        self.pack_row = pack_exactly if keeps_types else pack_record
        self.numbers: Mapping[int, int] = {}
        self.changes: dict[bytes, bytes | None] = {}
        self.weight = 0
        self.get = store.get
        self.scan = store.scan

    def put(self, key: bytes, value: bytes) -> None:
        """Add or replace a value."""
        self._store.put(key, value)
        self.changes[key] = value

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        """Add or replace many values."""
        self._store.put_many(values)
        self.changes.update(values)

    def delete(self, key: bytes) -> None:
        """Delete a value, if it exists."""
        self._store.delete(key)
        self.changes[key] = None

    def replace(self, key: bytes, value: bytes | None) -> bytes | None:
        """Set a value, or delete it with None, unless it is so already. Returns the old one."""
        if (old := self.get(key)) != value:
            if value is None:
                self.delete(key)
            else:
                self.put(key, value)
        return old

    def replace_many(
        self, keys: Sequence[bytes], values: Sequence[bytes | None]
    ) -> list[bytes | None]:
        """As `replace` for each key in turn, with one look at the store."""
        stored = self._store.get_many(keys)
        new: dict[bytes, bytes | None] = {}
        olds = []
        for key, value in zip(keys, values, strict=True):
            olds.append(old := new[key] if key in new else stored.get(key))
            if old != value:
                new[key] = value
        self.put_many({key: value for key, value in new.items() if value is not None})
        for key in (key for key, value in new.items() if value is None):
            self.delete(key)
        return olds

    def prefix_of(self, node: int, tag: bytes) -> bytes:
        """Return the prefix of one step's keys with this tag."""
        return prefix_of(self.numbers.get(node, node), tag)

    def closed_until(self, node: int, watermark: int) -> int:
        """Return the event time up to which a step's windows were closed under an earlier topology.
        That is void once the task's watermark was taken back for a wrongly dated record."""
        data = self.get(self.prefix_of(node, CLOSED_UNTIL_TAG))
        since, closed_time = (NEVER, NO_TIME) if data is None else unpack(data)
        return closed_time if watermark >= since else NO_TIME


def prefix_of(number: int, tag: bytes) -> bytes:
    """Return the prefix of keys with this number and tag."""
    return number.to_bytes(2, "big") + tag


def sortable_bytes(time: int) -> bytes:
    """Encode a time in eight bytes that sort as the times do, negative ones included."""
    return (time + _OFFSET).to_bytes(TIME_BYTES, "big")


def time_of(data: bytes) -> int:
    """Decode a time from `sortable_bytes`."""
    return int.from_bytes(data, "big") - _OFFSET


def key_bytes(key: Any) -> bytes:
    """Encode a user's key after its length, so that no key is a prefix of another."""
    return _remembered(key) if type(key) is str else _key_bytes(key)


def names_of(keys: list[Any]) -> list[bytes]:
    """Return the `key_bytes` of many keys."""
    return list(map(_remembered if set(map(type, keys)) == {str} else key_bytes, keys))


def _key_bytes(key: Any) -> bytes:
    packed = pack_key(key)
    return len(packed).to_bytes(4, "big") + packed


_remembered: Final = lru_cache(STREAM_KEYS_REMEMBERED)(_key_bytes)
"""Caches the encoding of texts only: 1, 1.0 and True are one key of a dict, and three keys here."""


def split_key(data: bytes) -> tuple[Any, bytes]:
    """Return the user's key, and the rest of the data."""
    end = 4 + int.from_bytes(data[:4], "big")
    return unpack(data[4:end]), data[end:]


def key_order(key: Any) -> tuple[int, str, Any]:
    """Return a sort key for keys of any types: None, numbers, text, bytes, tuples, others."""
    if type(key) is tuple:
        return 4, "", [key_order(part) for part in key]
    rank = _RANKS.get(type(key), 5)
    return rank, type(key).__name__ if rank == 5 else "", 0 if key is None else key


def prefix_end(prefix: bytes) -> bytes:
    """Return the end of a scan of all keys that begin with `prefix`."""
    return prefix + b"\xff" * 24


def page_of(state: TaskState, prefix: bytes, low: bytes, count: int) -> list[tuple[bytes, bytes]]:
    """Return the next entries with a prefix from the rest `low` on, each without the prefix."""
    page = state.scan(prefix + low, prefix_end(prefix), count)
    return [(key[len(prefix) :], value) for key, value in page]


def entries(state: TaskState, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rest of each key with a prefix, and its value, reading a page at a time."""
    low = prefix
    end = prefix_end(prefix)
    size = len(prefix)
    while True:
        page = state.scan(low, end, STREAM_PAGE_ROWS)
        yield from ((key[size:], value) for key, value in page)
        if len(page) < STREAM_PAGE_ROWS:
            return
        low = page[-1][0] + b"\0"


class StateCache:
    """Caches the values of one step with one tag. They stay packed, because users' functions may
    change values: each `get` returns a new copy.

    has_rows: the values are those of records, and not the states of aggregates.
    """

    def __init__(self, state: TaskState, node: int, tag: bytes, *, has_rows: bool = False) -> None:
        self._state = state
        self._pack = state.pack_row if has_rows else pack
        self.prefix = state.prefix_of(node, tag)
        self._fresh: dict[bytes, bytes] = {}
        """Values that have changed since the last flush."""
        self._clean: dict[bytes, bytes] = {}

    def get(self, key: bytes) -> Any:
        """Return the value for a key, or None."""
        data = self._fresh.get(key) or self._clean.get(key)
        if data is None:
            data = self._state.get(self.prefix + key)
            if data is None:
                return None
            self._clean[key] = data
        return unpack(data)

    def put(self, key: bytes, value: Any) -> None:
        """Add or replace a value; None deletes it. Raises `UnsupportedPayload`."""
        if value is None:
            self.delete(key)
        else:
            self._fresh[key] = self._pack(value)

    def delete(self, key: bytes) -> None:
        """Delete a value, if it exists."""
        self._fresh.pop(key, None)
        self._clean.pop(key, None)
        self._state.delete(self.prefix + key)

    def flush(self) -> None:
        """Write all changes to the store."""
        if len(self._clean) + len(self._fresh) > STREAM_CACHE_ENTRIES_MAX:
            self._clean.clear()
        prefix = self.prefix
        self._state.put_many({prefix + key: data for key, data in self._fresh.items()})
        self._clean.update(self._fresh)
        self._fresh.clear()

    def items(self, low: bytes = b"", high: bytes | None = None) -> Iterator[tuple[bytes, Any]]:
        """Yield keys and values in order of the keys, including cached changes."""
        self.flush()
        end = prefix_end(self.prefix) if high is None else self.prefix + high
        size = len(self.prefix)
        for key, data in self._state.scan(self.prefix + low, end):
            yield key[size:], unpack(data)
