"""Encodes and finds the snapshots of aggregates, and the versions that a history lacks.

A snapshot is kept in the *settings stream* that accompanies each stream. Its fingerprint is a hash
of the code that made it. If it has personal data, it is encrypted with the key of its *subject*,
the person whom it is about.
"""

from __future__ import annotations

import logging
from base64 import b64decode, b64encode
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from aegis_cluster import versions
from aegis_cluster.client.user_functions import call_sync, discard_result, keep_result
from aegis_cluster.errors import Misuse, OffsetOutOfRange
from aegis_cluster.event.fingerprint import code_of
from aegis_cluster.event.model import Event, OwnedEvents
from aegis_cluster.event.state import feature_for, packed, unpacked
from aegis_cluster.wire.event_frames import DELETED, TOMBSTONE

if TYPE_CHECKING:
    from aegis_cluster.event.aggregate import AggregateRoot
    from aegis_cluster.event.fingerprint import SnapshotInputs

    A = TypeVar("A", bound=AggregateRoot)

SNAPSHOT_TYPE: Final = "Snapshot"
PACKED_SNAPSHOT_TYPE: Final = "PackedSnapshot"
"""A snapshot whose state cannot be stored as JSON. Release 0.1 ignores events of this type."""
# The event that changes a stream's settings, such as its deletion or retention.
DECISION_TYPE: Final = "Decided"
# The placeholder event of a partition in which an append only checks versions.
CONDITION_TYPE: Final = "Expected"

log = logging.getLogger("aegis_cluster.event.store")  # programs configure it by this name


class AggregateSnapshot(NamedTuple):
    """A stored state of an aggregate.

    is_current: whether the aggregate had the present attributes and upcasters when the snapshot was
        taken.
    """

    version: int
    state: Any
    is_current: bool


class AggregateHistory(NamedTuple):
    """The snapshot and the events from which an aggregate is computed.

    missing: the versions that both lack.
    """

    snapshot: AggregateSnapshot | None
    events: list[Event]
    missing: range


def empty_aggregate(kind: type[A]) -> A:
    try:
        return kind()
    except TypeError as error:
        raise Misuse(f"{kind.__name__}() has to make an empty aggregate: {error}.") from error


def aggregate_from(kind: type[A], history: AggregateHistory) -> A:
    """Compute an aggregate from its snapshot and the later events."""
    aggregate = empty_aggregate(kind)
    if history.snapshot is None:
        aggregate = kind.from_events(OwnedEvents(history.events))
    else:
        call_sync(discard_result, aggregate.restore, history.snapshot.state)
        aggregate.version = history.snapshot.version
        aggregate = aggregate.replay(OwnedEvents(history.events))
    if history.missing:
        aggregate.version = max(aggregate.version, history.missing[-1])
    return aggregate


def warn_of_missing_subject(
    aggregate: AggregateRoot, events: Iterable[Event], warned: set[type]
) -> None:
    """Warn once for each class whose snapshots would keep personal data unencrypted."""
    kind = type(aggregate)
    if aggregate.subject is None and kind not in warned and any(event.subject for event in events):
        warned.add(kind)
        log.warning(
            "%s has events with a subject, but no subject of its own. So its snapshots are not"
            " encrypted, and keep the data after its key is destroyed. Set `self.subject ="
            " event.subject` in `apply`.",
            kind.__name__,
        )


def snapshot_event(aggregate: AggregateRoot, inputs: SnapshotInputs) -> tuple[Event, bool]:
    """Return the event that stores an aggregate's state, and whether it needs the format feature
    `versions.STORED_TYPES`, which only newer releases can read."""
    kind = type(aggregate)
    data = {
        "kind": kind.__name__,
        "revision": kind.snapshot_revision,
        "version": aggregate.version,
        "code": code_of(kind),
        **inputs.fields(),
    }
    state = call_sync(keep_result, aggregate.snapshot)
    kept = packed(state, f"The state of {kind.__name__}")
    if isinstance(kept, str):
        event = Event(SNAPSHOT_TYPE, data | {"state": state}, subject=aggregate.subject)
    else:
        data["state"] = b64encode(kept).decode()
        event = Event(PACKED_SNAPSHOT_TYPE, data, subject=aggregate.subject)
    is_new = isinstance(kept, bytes) and feature_for(state) is versions.STORED_TYPES
    return event, is_new


async def newest_snapshot(
    decisions: AsyncIterable[Event],
    kind: type[AggregateRoot],
    least: int,
    is_current: Callable[[Any], Awaitable[bool]],
) -> AggregateSnapshot | None:
    """Return the newest current snapshot of at least the version `least`, or else the newest one.
    None if there is none, or if the stream was deleted after it.

    decisions: the settings and snapshots of a stream, newest first.
    is_current: gets the data of a snapshot's event.
    """
    newest: AggregateSnapshot | None = None
    async for event in decisions:
        data = event.data
        is_packed = event.event_type == PACKED_SNAPSHOT_TYPE
        if event.event_type == CONDITION_TYPE:
            continue
        if event.event_type != SNAPSHOT_TYPE and not is_packed:
            if data.get(DELETED) or data.get(TOMBSTONE):
                break
            continue
        if (data.get("kind"), data.get("revision")) != (
            kind.__name__,
            kind.snapshot_revision,
        ):
            continue
        if data["version"] < least:
            break
        state = unpacked(b64decode(data["state"])) if is_packed else data["state"]
        snapshot = AggregateSnapshot(data["version"], state, await is_current(data))
        if snapshot.is_current:
            return snapshot
        newest = newest or snapshot
    return newest


def missing_versions(events: Sequence[Event], first: int, last: int) -> range:
    """The versions from the first to the last one that these events lack."""
    if len(events) > last - first:
        return range(0)
    present = {event.version for event in events}
    while first in present:
        first += 1
    while last in present:
        last -= 1
    return range(first, last + 1)


def incomplete_history(kind: type[AggregateRoot], stream: str, missing: range) -> OffsetOutOfRange:
    return OffsetOutOfRange(
        f"{kind.__name__} cannot be loaded from {stream!r}: the versions {missing[0]} to"
        f" {missing[-1]} are hidden or removed, and no snapshot of revision"
        f" {kind.snapshot_revision} covers them. `store.configure({stream!r})` shows hidden events"
        " again while they are stored. To do without them, load it with allow_missing=True, and"
        " store the result with `store.snapshot`.",
        stream=stream,
        first=missing[0],
        last=missing[-1],
    )
