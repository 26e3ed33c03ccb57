"""The snapshots of aggregates as events, and the history from which an aggregate is computed.

A snapshot is kept in the *settings stream* that accompanies each stream.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from aegis_cluster.basics.fingerprints.walker import VERSION
from aegis_cluster.client.user_functions import call_sync, discard_result, keep_result
from aegis_cluster.errors import Misuse, OffsetOutOfRange
from aegis_cluster.event.aggregate import note_subjects, subjects_of
from aegis_cluster.event.fingerprint import code_of
from aegis_cluster.event.model import Event, OwnedEvents
from aegis_cluster.event.state import packed, unpacked
from aegis_cluster.event.subjects import ERASED
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.event_frames import DELETED, TOMBSTONE

if TYPE_CHECKING:
    from aegis_cluster.event.aggregate import AggregateRoot
    from aegis_cluster.event.fingerprint import SnapshotInputs
    from aegis_cluster.event.subjects import SubjectKeys

    A = TypeVar("A", bound=AggregateRoot)

SNAPSHOT_TYPE: Final = "Snapshot"
PACKED_SNAPSHOT_TYPE: Final = "PackedSnapshot"
"""A snapshot whose state cannot be stored as JSON."""
SEALED_SNAPSHOT_TYPE: Final = "SealedSnapshot"
"""A snapshot whose state is encrypted with the keys of several subjects."""
SNAPSHOT_TYPES: Final = (SNAPSHOT_TYPE, PACKED_SNAPSHOT_TYPE, SEALED_SNAPSHOT_TYPE)
_MIXED: Final = f"{VERSION}mixed"
"""The fingerprint of a state that two versions of the code have computed, and that fits neither."""
DECISION_TYPE: Final = "Decided"
"""The event that changes a stream's settings, such as its deletion or retention."""
CONDITION_TYPE: Final = "Expected"
"""The placeholder event of a partition in which an append only checks versions."""


class AggregateSnapshot(NamedTuple):
    """A stored state of an aggregate.

    subjects: those whose data it may contain; None if its release has not recorded them.
    is_current: whether a load may use it although the events are still there.
    edit: names the edit of the aggregate or the upcasters since; empty if its state is right.
    """

    version: int
    state: Any
    subjects: frozenset[str] | None
    is_current: bool
    edit: str


class AggregateHistory(NamedTuple):
    """The snapshot and the events from which an aggregate is computed.

    missing: the versions that both lack.
    subjects: those whose data they contain.
    """

    snapshot: AggregateSnapshot | None
    events: list[Event]
    missing: range
    subjects: frozenset[str] = frozenset()


def empty_aggregate[A: AggregateRoot](kind: type[A]) -> A:
    try:
        return kind()
    except TypeError as error:
        raise Misuse(f"{kind.__name__}() has to make an empty aggregate: {error}.") from error


def aggregate_from[A: AggregateRoot](kind: type[A], history: AggregateHistory) -> A:
    """Compute an aggregate from its snapshot and the later events."""
    aggregate = empty_aggregate(kind)
    if history.snapshot is None:
        aggregate = kind.from_events(OwnedEvents(history.events))
        if not history.events:
            aggregate.version = -1  # whatever `__init__` has set
    else:
        call_sync(discard_result, aggregate.restore, history.snapshot.state)
        note_subjects(aggregate, history.snapshot.subjects or ())
        aggregate.version = history.snapshot.version
        aggregate = aggregate.replay(OwnedEvents(history.events))
    if history.missing:
        aggregate.version = max(aggregate.version, history.missing[-1])
    return aggregate


def definition_of(inputs: SnapshotInputs, base: AggregateSnapshot | None = None) -> dict[str, str]:
    """Return the fingerprints for a new snapshot.

    base: the earlier snapshot from which its state was computed.
    """
    if base and base.edit:
        return {"code": _MIXED, "made_from": _MIXED}
    return {"code": code_of(inputs.kind), **inputs.fields()}


class FrozenAggregate(NamedTuple):
    """The state of an aggregate at one moment, in the form in which a snapshot stores it."""

    kind: type[AggregateRoot]
    version: int
    subjects: frozenset[str]
    event_type: str
    state: Any

    @classmethod
    def of(cls, aggregate: AggregateRoot) -> FrozenAggregate:
        """Raise `Misuse` for unsaved events, and `UnsupportedPayload` for a state that would not
        be restored equal."""
        if aggregate.recorded or aggregate.version < 0:
            raise Misuse("The aggregate has events that are not stored; save it first.")
        kind = type(aggregate)
        state = call_sync(keep_result, aggregate.snapshot)
        kept = packed(state, f"The state of {kind.__name__}")
        frozen = partial(cls, kind, aggregate.version, subjects_of(aggregate))
        if isinstance(kept, str):
            return frozen(SNAPSHOT_TYPE, copy_value(state))
        return frozen(PACKED_SNAPSHOT_TYPE, b64encode(kept).decode())

    def event(self, definition: Mapping[str, str], keys: SubjectKeys | None) -> Event:
        """Return the snapshot."""
        data = {
            "kind": self.kind.__name__,
            "revision": self.kind.snapshot_revision,
            "version": self.version,
            **definition,
            "state": self.state,
        }
        return snapshot_event(self.event_type, data, self.subjects, keys)


def snapshot_event(
    event_type: str, data: Mapping[str, Any], subjects: Collection[str], keys: SubjectKeys | None
) -> Event:
    """Return a snapshot that the erasure of any of its subjects erases. Raises `SubjectErased`."""
    data = {**data} if keys is None else {**data, "subjects": sorted(subjects)}
    if event_type == SEALED_SNAPSHOT_TYPE:
        return Event(event_type, data)
    if keys is None or len(subjects) < 2:
        return Event(event_type, data, subject=min(subjects, default=None))
    plain = json.dumps([event_type, data["state"]]).encode()
    data["state"] = b64encode(keys._encrypt_jointly(subjects, plain)).decode()  # noqa: SLF001
    return Event(SEALED_SNAPSHOT_TYPE, data)


def is_deletion(event: Event) -> bool:
    """Whether an event of a settings stream has deleted its stream."""
    is_decision = event.event_type not in (*SNAPSHOT_TYPES, CONDITION_TYPE)
    return is_decision and bool(event.data.get(DELETED) or event.data.get(TOMBSTONE))


def state_in(snapshot: Event, keys: SubjectKeys | None) -> Any:
    """Return the state of a snapshot; `ERASED` if one of its subjects is."""
    event_type = snapshot.event_type
    state = snapshot.data["state"]
    if event_type == SEALED_SNAPSHOT_TYPE:
        assert keys is not None
        if (plain := keys._decrypt_jointly(snapshot.data["subjects"], b64decode(state))) is None:  # noqa: SLF001
            return ERASED
        event_type, state = json.loads(plain)
    return unpacked(b64decode(state)) if event_type == PACKED_SNAPSHOT_TYPE else state


def edit_refusal(kind: type[AggregateRoot], stream: str, edit: str) -> str:
    """Return why a snapshot from before an edit may not stand in for hidden events."""
    return (
        f"{kind.__name__} cannot be loaded from {stream!r}: its first events are hidden or removed,"
        " and their snapshot was taken with other attributes, methods or upcasters, or by 0.7"
        " under another Python. If its state is still right, give the class"
        f" keep_snapshots={[*kind.keep_snapshots, edit]}."
        f" `store.configure({stream!r})` shows hidden events again while they are stored."
    )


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
