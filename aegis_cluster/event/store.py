"""The event store as a program uses it: appends, subscriptions and aggregates.

The leader of a stream's partition assigns the versions. So all appends to a stream have one order,
and streams do not wait for each other.
"""

from __future__ import annotations

import logging
import operator
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypeVar, cast

from aegis_cluster import versions
from aegis_cluster.basics import arguments
from aegis_cluster.basics.quantities import duration_ms
from aegis_cluster.client.fixed_arguments import fixes
from aegis_cluster.client.outputs import note_output
from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.client.user_functions import as_is, as_nothing, call_plain
from aegis_cluster.errors import (
    AegisError,
    MessageTooLarge,
    Misuse,
    OffsetOutOfRange,
    WrongExpectedVersion,
)
from aegis_cluster.event.aggregate import AggregateRoot
from aegis_cluster.event.append_group import Write
from aegis_cluster.event.codec import checked_size, from_record, ids_of, to_rows
from aegis_cluster.event.consumer import EventConsumer
from aegis_cluster.event.fingerprint import (
    ADOPTIONS_STREAM,
    SnapshotInputs,
    SnapshotValidator,
    code_of,
)
from aegis_cluster.event.fixed_events import fixed_events, fixed_events_by_stream, fixed_outgoing
from aegis_cluster.event.log import PARTITIONS, TOPIC, EventLog, whole
from aegis_cluster.event.model import Appended, Event, ExpectedVersion, OwnedEvents
from aegis_cluster.event.names import Filter, check_stream
from aegis_cluster.event.outgoing import Outgoing, encoded
from aegis_cluster.event.state import addition_for, packed, unpacked
from aegis_cluster.event.subscription import EventSubscription, Position
from aegis_cluster.limits import EVENTS_PER_APPEND_MAX, STREAMS_PER_APPEND_MAX
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.event_frames import (
    ANY,
    DELETED,
    MAX_AGE_MS,
    MAX_COUNT,
    SETTINGS_PREFIX,
    TOMBSTONE,
)
from aegis_cluster.wire.messages.events import StreamAppend
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.subscriptions.persistent import PersistentConfig
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event.log import Upcaster
    from aegis_cluster.event.pages import StreamPage
    from aegis_cluster.event.subjects import SubjectKeys
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo

    A = TypeVar("A", bound=AggregateRoot)

VERSION_MAX: Final = 2**63 - 1
EXPECTED_WORDS: Final = frozenset(map(int, ExpectedVersion))
SNAPSHOT_TYPE: Final = "Snapshot"
PACKED_SNAPSHOT_TYPE: Final = "PackedSnapshot"
"""A snapshot whose state cannot be stored as JSON. Release 0.1 ignores events of this type."""
DECISION_TYPE: Final = "Decided"
CONDITION_TYPE: Final = "Expected"
DECISIONS_LOOKED_AT: Final = 10
"""The number of settings events to search for a snapshot, newest first. If none of them is one,
loading all events is not slower."""
ADOPTION_TIMEOUT_S: Final = 2.0
"""How long a load may wait for a write that it does not need."""


log = logging.getLogger(__name__)


class _Snapshot(NamedTuple):
    """A stored state of an aggregate.

    is_current: whether the aggregate had the present attributes and upcasters when the snapshot was
        taken.
    """

    version: int
    state: Any
    is_current: bool


class _History(NamedTuple):
    """The snapshot and the events from which an aggregate is computed.

    missing: the versions that both lack.
    """

    snapshot: _Snapshot | None
    events: list[Event]
    missing: range


