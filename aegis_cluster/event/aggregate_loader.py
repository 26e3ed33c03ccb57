"""Finds the snapshot and the events from which an aggregate is computed.

A snapshot never shows the data of a subject whose key was destroyed.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import SubjectKeyMissing
from aegis_cluster.event.aggregate import AggregateRoot
from aegis_cluster.event.aggregate_history import (
    SNAPSHOT_TYPES,
    AggregateHistory,
    AggregateSnapshot,
    empty_aggregate,
    is_deletion,
    missing_versions,
    state_in,
)
from aegis_cluster.event.fingerprint import (
    ADOPTIONS_STREAM,
    SnapshotInputs,
    SnapshotValidator,
    has_other_methods,
)
from aegis_cluster.event.subjects import ERASED, cached

if TYPE_CHECKING:
    from aegis_cluster.event.log import EventLog
    from aegis_cluster.event.model import Event
    from aegis_cluster.event.pages import StreamPage

SETTINGS_SEARCHED: Final = 10
"""The number of settings events to search for a snapshot, newest first. If none of them is one,
loading all events is not slower."""


class AggregateLoader:
    """Reads the histories of one store's aggregates.

    adopt: stores an event of `ADOPTIONS_STREAM`; None if nothing may be written.
    """

    def __init__(self, store: EventLog, adopt: Callable[[Event], Awaitable[None]] | None) -> None:
        self._store = store
        self._validator = SnapshotValidator(
            partial(store._settings_events, ADOPTIONS_STREAM, None),  # noqa: SLF001
            adopt,
        )

    def inputs_of(self, kind: type[AggregateRoot]) -> SnapshotInputs:
        """Return the inputs of an aggregate's snapshots. Raises `Misuse` if no empty aggregate can
        be made."""
        attributes = sorted(AggregateRoot.snapshot(empty_aggregate(kind)))
        return SnapshotInputs(attributes, self._store.upcasters, kind)

    async def history(
        self, kind: type[AggregateRoot], stream: str, deadline: float, *, expects_snapshot: bool
    ) -> AggregateHistory:
        """Return the history for a load. It has a snapshot that is not current only if events are
        hidden."""
        if not expects_snapshot:  # then one request is enough for most streams
            page = await self._page(stream, 0, deadline, unless_settings=True)
            if not page.head.has_settings:
                return await self._after(None, stream, deadline, page)
        snapshot = await self._newest_snapshot(kind, stream, deadline, SETTINGS_SEARCHED)
        current = snapshot if snapshot and snapshot.is_current else None
        history = await self._after(current, stream, deadline)
        if not history.missing:
            return history
        snapshot = await self._newest_snapshot(kind, stream, deadline, None, history.missing[-1])
        return history if snapshot is None else await self._after(snapshot, stream, deadline)

    async def history_for_snapshot(
        self, kind: type[AggregateRoot], stream: str, deadline: float
    ) -> AggregateHistory:
        """Return the history for a new snapshot, which should not inherit from a doubtful one."""
        history = await self.history(kind, stream, deadline, expects_snapshot=True)
        if history.missing:  # the state comes from an object, which may have begun at any snapshot
            base = await self._newest_snapshot(kind, stream, deadline, SETTINGS_SEARCHED)
            subjects = history.subjects.union((base and base.subjects) or ())
            return history._replace(snapshot=base, subjects=subjects)
        base = history.snapshot
        if base is None or not base.is_current:
            return history
        if base.subjects is None and self._store.subject_keys is not None:
            whole = await self._after(None, stream, deadline)
            if not whole.missing:
                return whole
        return history

    async def _page(
        self, stream: str, start: int, deadline: float, *, unless_settings: bool = False
    ) -> StreamPage:
        partition = await self._store._partition_by(stream, deadline)  # noqa: SLF001
        return await self._store.link.read(
            partition, stream, start, None, deadline, unless_settings=unless_settings
        )

    async def _after(
        self,
        snapshot: AggregateSnapshot | None,
        stream: str,
        deadline: float,
        page: StreamPage | None = None,
    ) -> AggregateHistory:
        """Read the events after a snapshot, or those since the stream was last deleted.

        page: the first of them, if they were read.
        """
        store = self._store
        partition = await store._partition_by(stream, deadline)  # noqa: SLF001
        first = snapshot.version + 1 if snapshot else 0
        page = page or await self._page(stream, first, deadline)
        records = page.records
        while page.following is not None and page.following >= 0:
            page = await self._page(stream, page.following, deadline)
            records += page.records
        head = page.head
        if head.deleted:
            return AggregateHistory(None, [], range(0))
        if snapshot and not head.origin <= snapshot.version <= head.last:
            return await self._after(None, stream, deadline)
        first = max(first, head.origin)
        with cached(store.subject_keys):
            events = [store.decode(stream, v, partition, row) for v, row in records if v >= first]
            named = {event.subject for event in events if event.subject is not None}
            subjects = {subject for subject in named if self._has_key(subject, stream)}
        if snapshot is not None:
            subjects.update(snapshot.subjects or ())
        missing = missing_versions(events, first, head.last)
        return AggregateHistory(snapshot, events, missing, frozenset(subjects))

    def _has_key(self, subject: str, stream: str) -> bool:
        if self._store.subject_keys is None:
            raise SubjectKeyMissing(
                f"An aggregate cannot be loaded from {stream!r}, because events of the subject"
                f" {subject!r} are encrypted. Give the EventStore its subject_keys.",
                subject=subject,
            )
        return self._store.subject_keys.require(subject)

    async def _newest_snapshot(
        self,
        kind: type[AggregateRoot],
        stream: str,
        deadline: float,
        limit: int | None,
        least: int = 0,
    ) -> AggregateSnapshot | None:
        """Return the newest current snapshot of at least the version `least`, or else the newest.
        None if there is none since the stream was deleted.

        limit: the number of settings events to search.
        """
        newest: AggregateSnapshot | None = None
        inputs = self.inputs_of(kind)
        async with aclosing(self._snapshot_events(kind, stream, limit, deadline)) as events:
            async for event in events:
                if event.data["version"] < least:
                    break
                snapshot = await self._snapshot_in(event, inputs, deadline)
                if snapshot.state is ERASED:  # in the meantime
                    continue
                if snapshot.is_current:
                    return snapshot
                newest = newest or snapshot
        return newest

    async def _snapshot_events(
        self, kind: type[AggregateRoot], stream: str, limit: int | None, deadline: float
    ) -> AsyncGenerator[Event]:
        """Yield the snapshots of this class and revision that no erasure has voided."""
        identity = kind.__name__, kind.snapshot_revision
        async with aclosing(self._store._settings_events(stream, limit, deadline)) as events:  # noqa: SLF001
            async for event in events:
                data = event.data
                if event.event_type in SNAPSHOT_TYPES:
                    is_own = (data.get("kind"), data.get("revision")) == identity
                    if is_own and all(self._has_key(s, stream) for s in data.get("subjects", ())):
                        yield event
                elif is_deletion(event):
                    return

    async def _snapshot_in(
        self, event: Event, inputs: SnapshotInputs, deadline: float
    ) -> AggregateSnapshot:
        data = event.data
        is_edited = has_other_methods(data, inputs.kind)
        # Up to release 0.6, an upcaster could drop an event's subject, and so the encryption.
        may_defeat_erasure = (
            "subjects" not in data
            and event.subject is None
            and inputs.has_upcasters
            and self._store.subject_keys is not None
        )
        is_same = not is_edited and await self._validator.has_same_inputs(data, inputs, deadline)
        edit = "" if is_same else inputs.edit_since(data)
        if edit in inputs.kind.keep_snapshots:
            edit = ""
        return AggregateSnapshot(
            data["version"],
            state_in(event, self._store.subject_keys),
            frozenset(data["subjects"]) if "subjects" in data else None,
            not (may_defeat_erasure or edit),
            edit,
        )
