"""Records by key, in an event store whose retention ends them.

A stream is indexed, so a key is found without a search. But nodes remember each stream for ever, so
keys share a fixed number of streams, by their checksum.
"""

from __future__ import annotations

import zlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.event.log import PARTITIONS
from aegis_cluster.event.model import Event
from aegis_cluster.event.store import EventStore
from aegis_cluster.integrations.celery.topics import provide_topic
from aegis_cluster.wire.descriptions import EVENT_STORE

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

STREAMS: Final = 65_536
FIRST_PAGE: Final = 8
PAGE: Final = 500


class Place(NamedTuple):
    """kept_s: for how long records are needed; 0: for ever."""

    topic: str
    kept_s: int


class Record(NamedTuple):
    """version: rises among the records of a key. marks: what its writer has noted."""

    key: str
    kind: str
    value: bytes
    marks: dict[str, Any]
    version: int
    time_s: float

    @classmethod
    def of(cls, event: Event) -> Record:
        marks, time_s = event.metadata, event.timestamp.timestamp() if event.timestamp else 0
        version = event.version or 0
        return cls(marks.get("key", ""), event.event_type, event.data, marks, version, time_s)


def stream_of(key: str) -> str:
    return f"{zlib.crc32(key.encode()) % STREAMS:04x}"


class Records:
    """The records of one topic, which is created at its first use."""

    def __init__(self, engine: StreamingEngine, place: Place) -> None:
        self._engine = engine
        self._kept_s = place.kept_s
        self._retention = f"{place.kept_s}s" if place.kept_s else "unlimited"
        self._store = EventStore(engine, place.topic)

    async def store(self, timeout: float | None = None) -> EventStore:
        await provide_topic(
            self._engine,
            self._store.topic,
            timeout,
            kind=EVENT_STORE,
            partitions=PARTITIONS,
            retention=self._retention,
        )
        return self._store

    async def add(
        self, key: str, kind: str, value: bytes = b"", timeout: float | None = None, **marks: Any
    ) -> int:
        """Return the version of the new record."""
        store = await self.store(timeout)
        kept_ms = self._engine.cluster.metadata.topic(store.topic).settings.retention_ms
        if kept_ms and not 0 < self._kept_s * 1000 <= kept_ms:  # the setting has been raised
            await self._engine.alter_topic(store.topic, retention=self._retention, timeout=timeout)
        event = Event(kind, value, marks | {"key": key})
        return (await store.append(stream_of(key), event, timeout=timeout)).version

    async def newest_first(self, key: str, timeout: float | None = None) -> AsyncIterator[Record]:
        store, start, limit = await self.store(timeout), None, FIRST_PAGE
        while start is None or start >= 0:
            events = await store.load(
                stream_of(key), from_version=start, backwards=True, limit=limit, timeout=timeout
            )
            for event in events:
                if event.metadata.get("key") == key:
                    yield Record.of(event)
            if len(events) < limit:
                return
            start, limit = (events[-1].version or 0) - 1, PAGE

    async def since(
        self, key: str, version: int, timeout: float | None = None
    ) -> AsyncIterator[Record]:
        store = await self.store(timeout)
        async for event in store.read(stream_of(key), from_version=version, timeout=timeout):
            if event.metadata.get("key") == key:
                yield Record.of(event)
