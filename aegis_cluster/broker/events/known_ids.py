"""The newest event ids of a partition, by which a repeated append is recognised.

The idea: events are numbered in the order of the log, and appends are stored by the number of their
first event. Memory has only 14 bytes for each id. So a new id, which is the usual
case, costs no read of the disk. A start does not compute these checksums: the first search does,
or a follower once it is busy.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from aegis_cluster.broker.events.disk_dict import DiskDict
from aegis_cluster.broker.events.rows import AppendedEvents
from aegis_cluster.storage.files.runs import key_of_rank
from aegis_cluster.wire.event_frames import EVENT_ID_BYTES

if TYPE_CHECKING:
    from aegis_cluster.broker.events.backing import TableStorage

_MERGED_ROWS_MAX: Final = 4_096
"""Runs (SSTables) of ids soon expire as a whole, so they are only merged to have fewer files."""
_READ_ROWS: Final = 1_024


class _Checksums:
    """A hash table of the checksums of the newest `capacity` ids, which needs no deletions.

    Each slot has the count of its newest id, and each id the distance to the one before it in the
    slot. The ids are in a ring, so a search ends at the first one that has been overwritten.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = max(1, capacity)
        self._count = 0
        self._slots = array("q", [-1])
        self._checksums = array("I")
        self._distances = array("I")
        self._numbers_in_append = array("H")

    def add(self, keys: list[bytes]) -> None:
        """Add the ids of one append."""
        capacity = self._capacity
        count = self._count
        if len(self._checksums) < min(capacity, count + len(keys)):
            self._grow(min(capacity, 4 * (count + len(keys))))
        slots = self._slots
        for number, key in enumerate(keys):
            checksum = crc32(key)
            slot = checksum % len(slots)
            position = count % capacity
            distance = count - slots[slot]
            self._checksums[position] = checksum
            self._distances[position] = distance if distance < capacity else capacity
            self._numbers_in_append[position] = number
            slots[slot] = count
            count += 1
        self._count = count

    def _grow(self, size: int) -> None:
        for column in (self._checksums, self._distances, self._numbers_in_append):
            column.frombytes(bytes((size - len(column)) * column.itemsize))
        self._slots = array("q", [-1]) * (size // 2 + 1)
        for count in range(self._count):
            slot = self._checksums[count] % len(self._slots)
            self._distances[count] = count - self._slots[slot]
            self._slots[slot] = count

    def find(self, key: bytes) -> list[int]:
        """Return how many ids ago each append began that may have this id, the newest first."""
        checksum = crc32(key)
        count = self._slots[checksum % len(self._slots)]
        oldest = self._count - self._capacity
        ages = []
        while count >= 0 and count >= oldest:
            position = count % self._capacity
            if self._checksums[position] == checksum:
                ages.append(self._count - count + self._numbers_in_append[position])
            count -= self._distances[position]
        return ages


class KnownIds:
    """The newest appends, as long as they have at most `capacity` events together."""

    def __init__(self, backing: TableStorage | None, capacity: int) -> None:
        # An LSM tree, whose sort key ("rank") is the number of an append's first event. Each
        # `AppendedEvents` has the stream and the event ids of one append.
        self.appends: DiskDict[int, AppendedEvents] = DiskDict(
            backing, key_of_rank, _known, cache_share=0, merged_rows_max=_MERGED_ROWS_MAX
        )
        self._capacity = capacity
        self._next_number = 0
        self._oldest_changed = 0
        self._loaded_to = 0
        """The next number after those of the snapshot."""
        self._checksums: _Checksums | None = None

    def _compute_checksums(self) -> _Checksums:
        checksums = _Checksums(self._capacity)
        stored = map(_known, chain.from_iterable(self.stored(_READ_ROWS)))
        for known in chain(stored, self.appends.changed.values()):
            checksums.add(keys_of(known))
        self._checksums = checksums
        return checksums

    def find(self, key: bytes) -> AppendedEvents | None:
        """Return the newest append that has an event, by the event's key; see `keys_of`."""
        for age in (self._checksums or self._compute_checksums()).find(key):
            number = self._next_number - age
            known = self.appends.get(number) if number >= self.appends.lowest_rank else None
            if known is not None and key in keys_of(known):
                return known
        return None

    def add(self, known: AppendedEvents) -> list[bytes]:
        """Remember an append, and return the keys of its events."""
        keys = keys_of(known)
        if keys:
            self.appends.put(self._next_number, known)
            self._next_number += len(keys)
            if self._checksums is not None:
                self._checksums.add(keys)
            elif self._next_number - self._loaded_to >= self._capacity // 4:
                self._compute_checksums()  # or a failover would compute those of all partitions
        return keys

    def expire(self) -> None:
        """Forget the appends that exceed the capacity."""
        lowest = self._next_number - self._capacity
        if lowest <= self.appends.lowest_rank:
            return
        self.appends.lowest_rank = lowest
        changed = self.appends.changed
        while self._oldest_changed < lowest:
            known = changed.pop(self._oldest_changed, None)
            if known is None:  # it is in a run
                self._oldest_changed = next(iter(changed), self._next_number)
            else:
                self._oldest_changed += len(known.ids) // EVENT_ID_BYTES

    # ---- snapshots

    @property
    def numbers(self) -> tuple[int, int]:
        """The lowest number that has not expired, and the first one that is not in a run."""
        return self.appends.lowest_rank, next(iter(self.appends.changed), self._next_number)

    def resume(self, numbers: Sequence[int]) -> None:
        """Continue behind the runs of a snapshot, which are open."""
        self.appends.lowest_rank = numbers[0]
        self._next_number = self._loaded_to = numbers[1]

    def load(self, known: AppendedEvents) -> None:
        """Remember an append of a snapshot."""
        if known.ids:
            self.appends.put(self._next_number, known)
            self._next_number += len(known.ids) // EVENT_ID_BYTES
            self._loaded_to = self._next_number

    def stored(self, at_once: int) -> Iterator[list[Any]]:
        """Yield the appends that runs have at the time of the call, the oldest first."""
        return map(_values, self.appends.stored_rows(at_once))


def _known(values: Any) -> AppendedEvents:
    return AppendedEvents(*values)


def _values(rows: list[tuple[bytes, Any]]) -> list[Any]:
    return [values for _, values in rows]


def keys_of(events: AppendedEvents) -> list[bytes]:
    """Return the key of each event: its id, and then the name of its stream."""
    name = events.stream.encode()
    ids = events.ids
    if len(ids) == EVENT_ID_BYTES:
        return [ids + name]
    return [ids[at : at + EVENT_ID_BYTES] + name for at in range(0, len(ids), EVENT_ID_BYTES)]
