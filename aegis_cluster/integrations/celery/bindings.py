"""Which queues get the messages of an exchange, and their `x-max-priority`. All processes share
this table, in one stream.

The stream is in an event store, with one event for each change. A mailbox is a temporary queue in
its consumer's memory; its own bindings are not stored here.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event.store import EventStore

STREAM: Final = "bindings"
MAILBOXES: Final = ""
"""Stands for a queue in the one binding which says that an exchange has had mailboxes."""


class Binding(NamedTuple):
    """Ties a queue to an exchange.

    kind: that of the exchange.
    key: a routing key, or for the kind `topic` a pattern.
    """

    exchange: str
    kind: str
    key: str
    queue: str

    def takes(self, exchange: str, key: str) -> bool:
        if exchange != self.exchange:
            return False
        if self.kind == "topic":
            return matches(self.key.split("."), key.split(".") if key else [])
        return self.kind == "fanout" or key == self.key


def matches(pattern: Sequence[str], words: Sequence[str]) -> bool:
    """As in AMQP, `*` stands for one word, and `#` for any number of them."""
    matched = {0}  # the numbers of words for which the pattern so far can stand
    if pattern != [""]:
        for part in pattern:
            if part == "#":
                matched = set(range(min(matched, default=len(words) + 1), len(words) + 1))
            else:
                matched = {n + 1 for n in matched if n < len(words) and part in ("*", words[n])}
    return len(words) in matched


class Bindings:
    """The table of bindings, as this process has read it."""

    def __init__(self, engine: StreamingEngine, topic: str) -> None:
        self._engine = engine
        self._topic = topic
        self._highest: dict[str, int] = {}
        self._known: dict[Binding, None] = {}
        self._next_version = 0
        self._read_at = -math.inf
        self._reading = asyncio.Lock()

    @cached_property
    def _store(self) -> EventStore:
        from aegis_cluster.event.store import EventStore

        return EventStore(self._engine, self._topic, partitions=1)

    async def all(self, *, age_s: float = 0, timeout: float | None = None) -> list[Binding]:
        """Return all bindings.

        age_s: how old the copy may be. Callers go on in the order in which they have come.
        """
        now = asyncio.get_running_loop().time
        asked_at = now()
        async with self._reading:
            if self._read_at <= asked_at - age_s:
                began = now()
                left = asked_at - began + (timeout or self._store.engine.request_timeout)
                await self._read_on(max(left, 0.001))
                self._read_at = began
            return list(self._known)

    async def _read_on(self, timeout: float) -> None:
        async for event in self._store.read(
            STREAM, from_version=self._next_version, timeout=timeout
        ):
            if event.event_type == "Bound":
                self._known[Binding(**event.data)] = None
            elif event.event_type == "Prioritized":
                self._highest[event.data["queue"]] = int(event.data["key"])
            else:
                self._known.pop(Binding(**event.data), None)
            self._next_version += 1

    async def add(self, binding: Binding) -> None:
        if binding not in await self.all():
            await self._write("Bound", [binding])

    async def remove(self, bindings: Iterable[Binding]) -> None:
        if bindings := list(bindings):
            await self._write("Unbound", bindings)

    def highest(self, queue: str) -> int:
        """Return a queue's `x-max-priority` as of the last `all`; 0 if it has none."""
        return self._highest.get(queue, 0)

    async def set_highest(self, queue: str, highest: int) -> None:
        await self.all()
        if self.highest(queue) != highest:
            await self._write("Prioritized", [Binding("", "priority", str(highest), queue)])

    async def _write(self, change: str, bindings: Sequence[Binding]) -> None:
        from aegis_cluster.event.model import Event

        await self._store.append(STREAM, [Event(change, binding._asdict()) for binding in bindings])
        self._read_at = -math.inf
