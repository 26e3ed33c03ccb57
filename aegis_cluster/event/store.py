"""The event store as a program uses it: appends, subscriptions and aggregates.

The leader of a stream's partition assigns the versions. So all appends to a stream have one order,
and streams do not wait for each other.

Deletions and retention limits are stored as events (*decisions*, whose values are *marks*) in a
stream's companion settings stream. An *adoption* records the hash of an aggregate's present code
for the snapshots of an older release. A *subject* is the person whom an event is about.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, cast

from aegis_cluster import versions
from aegis_cluster.basics import arguments
from aegis_cluster.client.fixed_arguments import copies_args
from aegis_cluster.client.outputs import record_output_topic
from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.errors import (
    MessageTooLarge,
    Misuse,
    WrongExpectedVersion,
)
from aegis_cluster.event.aggregate import AggregateRoot
from aegis_cluster.event.aggregate_history import (
    CONDITION_TYPE,
    DECISION_TYPE,
    AggregateHistory,
    AggregateSnapshot,
    aggregate_from,
    empty_aggregate,
    incomplete_history,
    missing_versions,
    newest_snapshot,
    snapshot_event,
    warn_of_missing_subject,
)
from aegis_cluster.event.append_group import Write
from aegis_cluster.event.codec import checked_size, from_record, ids_of, to_rows
from aegis_cluster.event.consumer import EventConsumer
from aegis_cluster.event.fingerprint import (
    ADOPTIONS_STREAM,
    SnapshotInputs,
    SnapshotValidator,
)
from aegis_cluster.event.fixed_events import frozen_by_stream, frozen_events, frozen_outgoing
from aegis_cluster.event.log import PARTITIONS, TOPIC, EventLog, optional_non_negative
from aegis_cluster.event.model import Appended, Event, ExpectedVersion
from aegis_cluster.event.names import Filter, check_stream
from aegis_cluster.event.outgoing import Outgoing, encoded
from aegis_cluster.event.store_arguments import (
    check_mapping,
    checked_age_ms,
    checked_events,
    checked_version,
)
from aegis_cluster.event.subscription import EventSubscription, Position
from aegis_cluster.limits import STREAMS_PER_APPEND_MAX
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

DECISIONS_LOOKED_AT: Final = 10
"""The number of settings events to search for a snapshot, newest first. If none of them is one,
loading all events is not slower."""
ADOPTION_TIMEOUT_S: Final = 2.0
"""How long a load may wait for a write that it does not need."""

log = logging.getLogger(__name__)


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
            arguments.integer(snapshot_every, "snapshot_every", least=1)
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

    @copies_args(events=frozen_events, publish=frozen_outgoing)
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
        record_output_topic(self.topic)
        deadline = self._engine.deadline(timeout)
        queue = self._queue
        info = await queue.enter(partial(self._info, writes=True), deadline)
        write = self._write(stream, checked_events(stream, events), expected_version, info)
        messages = () if publish == () else encoded(publish)
        return (await queue.append([write], messages, len(info.partitions), deadline))[0]

    @copies_args(events=frozen_by_stream, expected_versions=copy_value, publish=frozen_outgoing)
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
        record_output_topic(self.topic)
        deadline = self._engine.deadline(timeout)
        queue = self._queue
        info = await queue.enter(partial(self._info, writes=True), deadline)
        check_mapping("events", events)
        check_mapping("expected_versions", expected_versions or {})
        expected = dict(expected_versions or {})
        writes = [
            self._write(name, checked_events(name, given), expected.pop(name, ANY), info)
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
        append = StreamAppend(stream, checked_version(expected), ids_of(stream, events))
        records = to_rows(stream, events, self.subject_keys)
        return Write(partition, append, records, checked_size(records, info))

    def _holding_conditions(self, writes: Sequence[Write], info: TopicInfo) -> list[Write]:
        """An event for each partition that has only conditions, because a leader locks streams only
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
        await self._decide(stream, marks, checked_version(expected_version), timeout)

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
        count = optional_non_negative("max_count", max_count)
        marks = {MAX_COUNT: count, MAX_AGE_MS: checked_age_ms(max_age)}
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
            raise incomplete_history(kind, stream, history.missing)
        return aggregate_from(kind, history)

    async def _best_history(
        self, kind: type[AggregateRoot], stream: str, deadline: float
    ) -> AggregateHistory:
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
        snapshot: AggregateSnapshot | None,
        deadline: float,
        page: StreamPage | None = None,
    ) -> AggregateHistory:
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
            return AggregateHistory(None, [], range(0))
        if snapshot and not head.origin <= snapshot.version <= head.last:
            return await self._history(stream, None, deadline)
        first = max(first, head.origin)  # `origin` is the first version since the last deletion
        events = [self.decode(stream, v, partition, record) for v, record in records if v >= first]
        return AggregateHistory(snapshot, events, missing_versions(events, first, head.last))

    @copies_args(publish=frozen_outgoing)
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
        if every is None:
            return
        if self.subject_keys is not None:
            warn_of_missing_subject(aggregate, stored, self._unencrypted)
        if (done.version + 1) // every > (before + 1) // every:
            try:
                loaded = await self._reloaded(stream, aggregate, timeout)
                await self.snapshot(stream, loaded, timeout=timeout)
            except Exception as error:  # noqa: BLE001 - the events are stored, and `apply` may fail
                log.warning("There is no new snapshot of %r: %s", stream, error)

    async def _reloaded(self, stream: str, aggregate: A, timeout: Timeout) -> A:
        """Return the aggregate as a load computes it. `record` applies events before they have a
        timestamp or a version, and an `apply` that fails may leave half a change."""
        history = await self._best_history(type(aggregate), stream, self._engine.deadline(timeout))
        if history.missing:
            return aggregate  # only this object still has the effect of the hidden events
        loaded = aggregate_from(type(aggregate), history)
        if loaded.subject is None and aggregate.subject is not None:
            loaded.subject = aggregate.subject  # assigned outside `apply`
        return loaded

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
        version = aggregate.version
        event, is_new = snapshot_event(aggregate, self._inputs_of(type(aggregate)))
        # Encoded now: the aggregate may change while this waits.
        records = to_rows(SETTINGS_PREFIX + stream, [event], self.subject_keys)
        deadline = self._engine.deadline(timeout)
        cluster = self._engine.cluster
        if is_new and not await cluster.supports_feature(versions.STORED_TYPES, deadline):
            raise versions.not_finalized(
                "UUIDs and times of day in a snapshot", cluster.metadata.release
            )
        head = await self._head(stream, deadline)
        if version < head.before:  # the first visible version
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
        return SnapshotInputs(
            sorted(AggregateRoot.snapshot(empty_aggregate(kind))), self.upcasters, kind
        )

    async def _append_adoption(self, event: Event) -> None:
        deadline = self._engine.deadline(ADOPTION_TIMEOUT_S)
        info = await self._queue.enter(partial(self._info, writes=True), deadline)
        partition = partition_for(ADOPTIONS_STREAM.encode(), len(info.partitions))
        adoptions = Write(partition, StreamAppend(ADOPTIONS_STREAM, ANY, b""), [], 0)
        records = to_rows(SETTINGS_PREFIX + ADOPTIONS_STREAM, [event], None)
        write = _of_settings(adoptions, event, {}, records, info)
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
    ) -> AggregateSnapshot | None:
        """Look for a snapshot among the last `limit` settings events; see `newest_snapshot`."""
        inputs = self._inputs_of(kind)

        async def is_current(data: Any) -> bool:
            return await self._validator.is_current(data, inputs, deadline)

        async with aclosing(self._decisions(stream, limit, deadline)) as decisions:
            return await newest_snapshot(decisions, kind, least, is_current)


_APPEND_MANY: Final = EventStore.append_many


def _of_settings(
    subject: Write, event: Event, marks: dict[str, Any], records: Sequence[Row], info: TopicInfo
) -> Write:
    append = StreamAppend(SETTINGS_PREFIX + subject.append.stream, ANY, event.id_bytes, marks)
    return Write(subject.partition, append, records, checked_size(records, info))
