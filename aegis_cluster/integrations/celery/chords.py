"""Counts the finished members of chords, without polling and without a lock.

A member takes a slot, stores its value there, and is then counted. Each step may be repeated.

The rule it protects: one member starts the callback, the one that is counted last. A member that
runs again keeps its number. If it is the last one, it starts the callback unless the chord is
finished, so no death of a worker leaves a chord hanging.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.integrations.celery.results import name_of
from aegis_cluster.limits import TASKS_AT_ONCE_MAX

if TYPE_CHECKING:
    from aegis_cluster.integrations.celery.large_values import LargeValues


class Outcome(NamedTuple):
    """The results of the members of a chord.

    values: by their slots; None for one that has expired.
    header: what `keep_header` has stored.
    """

    values: list[bytes | None]
    header: bytes | None


class Chord:
    """The stored state of one chord, until it is finished or `ttl_s` has passed."""

    def __init__(self, values: LargeValues, id: str, ttl_s: int | None) -> None:
        self._values = values
        self._id = id
        self._ttl_s = ttl_s

    def _name(self, part: object) -> str:
        return name_of(f"chord {self._id} {part}")

    async def set_size(self, size: int) -> None:
        """Celery does this before it sends the last member."""
        await self._values.store(self._name("size"), b"%d" % size, ttl=self._ttl_s)

    async def grow(self, member: str) -> None:
        await self._values.plain.count(self._name("added"), member, ttl=self._ttl_s)

    async def keep_header(self, header: bytes) -> None:
        await self._values.store(self._name("header"), header, ttl=self._ttl_s)

    async def count(self, member: str, value: bytes) -> Outcome | None:
        """Return the outcome if the caller has to start the callback, and then to `finish`."""
        values = self._values
        ttl = self._ttl_s
        slot = await values.plain.count(self._name("slots"), member, ttl=ttl)
        await values.store(self._name(slot), value, ttl=ttl, is_sealed=True)
        number = await values.plain.count(self._name("returned"), member, ttl=ttl)
        if number != await self._size():
            return None
        header, *returned = await map_concurrently(
            values.load, map(self._name, ["header", *range(1, number + 1)]), TASKS_AT_ONCE_MAX
        )
        if None in returned and await self._size() is None:  # its other run has finished the chord
            return None
        return Outcome(returned, header)

    async def _size(self) -> int | None:
        size, added = await asyncio.gather(
            self._values.load(self._name("size")), self._values.plain.counted(self._name("added"))
        )
        return None if size is None else int(size) + added

    async def finish(self, outcome: Outcome) -> None:
        await self._values.plain.delete(self._name("size"))  # first, since it ends the chord
        counts = dict.fromkeys(["added", "slots", "returned"], b"")
        parts = [*counts.items(), ("header", outcome.header), *enumerate(outcome.values, 1)]

        async def delete(part: tuple[object, bytes | None]) -> None:
            await self._values.delete(self._name(part[0]), part[1] or b"")

        await map_concurrently(delete, parts, TASKS_AT_ONCE_MAX)