class EventStore(EventLog):
    """Appends, reads and subscribes to streams of events, which are stored in one topic of an
    engine. Belongs to the engine's event loop.

    topic: created on first use, with `partitions` partitions. An existing topic keeps its number of
        partitions.
    upcasters: by event type, a function that turns a stored event into its current form. If it
        changes the type, the upcaster of the new type runs next.
    snapshot_every: `save` stores a snapshot of an aggregate each time its stream has grown by this
        many events.
    subject_keys: the encryption keys of the persons that events are about.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        topic: str = TOPIC,
        *,
        partitions: int = PARTITIONS,
        upcasters: Mapping[str, Upcaster] | None = None,
        snapshot_every: int | None = None,
        subject_keys: SubjectKeys | None = None,
    ) -> None:
        if snapshot_every is not None:
            arguments.whole(snapshot_every, "snapshot_every", least=1)
        super().__init__(
            engine, topic, partitions=partitions, upcasters=upcasters, subject_keys=subject_keys
        )
        self._snapshot_every = snapshot_every
        self._unencrypted: set[type] = set()
        """The aggregates of whose snapshots it has warned."""
        self._validator = SnapshotValidator(
            partial(self._decisions, ADOPTIONS_STREAM, None), self._append_adoption
        )

    def __repr__(self) -> str:
        return f"<EventStore in the topic {self._topic}>"

    # ---- appending

    @fixes(events=fixed_events, publish=fixed_outgoing)
    async def append(
        self,
        stream: str,
        events: Event | Iterable[Event],
        *,
        expected_version: int | Appended = ExpectedVersion.ANY,
        publish: Outgoing | Iterable[Outgoing] = (),
        timeout: Timeout = None,
    ) -> Appended:
        """Append events to a stream, all of them or none. They get the next versions of the stream.

        expected_version: the version of the stream's last event, or an `ExpectedVersion`. An append
            of events with the same ids stores nothing and returns the first result, as long as the
            events are among the newest 65,536 of the partition.
        publish: messages, also for later, that commit together with the events; a repeated append
            does not publish them again.

        Raises `WrongExpectedVersion` (`.expected`, `.actual`), `StreamDeleted`, `MessageTooLarge`,
        `UnsupportedPayload`, `Misuse`, `RequestTimeout`, `OutcomeUnknown`.
        """
        check_stream(stream)  # before it is used as a key
        if getattr(self.append_many, "__func__", None) is not _APPEND_MANY:
            # An override of `append_many` sees every append. Without one, the mappings are saved.
            by_stream, versions = {stream: events}, {stream: expected_version}
            done = await self.append_many(by_stream, versions, publish=publish, timeout=timeout)
            return done[stream]
        note_output(self.topic)
        deadline = self._engine.deadline(timeout)
        queue = self._queue
        info = await queue.enter(partial(self._info, writes=True), deadline)
        write = self._write(stream, _events(stream, events), expected_version, info)
        messages = () if publish == () else encoded(publish)
        return (await queue.append([write], messages, len(info.partitions), deadline))[0]

    @fixes(events=fixed_events_by_stream, expected_versions=copy_value, publish=fixed_outgoing)
    async def append_many(
        self,
        events: Mapping[str, Event | Iterable[Event]],
        expected_versions: Mapping[str, int | Appended] | None = None,
        *,
        publish: Outgoing | Iterable[Outgoing] = (),
        timeout: Timeout = None,
    ) -> dict[str, Appended]:
        """Append events to several streams, all of them or none.

        expected_versions: by stream. A stream that is not in it may have any version. A stream that
            is in it and not in `events` is only a condition.

        Streams of one partition (`partition_of`) need one commit. Streams of several partitions,
        and `publish`, need a transaction: reads of these streams and appends to them wait until it
        ends, which takes milliseconds.

        Raises the errors of `append`.
        """
        note_output(self.topic)
        deadline = self._engine.deadline(timeout)
        queue = self._queue
        info = await queue.enter(partial(self._info, writes=True), deadline)
        _check_mapping("events", events)
        _check_mapping("expected_versions", expected_versions or {})
        expected = dict(expected_versions or {})
        writes = [
            self._write(name, _events(name, given), expected.pop(name, ANY), info)
            for name, given in events.items()
        ]
        if not writes:
            raise Misuse("An append needs at least one event.")
        if expected or len(writes) > 1:
            writes += [self._write(name, [], version, info) for name, version in expected.items()]
            writes += self._holding_conditions(writes, info)
        messages = () if publish == () else encoded(publish)
        done = await queue.append(writes, messages, len(info.partitions), deadline)
        return {appended.stream: appended for appended in done}

    def _write(
        self, stream: str, events: Sequence[Event], expected: object, info: TopicInfo
    ) -> Write:
        check_stream(stream)
        partition = partition_for(stream.encode(), len(info.partitions))
        append = StreamAppend(stream, _version(expected), ids_of(stream, events))
        records = to_rows(stream, events, self.subject_keys)
        return Write(partition, append, records, checked_size(records, info))

    def _holding_conditions(self, writes: Sequence[Write], info: TopicInfo) -> list[Write]:
        """An event for each partition that has only conditions, because a leader holds streams only
        for a batch with a record. Raises `MessageTooLarge`."""
        by_partition: defaultdict[int, list[Write]] = defaultdict(list)
        for write in writes:
            by_partition[write.partition].append(write)
        holding = []
        for some in by_partition.values():
            if len(some) > STREAMS_PER_APPEND_MAX:
                raise MessageTooLarge(
                    f"An append to {len(some)} streams of one partition is over the limit of"
                    f" {STREAMS_PER_APPEND_MAX}. Append to fewer at a time.",
                    have=len(some),
                    at_most=STREAMS_PER_APPEND_MAX,
                )
            if not checked_size([record for write in some for record in write.records], info):
                event = Event(CONDITION_TYPE)
                records = to_rows(
                    SETTINGS_PREFIX + some[0].append.stream, [event], self.subject_keys
                )
                holding.append(_of_settings(some[0], event, {}, records, info))
        return holding

    async def barrier(self, *, timeout: Timeout = None) -> None:
        """Order this engine's next appends after all events that were acknowledged to anybody
        before this call, whatever the clocks say. Raises `RequestTimeout`."""
        deadline = self._engine.deadline(timeout)
        await self.link.stamps(len((await self._info(deadline)).partitions), deadline)

    # ---- visible events of a stream

    async def delete(
        self,
        stream: str,
        *,
        for_ever: bool = False,
        expected_version: int | Appended = ExpectedVersion.ANY,
        timeout: Timeout = None,
    ) -> None:
        """Hide the events of a stream. The next append starts the stream again, and continues its
        versions.

        for_ever: delete the stream permanently, so that it accepts no more events.

        Positions and other streams do not change; subscriptions that read the log still get the
        events.

        Raises `WrongExpectedVersion`, `RequestTimeout`, `OutcomeUnknown`.
        """
        marks = {TOMBSTONE: True} if for_ever else {DELETED: True}
        await self._decide(stream, marks, _version(expected_version), timeout)

    async def configure(
        self,
        stream: str,
        *,
        max_count: int | None = None,
        max_age: Seconds | None = None,
        timeout: Timeout = None,
    ) -> None:
        """Limit the events that `load` and `read` return: only the newest `max_count` events of the
        stream, and none that is older than `max_age` (`"30d"`). None: no limit. The versions of
        events do not change. Raises `Misuse`, `RequestTimeout`, `OutcomeUnknown`."""
        count = whole("max_count", max_count)
        marks = {MAX_COUNT: count, MAX_AGE_MS: _age_ms(max_age)}
        await self._decide(stream, marks, ExpectedVersion.ANY, timeout)

    async def _decide(
        self, stream: str, marks: dict[str, Any], expected: int, timeout: Timeout
    ) -> None:
        """Change the settings of a stream."""
        check_stream(stream)
        event = Event(DECISION_TYPE, marks)
        records = to_rows(SETTINGS_PREFIX + stream, [event], self.subject_keys)
        deadline = self._engine.deadline(timeout)
        await self._append_own(stream, expected, event, marks, records, deadline)

    async def _append_own(
        self,
        stream: str,
        expected: int,
        event: Event,
        marks: dict[str, Any],
        records: Sequence[Row],
        deadline: float,
    ) -> None:
        """Append an event to the stream that holds settings and snapshots of `stream`, if `stream`
        has the expected version."""
        info = await self._queue.enter(partial(self._info, writes=True), deadline)
        condition = self._write(stream, [], expected, info)
        writes = [condition, _of_settings(condition, event, marks, records, info)]
        await self._queue.append(writes, (), len(info.partitions), deadline)

    # ---- subscriptions

    def subscribe(
        self,
        streams: str = "*",
        *,
        event_types: Collection[str] | None = None,
        position: Checkpoint | Position | str | None = None,
        from_now: bool = False,
        live: bool = True,
        order: Literal["partition", "global"] = "partition",
    ) -> EventSubscription:
        """Subscribe to one stream by its name, to several by a prefix (`"account-*"`), or to all
        (`"*"`): first the stored events, then new ones, without a gap or a duplicate.

        Events of one stream come in the order of their versions, and events of one partition in the
        order of its log.

        order="global": all events come in one order, which is the same for every reader and has
            causes before their effects.
        event_types: only events of these types.
        position: continue from the `checkpoint` or `position` of an earlier subscription, which may
            have had other streams.
        from_now: skip stored events.
        live=False: end at the present end of the log.

        Raises `Misuse`.
        """
        if isinstance(position, str):
            position = Checkpoint.of(position)
        if not isinstance(position, Checkpoint | Position | None):
            raise Misuse(f"position = {position!r}: give `subscription.position`, or its text.")
        if position is not None and from_now:
            raise Misuse("Follow from a position or from now on, not both.")
        if order not in ("partition", "global"):
            raise Misuse(f"order = {order!r}: use 'partition' or 'global'.")
        chosen = Filter.of(streams, event_types)
        return EventSubscription(
            self, chosen, start=position, from_now=from_now, live=live, is_global=order == "global"
        )

    def persistent_subscription(
        self,
        name: str,
        streams: str = "*",
        *,
        event_types: Collection[str] | None = None,
        config: PersistentConfig | None = None,
    ) -> EventConsumer:
        """Subscribe to streams, as in `subscribe`, with any number of consumers that share the
        events. The server stores the progress of the subscription `name`. Each event is
        acknowledged separately.

        All consumers of a subscription have to use the same streams and types, because a consumer
        acknowledges the events that its filter excludes.

        config: the options of the subscription; by default the events of one stream are delivered
            one after the other.

        Raises `Misuse` and `ConfigError`; entering it raises the errors of
        `engine.persistent_subscription`.
        """
        return EventConsumer(self, name, Filter.of(streams, event_types), config)

    # ---- aggregates

    async def load_aggregate(
        self,
        kind: type[A] | str,
        stream: str | type[A],
        *,
        allow_missing: bool = False,
        timeout: Timeout = None,
    ) -> A:
        """Load an aggregate by applying the events of a stream, starting from a snapshot if there
        is one. Returns an empty aggregate if there are no events. The stream may also come first,
        as in `save`.

        Raises `OffsetOutOfRange` if `max_count`, `max_age` or retention hides events that no
        snapshot covers; with allow_missing, it applies the others. Also raises `Misuse`,
        `RequestTimeout`.
        """
        if isinstance(kind, str) and isinstance(stream, type):
            kind, stream = stream, kind
        kind = cast("type[A]", kind)
        stream = cast("str", stream)
        arguments.subclass(kind, AggregateRoot, "kind")
        check_stream(stream)
        history = await self._best_history(kind, stream, self._engine.deadline(timeout))
        if history.missing and not allow_missing:
            raise _incomplete(kind, stream, history.missing)
        if history.snapshot is None:
            _empty(kind)
            aggregate = kind.from_events(OwnedEvents(history.events))
        else:
            aggregate = kind()
            call_plain(as_nothing, aggregate.restore, history.snapshot.state)
            aggregate.version = history.snapshot.version
            aggregate = aggregate.replay(OwnedEvents(history.events))
        if history.missing:
            aggregate.version = max(aggregate.version, history.missing[-1])
        return aggregate

    async def _best_history(
        self, kind: type[AggregateRoot], stream: str, deadline: float
    ) -> _History:
        if self._snapshot_every is None:  # then most streams have none, and one request is enough
            partition = await self._partition(stream, deadline)
            page = await self.link.read(partition, stream, 0, None, deadline, unless_settings=True)
            if not page.head.has_settings:
                return await self._history(stream, None, deadline, page)
        snapshot = await self._snapshot_of(kind, stream, deadline, DECISIONS_LOOKED_AT)
        current = snapshot if snapshot and snapshot.is_current else None
        history = await self._history(stream, current, deadline)
        if not history.missing:
            return history
        snapshot = await self._snapshot_of(kind, stream, deadline, None, history.missing[-1])
        if snapshot is None:
            return history
        if not snapshot.is_current:
            log.warning(
                "A snapshot of %r was taken with other attributes or upcasters. It is used all the"
                " same because the first events of the stream are hidden.", stream,
            )  # fmt: skip
        return await self._history(stream, snapshot, deadline)

    async def _history(
        self,
        stream: str,
        snapshot: _Snapshot | None,
        deadline: float,
        page: StreamPage | None = None,
    ) -> _History:
        """The events after a snapshot, or those since the stream was last deleted.

        page: the first of them, if they were read.
        """
        partition = await self._partition(stream, deadline)
        first = snapshot.version + 1 if snapshot else 0
        page = page or await self._page(stream, first, deadline)
        records = page.records
        while page.following is not None and page.following >= 0:
            page = await self._page(stream, page.following, deadline)
            records += page.records
        head = page.head
        if head.deleted:
            return _History(None, [], range(0))
        if snapshot and not head.origin <= snapshot.version <= head.last:
            return await self._history(stream, None, deadline)
        first = max(first, head.origin)
        events = [self.decode(stream, v, partition, record) for v, record in records if v >= first]
        return _History(snapshot, events, _missing(events, first, head.last))

    @fixes(publish=fixed_outgoing)
    async def save(
        self,
        stream: str,
        aggregate: AggregateRoot,
        *,
        publish: Outgoing | Iterable[Outgoing] = (),
        timeout: Timeout = None,
    ) -> None:
        """Append the events that an aggregate has recorded, unless the stream has got other events
        since the aggregate was loaded. Raises the errors of `append`. After `WrongExpectedVersion`,
        load the aggregate and decide again.

        publish: as in `append`; if the aggregate has recorded nothing, nothing is published.
        """
        arguments.instance(aggregate, AggregateRoot, "aggregate", "give what `load_aggregate` gave")
        stored = list(aggregate.recorded)
        if not stored:
            return
        before = aggregate.version
        done = await self.append(
            stream, stored, expected_version=before, publish=publish, timeout=timeout
        )
        known = set(map(id, stored))
        later = [event for event in aggregate.recorded if id(event) not in known]
        aggregate.saved(done.version)
        aggregate.recorded.extend(later)  # recorded meanwhile, for the next save
        every = self._snapshot_every
        if every is not None and self.subject_keys is not None and aggregate.subject is None:
            self._warn_of_subjects(type(aggregate), stored)
        if every is not None and (done.version + 1) // every > (before + 1) // every:
            try:
                await self.snapshot(stream, aggregate, timeout=timeout)
            except AegisError as error:  # without a snapshot, only loading takes longer
                log.warning("There is no new snapshot of %r: %s", stream, error)

    def _warn_of_subjects(self, kind: type, events: Iterable[Event]) -> None:
        if kind not in self._unencrypted and any(event.subject for event in events):
            self._unencrypted.add(kind)
            log.warning(
                "%s has events with a subject, but no subject of its own. So its snapshots are not"
                " encrypted, and keep the data after its key is destroyed. Set `self.subject ="
                " event.subject` in `apply`.",
                kind.__name__,
            )

    async def snapshot(
        self, stream: str, aggregate: AggregateRoot, *, timeout: Timeout = None
    ) -> None:
        """Store the state of an aggregate at its version, so that `load_aggregate` can start there.
        Raises `UnsupportedPayload` for a state that would not be restored equal,
        `WrongExpectedVersion` if the stream was deleted meanwhile, and the errors of `append`."""
        arguments.instance(aggregate, AggregateRoot, "aggregate", "give what `load_aggregate` gave")
        if aggregate.recorded or aggregate.version < 0:
            raise Misuse("The aggregate has events that are not stored; save it first.")
        check_stream(stream)
        kind = type(aggregate)
        version = aggregate.version
        data = {
            "kind": kind.__name__,
            "revision": kind.snapshot_revision,
            "version": version,
            "code": code_of(kind),
            **self._inputs_of(kind).fields(),
        }
        state = call_plain(as_is, aggregate.snapshot)
        kept = packed(state, f"The state of {kind.__name__}")
        if isinstance(kept, str):
            event = Event(SNAPSHOT_TYPE, data | {"state": state}, subject=aggregate.subject)
        else:
            data["state"] = b64encode(kept).decode()
            event = Event(PACKED_SNAPSHOT_TYPE, data, subject=aggregate.subject)
        # Encoded now: the aggregate may change while this waits.
        records = to_rows(SETTINGS_PREFIX + stream, [event], self.subject_keys)
        deadline = self._engine.deadline(timeout)
        cluster = self._engine.cluster
        is_new = isinstance(kept, bytes) and addition_for(state) is versions.STORED_TYPES
        if is_new and not await cluster.may_write(versions.STORED_TYPES, deadline):
            raise versions.not_finalized(
                "UUIDs and times of day in a snapshot", cluster.metadata.release
            )
        head = await self._head(stream, deadline)
        if version < head.before:
            raise WrongExpectedVersion(
                f"Version {version} of {stream!r} is not shown any more, so no snapshot of it is"
                " kept. Load the aggregate again.",
                stream=stream,
                expected=version,
                actual=head.last,
            )
        await self._append_own(stream, ExpectedVersion.EXISTS, event, {}, records, deadline)

    def _inputs_of(self, kind: type[AggregateRoot]) -> SnapshotInputs:
        """Return the inputs of an aggregate's snapshots. Raises `Misuse` if no empty aggregate can
        be made."""
        return SnapshotInputs(sorted(AggregateRoot.snapshot(_empty(kind))), self.upcasters, kind)

    async def _append_adoption(self, event: Event) -> None:
        deadline = self._engine.deadline(ADOPTION_TIMEOUT_S)
        info = await self._queue.enter(partial(self._info, writes=True), deadline)
        partition = partition_for(ADOPTIONS_STREAM.encode(), len(info.partitions))
        subject = Write(partition, StreamAppend(ADOPTIONS_STREAM, ANY, b""), [], 0)
        records = to_rows(SETTINGS_PREFIX + ADOPTIONS_STREAM, [event], None)
        write = _of_settings(subject, event, {}, records, info)
        await self._queue.append([write], (), len(info.partitions), deadline)

    async def _decisions(
        self, stream: str, limit: int | None, deadline: float
    ) -> AsyncGenerator[Event]:
        """The settings and snapshots of a stream, newest first."""
        partition = partition_for(stream.encode(), len((await self._info(deadline)).partitions))
        name = SETTINGS_PREFIX + stream
        start = None
        while True:
            page = await self.link.read(partition, name, start, limit, deadline, backwards=True)
            for version, record in page.records:
                yield from_record(name, version, partition, record, self.subject_keys)
            if limit or (start := page.following) is None or start < 0:
                return

    async def _snapshot_of(
        self,
        kind: type[AggregateRoot],
        stream: str,
        deadline: float,
        limit: int | None,
        least: int = 0,
    ) -> _Snapshot | None:
        """The newest current snapshot of at least this version, or else the newest one. None if
        there is none, or if the stream was deleted after it."""
        newest: _Snapshot | None = None
        inputs = self._inputs_of(kind)
        async with aclosing(self._decisions(stream, limit, deadline)) as decisions:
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
                is_current = await self._validator.is_current(data, inputs, deadline)
                snapshot = _Snapshot(data["version"], state, is_current)
                if snapshot.is_current:
                    return snapshot
                newest = newest or snapshot
        return newest


_APPEND_MANY: Final = EventStore.append_many


def _empty(kind: type[A]) -> A:
    try:
        return kind()
    except TypeError as error:
        raise Misuse(f"{kind.__name__}() has to make an empty aggregate: {error}.") from error


def _of_settings(
    subject: Write, event: Event, marks: dict[str, Any], records: Sequence[Row], info: TopicInfo
) -> Write:
    append = StreamAppend(SETTINGS_PREFIX + subject.append.stream, ANY, event.id_bytes, marks)
    return Write(subject.partition, append, records, checked_size(records, info))


def _missing(events: Sequence[Event], first: int, last: int) -> range:
    """The versions from the first to the last one that these events lack."""
    if len(events) > last - first:
        return range(0)
    present = {event.version for event in events}
    while first in present:
        first += 1
    while last in present:
        last -= 1
    return range(first, last + 1)


def _incomplete(kind: type[AggregateRoot], stream: str, missing: range) -> OffsetOutOfRange:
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


def _version(value: object) -> int:
    try:
        version = operator.index(value)  # type: ignore[arg-type]
    except TypeError:
        version = -10
    is_number = 0 <= version <= VERSION_MAX
    if isinstance(value, bool) or not (is_number or version in EXPECTED_WORDS):
        raise Misuse(
            f"expected_version = {value!r}: use the version of the stream's last event (0 or more),"
            " or ExpectedVersion.NO_STREAM, EXISTS or ANY."
        )
    return version


def _age_ms(value: object) -> int | None:
    if value is None:
        return None
    try:
        if (age_ms := duration_ms(value)) > 0:
            return age_ms
    except ValueError:
        pass
    raise Misuse(f"max_age = {value!r}: write a duration such as '30d'.")


def _events(stream: str, events: Any) -> list[Event]:
    listed: list[Event] = [events] if isinstance(events, Event) else events
    if not isinstance(listed, list) or set(map(type, listed)) != {Event}:
        what = f"What is appended to {stream!r}"
        given = arguments.many(listed, what, "give events")
        listed = [arguments.instance(event, Event, what, "give events") for event in given]
    if not listed:
        raise Misuse(f"An append to {stream!r} needs at least one event.")
    if len(listed) > EVENTS_PER_APPEND_MAX:
        raise MessageTooLarge(
            f"An append of {len(listed)} events is over the limit of {EVENTS_PER_APPEND_MAX}."
            " Append fewer at a time.",
            have=len(listed),
            at_most=EVENTS_PER_APPEND_MAX,
        )
    return listed


def _check_mapping(name: str, value: object) -> None:
    if type(value) is not dict and not isinstance(value, Mapping):
        raise Misuse(f"{name} is a mapping by the names of streams, not {type(value).__name__}.")
