"""Stores the state of a task as a sorted mapping of bytes, and records its changes.

A `Store` is a sorted mapping that can roll back to the last commit. Steps use it through caches of
decoded values, which `flush` writes back.

A key consists of the number of the step (2 bytes), a tag (1 byte) and parts that the step chooses.
Numbers are big-endian and users' keys carry their length, so that keys sort as expected.

A step keeps its number when its index in the topology changes: the task saves the name and shape of
the step under each number. A step without a name from the user is identified by its index only.
Such steps are found again only if no other step without a name is new. So no step ever continues
with the state of another, and no state is silently lost.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from functools import lru_cache
from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.errors import UnsupportedPayload
from aegis_cluster.limits import (
    STREAM_CACHE_ENTRIES_MAX,
    STREAM_KEYS_REMEMBERED,
    STREAM_TIMES_MAX,
)
from aegis_cluster.stream.errors import TopologyChanged
from aegis_cluster.wire.values import pack, pack_key, pack_record, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.topology import Topology

TIME_BYTES: Final = 8
_OFFSET: Final = 2**63
NO_TIME: Final = -(2**62)
"""An unknown watermark, which is earlier than every time."""
NEVER: Final = 2**62
CHECKPOINT_KEY: Final = b"\xff\xffsaved"
"""The key of a task's own progress, after all keys of steps."""
APPEND_TIME_KEY: Final = b"\xff\xffstored"
"""The key of the time at which the cluster stored its newest record; release 0.1.0 ignores it."""
CLOSED_UNTIL_TAG: Final = b"c"
"""The tag of the event time that a step had reached when its topology changed."""
_TIMES_READ: Final = 1_000
"""The number of due times to read at once."""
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

    def __init__(self, store: Store) -> None:
        self._store = store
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


class StateCache:
    """Caches the values of one step with one tag. They stay packed, because users' functions may
    change values: each `get` returns a new copy.

    has_rows: the values are those of records, and not the states of aggregates.
    """

    def __init__(self, state: TaskState, node: int, tag: bytes, *, has_rows: bool = False) -> None:
        self._state = state
        self._pack = pack_record if has_rows else pack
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


def labels_of(topology: Topology, topic: str, numbers: Mapping[int, int]) -> dict[str, str]:
    """Return the name and shape of each step with state in a topic's tasks, by number.

    numbers: the result of `numbers_of`; a step that is missing there has the number of its node.
    """
    return {
        str(numbers.get(node.number, node.number)): node.label for node in topology.stateful(topic)
    }


def numbers_of(
    topology: Topology, topic: str, saved: Mapping[str, str], stale: Collection[int] = ()
) -> dict[int, int]:
    """Return the number under which each step's state is stored, by node.

    saved: the result of `labels_of` in an earlier run.
    stale: numbers that are not free.

    Raises `TopologyChanged`.
    """
    steps = {node.label: node for node in topology.stateful(topic)}
    kept = {label: int(number) for number, label in saved.items()}
    for label, number in kept.items():
        if label not in steps:
            raise TopologyChanged(_gone(topology, topic, number, label, list(steps)))
    numbers = {steps[label].number: number for label, number in kept.items()}
    unnamed = {label for label, node in steps.items() if node.is_known_by_place}
    known_by_position = [label for label in kept if label in unnamed]
    for label, node in steps.items():
        if label in kept:
            continue
        if known_by_position and label in unnamed:
            raise TopologyChanged(_unclear(topology, topic, label, known_by_position[0]))
        taken = {*numbers.values(), *stale}
        numbers[node.number] = next(n for n in count(node.number) if n not in taken)
    return numbers


def name_in(label: str) -> str:
    return label.partition(":")[0]


def _gone(topology: Topology, topic: str, number: int, old: str, steps: list[str]) -> str:
    name = name_in(old)
    now = [label for label in steps if name_in(label) == name]
    advice = f"Where it only stands elsewhere now, give it name={name!r}, and its state is found. "
    return (
        f"The state of {topology.application_id} for {topic} was written by another topology: step"
        f" {number} was {old!r} and is {now[0] if now else 'none'!r}. {'' if now else advice}Put"
        " the topology back, or give the new one another application_id."
    )


def _unclear(topology: Topology, topic: str, new: str, old: str) -> str:
    return (
        f"The state of {topology.application_id} for {topic} was written by another topology:"
        f" {new!r} is new, and {old!r} may have been another step, since steps without a name= are"
        " known by their place only. Give the new step a name=, or the topology another"
        " application_id."
    )
