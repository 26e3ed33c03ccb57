"""Keeps the records of a join that wait for a row of its table, as a part of the task's state.

They are numbered in the order of their arrival, which is also that of their timeouts. Each has the
number of the one before it with the same key, so neither a row nor a timeout scans the store.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.stream.stores.state import NEVER, key_bytes, prefix_end, sortable_bytes
from aegis_cluster.wire.values import pack, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.stores.state import TaskState


PARKED_TAG: Final = b"W"


class WaitingRecord(NamedTuple):
    """A record with its event time, watermark (`mark`) and source offset (`origin`)."""

    key: Any
    value: Any
    time: int
    mark: int
    origin: int
    metadata: tuple[Any, ...]


class WaitingLookups:
    """The waiting records of one step.

    first_due, last_due: the log append times ("stamps") at which the first and last one time out.
    first_mark: the watermark of the first one. All three are `NEVER` while none waits.
    """

    def __init__(
        self, state: TaskState, node: int, name_of: Callable[[Any], bytes] = key_bytes
    ) -> None:
        self._state = state
        self._name_of = name_of
        self._records = state.prefix_of(node, b"w")
        self._newest = state.prefix_of(node, b"k")
        self._parked = state.prefix_of(node, PARKED_TAG)
        self._bounds = state.prefix_of(node, b"n")
        self._first, self._end, self.last_due = unpack(
            state.get(self._bounds) or pack([0, 0, NEVER])
        )
        self.first_due = NEVER
        self.first_mark = NEVER
        if self._first < self._end:
            self._find_first()

    def add(self, name: bytes, due: int, record: WaitingRecord) -> None:
        """Let a record with this encoded key wait. Raises `UnsupportedPayload`."""
        before = unpack(self._state.get(self._newest + name) or pack(-1))
        *fields, metadata = record
        self._state.put(
            self._key(self._end), self._state.pack_row([due, before, *fields, *metadata])
        )
        self._state.put(self._newest + name, pack(self._end))
        self._end += 1
        self.last_due = due
        self._save()

    def take_for(self, name: bytes) -> list[WaitingRecord]:
        """Remove and return the records with this encoded key, in their order."""
        if (newest := self._state.get(self._newest + name)) is None:
            return []
        self._state.delete(self._newest + name)
        records = []
        number = unpack(newest)
        while number >= self._first:
            number, record = self._remove(number)
            records.append(record)
        self._save()
        return records[::-1]

    def take_until(self, stamp: int) -> Iterator[WaitingRecord]:
        """Remove and yield the records that have timed out at this stamp."""
        while self._first < self._end and self.first_due <= stamp:
            _, record = self._remove(self._first)
            newest = self._newest + self._name_of(record.key)
            if self._state.get(newest) == pack(self._first):
                self._state.delete(newest)
            self._save()
            yield record

    def park(self) -> None:
        """Store the records by their keys, so that they can move to other tasks."""
        while self._first < self._end:
            due = self.first_due
            number = self._first
            *fields, metadata = record = next(self.take_until(due))
            name = self._parked + self._name_of(record.key) + sortable_bytes(number)
            self._state.put(name, self._state.pack_row([due, *fields, *metadata]))

    def unpark(self) -> None:
        """Let the parked records wait again, in the order of their timeouts."""
        rows = self._state.scan(self._parked, prefix_end(self._parked))
        parked = sorted(((unpack(data), name) for name, data in rows), key=lambda row: row[0][0])
        for (due, key, value, time, mark, origin, *metadata), name in parked:
            self._state.delete(name)
            record = WaitingRecord(key, value, time, mark, origin, tuple(metadata))
            self.add(self._name_of(key), due, record)

    def _key(self, number: int) -> bytes:
        return self._records + sortable_bytes(number)

    def _remove(self, number: int) -> tuple[int, WaitingRecord]:
        """Return a record, and the number of the one before it with its key."""
        data = self._state.get(self._key(number))
        assert data is not None
        self._state.delete(self._key(number))
        _, before, key, value, time, mark, origin, *metadata = unpack(data)
        return before, WaitingRecord(key, value, time, mark, origin, tuple(metadata))

    def _find_first(self) -> None:
        while self._first < self._end:
            if (data := self._state.get(self._key(self._first))) is not None:
                self.first_due, _, _, _, _, self.first_mark, *_ = unpack(data)
                return
            self._first += 1
        self.first_due = NEVER
        self.first_mark = NEVER
        self.last_due = NEVER

    def _save(self) -> None:
        self._find_first()
        self._state.put(self._bounds, pack([self._first, self._end, self.last_due]))
