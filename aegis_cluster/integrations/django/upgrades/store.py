"""Results in an event store whose retention ends them.

A stream is indexed, so a result is found without a search. But nodes remember each stream for
ever, so results share a fixed number of streams, by the last digits of their ids.

A task that is deferred for long would outlive its first record. That record goes to a store with a
longer retention, which the first digit of the id names.
"""

from __future__ import annotations

import re
import uuid
from datetime import timedelta
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.event.model import Event
from aegis_cluster.event.store import EventStore
from aegis_cluster.integrations.django.record import TaskRecord
from aegis_cluster.integrations.topics import ensure_topic, topic_exists
from aegis_cluster.wire.descriptions import EVENT_STORE

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

DEFERRED_DAYS: Final = (1, 32, 400, 3_700)
"""The longest delay of a task, for each store."""
BACKLOG: Final = timedelta(days=7)
"""For how long a task that is due and has not finished is known at least."""
NEWEST: Final = 8
_ID: Final = re.compile(r"[0-3][0-9a-f]{31}")


def is_legacy(id: str) -> bool:
    return _ID.fullmatch(id) is not None


def id_for(origin: str) -> str:
    """Return the id of a task that was published without one, as by a schedule."""
    return f"0{uuid.uuid5(uuid.NAMESPACE_URL, origin).hex[1:]}"


class TaskStore:
    """The topics of one backend, which are created at their first use.

    ttl: None: no results.
    """

    def __init__(self, engine: StreamingEngine, prefix: str, ttl: timedelta | None) -> None:
        self._engine = engine
        self._prefix = prefix
        self._ttl = ttl
        self._kept = max(ttl or BACKLOG, BACKLOG)
        names = ["_results", *(f"_deferred-{days}d" for days in DEFERRED_DAYS[1:])]
        self._stores = [EventStore(engine, f"{prefix}.{name}") for name in names]

    async def save(self, record: TaskRecord, number: int = 0) -> None:
        if self._ttl:
            store = await self._store(number)
            await store.append(record.id[-4:], Event(record.status, msgspec.to_builtins(record)))

    async def load(self, id: str) -> TaskRecord | None:
        """Return the newest record of a task; None if there is none, or it has expired."""
        if not (self._ttl and is_legacy(id)):
            return None
        now = from_ms(now_ms())
        if record := await self._find(id, 0):
            return None if now - (record.finished_at or now) > self._ttl else record
        if id[0] != "0" and (record := await self._find(id, int(id[0]))):
            # Later, the records that follow this one may have expired.
            return None if now - (record.run_after or now) > self._kept else record
        return None

    async def _find(self, id: str, number: int) -> TaskRecord | None:
        if not await topic_exists(self._engine, (store := self._stores[number]).topic):
            return None
        for limit in (NEWEST, None):
            for event in await store.load(id[-4:], backwards=True, limit=limit):
                if event.data["id"] == id:
                    return msgspec.convert(event.data, TaskRecord)
        return None

    async def _store(self, number: int) -> EventStore:
        store = self._stores[number]
        engine = self._engine
        kept = self._kept + timedelta(days=DEFERRED_DAYS[number])
        await ensure_topic(
            engine, store.topic, kind=EVENT_STORE, retention=kept, max_message_size="4MB"
        )
        retention_ms = (await store.info()).settings.retention_ms
        if retention_ms and self._ttl and timedelta(milliseconds=retention_ms) < self._ttl:
            await engine.alter_topic(store.topic, retention=kept)
        return store
