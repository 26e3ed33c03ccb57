"""Encrypts the snapshots that releases up to 0.7 have stored in the clear, although their events
have subjects.

A snapshot may be all that is left of hidden events, so it is stored again. The earlier settings
events of its stream are then hidden, and scavenging removes them.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.scan import scan
from aegis_cluster.errors import Misuse
from aegis_cluster.event.aggregate_history import (
    DECISION_TYPE,
    PACKED_SNAPSHOT_TYPE,
    SNAPSHOT_TYPE,
    SNAPSHOT_TYPES,
    is_deletion,
    snapshot_event,
)
from aegis_cluster.event.codec import subjects_in
from aegis_cluster.event.model import Event
from aegis_cluster.wire.event_frames import BEFORE, SETTINGS_PREFIX, TYPE_HEADER

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aegis_cluster.event.log import EventLog
    from aegis_cluster.event.subjects import SubjectKeys

_OPEN_TYPES: Final = (SNAPSHOT_TYPE, PACKED_SNAPSHOT_TYPE)


class PlainSnapshots:
    """append_note: appends an event, and perhaps marks, to the settings of a stream."""

    def __init__(self, store: EventLog, append_note: Callable[..., Awaitable[None]]) -> None:
        self._store = store
        self._append_note = append_note

    async def encrypt(self) -> int:
        """Return the number of streams that had such snapshots. It is safe to repeat. Raises
        `Misuse`, `SubjectKeyMissing`, and the errors of `EventStore.delete`."""
        store = self._store
        if (keys := store.subject_keys) is None:
            raise Misuse(
                f"The store of {store.topic} has no subject_keys to encrypt snapshots with."
            )
        count = 0
        for partition, at in (await store.engine.offsets(store.topic)).items():
            offsets = range(at.log_start, at.high_watermark)
            for stream, subjects in (
                await _streams_with_snapshots(store, partition, offsets)
            ).items():
                count += await self._encrypt(keys, stream, subjects)
        return count

    async def _encrypt(self, keys: SubjectKeys, stream: str, of_events: set[str]) -> bool:
        def subjects_of(snapshot: Event) -> set[str]:
            return {*snapshot.data.get("subjects", of_events), *filter(None, [snapshot.subject])}

        def is_exposed(event: Event) -> bool:
            """Whether the erasure of one of its subjects would leave its state."""
            is_open = event.event_type in _OPEN_TYPES and bool(event.data)
            return is_open and bool(subjects_of(event) - {event.subject})

        last_exposed = None
        newest: dict[object, Event] = {}
        is_deleted = False
        deadline = self._store.engine.deadline(None)
        async with aclosing(self._store._settings_events(stream, None, deadline)) as events:  # noqa: SLF001
            async for event in events:
                if last_exposed is None and is_exposed(event):
                    last_exposed = event.version
                is_deleted = is_deleted or is_deletion(event)
                if event.event_type in SNAPSHOT_TYPES and event.data and not is_deleted:
                    newest.setdefault((event.data["kind"], event.data["revision"]), event)
        if last_exposed is None:
            return False
        for old in (event for event in newest.values() if (event.version or 0) <= last_exposed):
            subjects = subjects_of(old)
            if all(map(keys.require, subjects)):  # no load uses one with an erased subject
                new = snapshot_event(old.event_type, old.data, subjects, keys)
                await self._append_note(stream, new)
        marks = {BEFORE: last_exposed + 1}
        await self._append_note(SETTINGS_PREFIX + stream, Event(DECISION_TYPE, marks), marks)
        return True


async def _streams_with_snapshots(
    store: EventLog, partition: int, offsets: range
) -> dict[str, set[str]]:
    """Return these streams, each with the subjects of the events before its last snapshot."""
    subjects = defaultdict[str, set[str]](set)
    streams = {}
    cluster = store.engine.cluster
    deadline = partial(store.engine.deadline, None)
    reading = scan(
        cluster, await store.info(), {partition: offsets}, deadline, Fetcher.next_batches
    )
    async with aclosing(reading) as chunks:
        async for chunk in chunks:
            for record in (record for batch in chunk.batches for record in batch.records()):
                name = (record.key or b"").decode()
                if found := subjects_in([(0, record)]):
                    subjects[name] |= found
                event_type = (dict(record.headers).get(TYPE_HEADER) or b"").decode()
                if event_type in _OPEN_TYPES and name.startswith(SETTINGS_PREFIX):
                    stream = name.removeprefix(SETTINGS_PREFIX)
                    streams[stream] = {*subjects[stream]}
    return streams
