"""Counts the finished members of chords, without polling and without a lock.

All that happens to a chord is a record, so every process that reads them comes to the same tally.

The rule it protects: one member starts the callback, the one whose record completes the tally. A
member that runs again is not counted again. If it is that one, it starts the callback unless this
is recorded as done, so no death of a worker leaves a chord hanging.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.integrations.celery.records import Place, Record, Records

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

SIZED: Final = "Sized"
GROWN: Final = "Grown"
RETURNED: Final = "Returned"
DONE: Final = "Done"
HEADER: Final = "Header"

TALLIES_MAX: Final = 100
"""A process remembers so many, and reads only their new records."""


class Member(NamedTuple):
    """index: its place in the header; None: it was added later."""

    id: str
    index: int | None  # type: ignore[assignment] # hides tuple.index


class Outcome(NamedTuple):
    """values: those of all members, in order. header: what `keep_header` has stored."""

    values: list[bytes]
    header: bytes | None


@dataclass(slots=True)
class Tally:
    """members: with the version of the record that has their value."""

    version: int = -1
    size: int | None = None
    added: int = 0
    members: dict[Member, int] = field(default_factory=dict)
    last: Member | None = None
    is_done: bool = False

    def apply(self, record: Record) -> None:
        if record.version <= self.version:  # another thread has read it, too
            return
        self.version, marks = record.version, record.marks
        if record.kind == SIZED:  # also when a frozen chord is sent again
            self.size, self.is_done = marks["size"], False
        elif record.kind == DONE:
            self.size, self.added, self.members, self.last, self.is_done = None, 0, {}, None, True
        elif record.kind == GROWN and not self.is_done:
            self.added += 1
        elif record.kind == RETURNED and not self.is_done and self.last is None:
            member = Member(marks["id"], marks["index"])
            self.members.setdefault(member, marks["value_at"])
            if self.size is not None and len(self.members) >= self.size + self.added:
                self.last = member

    def values(self) -> list[int]:
        order = sorted(self.members, key=lambda one: math.inf if one.index is None else one.index)
        return [self.members[member] for member in order]


class Chords:
    """Belongs to the engine's event loop. Values have a key of their own, which only the last
    member reads."""

    def __init__(self, engine: StreamingEngine, place: Place) -> None:
        self._records = Records(engine, place)
        self._topic = place.topic
        self._tallies: dict[str, Tally] = {}

    async def set_size(self, chord: str, size: int) -> None:
        await self._records.add(f"tally {chord}", SIZED, size=size)

    async def grow(self, chord: str) -> None:
        await self._records.add(f"tally {chord}", GROWN)

    async def keep_header(self, chord: str, header: bytes) -> None:
        await self._records.add(f"values {chord}", HEADER, header)

    async def finish(self, chord: str, timeout: float | None) -> None:
        self._tallies.pop(chord, None)
        await self._records.add(f"tally {chord}", DONE, timeout=timeout)

    async def count(
        self, chord: str, member: Member, value: bytes, timeout: float | None
    ) -> Outcome | None:
        """Return the outcome if the caller has to start the callback, and then to `finish`."""
        records, key = self._records, f"tally {chord}"
        version = await records.add(f"values {chord}", RETURNED, value, timeout)
        await records.add(key, RETURNED, b"", timeout, value_at=version, **member._asdict())
        tally = self._tally(chord)
        async for record in records.since(key, tally.version + 1, timeout):
            tally.apply(record)
        if tally.last != member:
            return None
        return await self._outcome(chord, tally.values(), timeout)

    def _tally(self, chord: str) -> Tally:
        tally = self._tallies[chord] = self._tallies.pop(chord, Tally())
        if len(self._tallies) > TALLIES_MAX:
            del self._tallies[next(iter(self._tallies))]
        return tally

    async def _outcome(self, chord: str, versions: list[int], timeout: float | None) -> Outcome:
        values, header = {}, None
        async for record in self._records.since(f"values {chord}", 0, timeout):
            values[record.version] = record.value
            header = record.value if record.kind == HEADER else header
        if not values.keys() >= set(versions):
            raise CorruptRecord(f"The retention of {self._topic} has removed values of {chord}.")
        return Outcome([values[version] for version in versions], header)
