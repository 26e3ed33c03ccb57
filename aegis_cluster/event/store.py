"""The event store as a program uses it: appends, subscriptions and aggregates.

The leader of a stream's partition assigns the versions. So all appends to a stream have one order,
and streams do not wait for each other.

Deletions, retention limits and snapshots are events of a stream's companion *settings stream*.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, cast

from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import invalid_option
from aegis_cluster.client.fixed_arguments import copies_args
from aegis_cluster.client.outputs import record_output_topic
from aegis_cluster.client.plans import checked_on_edit
from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.errors import (
    AegisError,
    MessageTooLarge,
    Misuse,
    WrongExpectedVersion,
)
from aegis_cluster.event.aggregate import AggregateRoot, explaining_version, mark_saved, recorded_by
from aegis_cluster.event.aggregate_history import (
    CONDITION_TYPE,
    DECISION_TYPE,
    AggregateHistory,
    FrozenAggregate,
    aggregate_from,
    definition_of,
    edit_refusal,
    incomplete_history,
)
from aegis_cluster.event.aggregate_loader import AggregateLoader
from aegis_cluster.event.append_group import Write
from aegis_cluster.event.codec import checked_size, ids_of, subjects_in, to_rows
from aegis_cluster.event.consumer import EventConsumer
from aegis_cluster.event.fingerprint import (
    ADOPTIONS_STREAM,
)
from aegis_cluster.event.log import PARTITIONS, TOPIC, EventLog, optional_non_negative
from aegis_cluster.event.model import Appended, Event, ExpectedVersion
from aegis_cluster.event.names import Filter, check_stream
from aegis_cluster.event.outgoing import Outgoing, encoded
from aegis_cluster.event.plain_snapshots import PlainSnapshots
from aegis_cluster.event.store_arguments import (
    check_mapping,
    checked_age_ms,
    checked_events,
    checked_version,
    frozen_by_stream,
    frozen_events,
    frozen_outgoing,
)
from aegis_cluster.event.subscription import EventSubscription, Position
from aegis_cluster.event.upcaster_notes import upcast_types, upcasters_note
from aegis_cluster.limits import STREAMS_PER_APPEND_MAX
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.event_frames import (
    ANY,
    DELETED,
    MAX_AGE_MS,
    MAX_COUNT,
    SETTINGS_PREFIX,
    TOMBSTONE,
    UPCASTERS_STREAM,
)
from aegis_cluster.wire.messages.events import StreamAppend
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.subscriptions.persistent import PersistentConfig
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event.reading import Upcaster
    from aegis_cluster.event.subjects import SubjectKeys
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo

    A = TypeVar("A", bound=AggregateRoot)

NOTE_TIMEOUT_S: Final = 2.0
"""How long a call may wait for a write that it does not need."""
RECENT_EVENTS: Final = 100
"""The number of a stream's events in which to look for a subject, before it gets a new key."""

log = logging.getLogger(__name__)


def _copy_mapping(given: Any) -> Any:
    return dict(given) if isinstance(given, Mapping) else given


class EventStore(EventLog):
    """Appends, reads and subscribes to streams of events, which are stored in one topic of an
    engine. Belongs to the engine's event loop.

    topic: created on first use, with `partitions` partitions. A number that an existing topic
        does not have raises `ConfigError`.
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
        self.loader = AggregateLoader(self, partial(self._append_note, ADOPTIONS_STREAM))
        """Finds the snapshots and events of aggregates. It is for this package."""
        self.plain_snapshots = PlainSnapshots(self, self._append_note)
        """Encrypts the snapshots of earlier releases. It is for this package."""

        self._has_noted_upcasters = not self.upcasters
        self._key_checks = asyncio.Lock()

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
            of the same events stores nothing and returns the first result, as long as they are
            among the newest 65,536 of the partition. Other data raises `InvalidBatch`.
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
        events = checked_events(stream, events)
        if self.subject_keys is not None:
            await self._check_keys({stream: events}, {stream: expected_version}, deadline)
        write = self._write(stream, events, expected_version, info)
        messages = () if publish == () else encoded(publish)
        (appended,) = await queue.append([write], messages, len(info.partitions), deadline)
        if not self._has_noted_upcasters:
            await self._note_upcasters()
        return appended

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
        listed = {name: checked_events(name, given) for name, given in events.items()}
        if self.subject_keys is not None:
            await self._check_keys(listed, expected, deadline)
        writes = [
            self._write(name, given, expected.pop(name, ANY), info)
            for name, given in listed.items()
        ]
        if not writes:
            raise Misuse("Nothing to append. Give at least one event.")
        if expected or len(writes) > 1:
            writes += [self._write(name, [], version, info) for name, version in expected.items()]
            writes += self._holding_conditions(writes, info)
        messages = () if publish == () else encoded(publish)
        done = await queue.append(writes, messages, len(info.partitions), deadline)
        if not self._has_noted_upcasters:
            await self._note_upcasters()
        return {appended.stream: appended for appended in done}

    async def _check_keys(
        self, events: Mapping[str, list[Event]], expected: Mapping[str, object], deadline: float
    ) -> None:
        """Raise `SubjectKeyMissing` instead of giving a subject of these streams a second key."""
        keys = self.subject_keys
        assert keys is not None
        async with self._key_checks:  # keeps the appends in the order of their calls
            for stream, listed in events.items():
                subjects = {event.subject for event in listed if event.subject is not None}
                if not subjects or expected.get(stream) == ExpectedVersion.NO_STREAM:
                    continue
                if new := {subject for subject in subjects if keys.status(subject) == "missing"}:
                    partition = await self._partition_by(stream, deadline)
                    page = await self.link.read(
                        partition, stream, None, RECENT_EVENTS, deadline, backwards=True
                    )
                    for subject in sorted(new & subjects_in(page.records)):
                        keys.require(subject)

    async def _note_upcasters(self) -> None:
        """Record which types have upcasters, so that readers without this store notice."""
        self._has_noted_upcasters = True
        try:
            noted = await upcast_types(self, self._engine.deadline(NOTE_TIMEOUT_S))
            if not noted >= self.upcasters.keys():
                await self._append_note(UPCASTERS_STREAM, upcasters_note(self.upcasters))
        except AegisError as error:  # the events are stored, and a writer need not be able to read
            log.info("The types that have upcasters are not recorded: %s", error)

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
            raise Misuse("Cannot follow both from a position and from now on. Give only one.")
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
        on_edit: Literal["refuse"] | None = None,
        keep: str | None = None,
    ) -> EventConsumer:
        """Subscribe to streams, as in `subscribe`, with any number of consumers that share the
        events. The server stores the progress of the subscription `name`. Each event is
        acknowledged separately.

        A consumer acknowledges the events that its filter excludes. So it raises `ConfigError`
        while one with other streams or types is running.

        config: the options of the subscription; by default the events of one stream are delivered
            one after the other.
        on_edit, keep: a subscription that has had other streams or types is always refused, unless
            `keep` names that edit, as the error does.

        Raises `Misuse` and `ConfigError`; entering it raises the errors of
        `engine.persistent_subscription`.
        """
        if checked_on_edit(on_edit) == "rebuild":
            raise invalid_option("on_edit", on_edit, "'refuse' or None")
        return EventConsumer(self, name, Filter.of(streams, event_types), config, keep)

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
        `SubjectKeyMissing`, `RequestTimeout`.
        """
        if isinstance(kind, str) and isinstance(stream, type):
            kind, stream = stream, kind
        kind = cast("type[A]", kind)
        stream = cast("str", stream)
        arguments.subclass(kind, AggregateRoot, "kind")
        check_stream(stream)
        history = await self._history(kind, stream, self._engine.deadline(timeout))
        if history.missing and not allow_missing:
            raise incomplete_history(kind, stream, history.missing)
        if history.snapshot is not None and history.snapshot.edit:
            raise Misuse(edit_refusal(kind, stream, history.snapshot.edit))
        return aggregate_from(kind, history)

    async def _history(
        self, kind: type[AggregateRoot], stream: str, deadline: float
    ) -> AggregateHistory:
        expects_snapshot = self._snapshot_every is not None
        return await self.loader.history(kind, stream, deadline, expects_snapshot=expects_snapshot)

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
        recorded = recorded_by(aggregate)
        if recorded:
            with explaining_version(aggregate):
                done = await self.append(
                    stream,
                    recorded,
                    expected_version=aggregate.version,
                    publish=publish,
                    timeout=timeout,
                )
            mark_saved(aggregate, recorded, done)
            await self._snapshot_if_due(aggregate, recorded, done, timeout)

    @copies_args(aggregates=_copy_mapping, publish=frozen_outgoing)
    async def save_many(
        self,
        aggregates: Mapping[str, AggregateRoot],
        *,
        publish: Outgoing | Iterable[Outgoing] = (),
        timeout: Timeout = None,
    ) -> None:
        """Save several aggregates, all of them or none, and take their snapshots as `save` does.

        aggregates: by stream. One that has recorded nothing must not have changed either, since the
            decision may depend on it.

        Raises the errors of `append_many`. After `WrongExpectedVersion`, load all of them again.
        """
        check_mapping("aggregates", aggregates)
        if len(set(map(id, aggregates.values()))) < len(aggregates):
            raise Misuse("save_many got one aggregate for two streams. Load each stream's own.")
        recorded = {stream: recorded_by(aggregate) for stream, aggregate in aggregates.items()}
        changed = {stream: events for stream, events in recorded.items() if events}
        if not changed:
            return
        expected = {stream: aggregate.version for stream, aggregate in aggregates.items()}
        with explaining_version(*aggregates.values()):
            done = await self.append_many(changed, expected, publish=publish, timeout=timeout)
        for stream, events in changed.items():
            mark_saved(aggregates[stream], events, done[stream])
        for stream, events in changed.items():
            await self._snapshot_if_due(aggregates[stream], events, done[stream], timeout)

    async def _snapshot_if_due(
        self, aggregate: AggregateRoot, events: list[Event], done: Appended, timeout: Timeout
    ) -> None:
        every = self._snapshot_every
        if every is None:
            return
        if (done.version + 1) // every > done.first_version // every:
            try:
                await self._snapshot_from_events(done.stream, aggregate, events, timeout)
            except Exception as error:  # noqa: BLE001 - the events are stored, and `apply` may fail
                log.warning("There is no new snapshot of %r: %s", done.stream, error)

    async def _snapshot_from_events(
        self, stream: str, aggregate: AggregateRoot, saved: list[Event], timeout: Timeout
    ) -> None:
        """Store the aggregate as a load computes it. `record` applies events before they have a
        timestamp or a version, and an `apply` that fails may leave half a change."""
        kind = type(aggregate)
        deadline = self._engine.deadline(timeout)
        history = await self.loader.history_for_snapshot(kind, stream, deadline)
        # With missing events, only the given object still has their effect. But it has applied
        # its own events without their upcasters.
        if history.missing and any(event.event_type in self.upcasters for event in saved):
            raise incomplete_history(kind, stream, history.missing)
        loaded = aggregate if history.missing else aggregate_from(kind, history)
        if loaded.subject is None and aggregate.subject is not None:
            loaded.subject = aggregate.subject  # assigned outside `apply`
        await self._store_snapshot(stream, FrozenAggregate.of(loaded), history, deadline)

    async def snapshot(
        self,
        stream: str,
        aggregate: AggregateRoot,
        *,
        accept_edit: bool = False,
        timeout: Timeout = None,
    ) -> None:
        """Store the state of an aggregate at its version, so that `load_aggregate` can start there.

        accept_edit: the state is right for the present code, although the stream's last snapshot
            is from before an edit. Otherwise loads that need it are still refused.

        Raises `UnsupportedPayload` for a state that would not be restored equal,
        `WrongExpectedVersion` if the stream was deleted meanwhile, and the errors of `append`."""
        arguments.instance(aggregate, AggregateRoot, "aggregate", "give what `load_aggregate` gave")
        check_stream(stream)
        frozen = FrozenAggregate.of(aggregate)  # the aggregate may change while this waits
        deadline = self._engine.deadline(timeout)
        history = await self._history(type(aggregate), stream, deadline)
        if accept_edit:
            history = history._replace(snapshot=None)
        await self._store_snapshot(stream, frozen, history, deadline)

    async def _store_snapshot(
        self, stream: str, frozen: FrozenAggregate, history: AggregateHistory, deadline: float
    ) -> None:
        definition = definition_of(self.loader.inputs_of(frozen.kind), history.snapshot)
        frozen = frozen._replace(subjects=frozen.subjects | history.subjects)
        event = frozen.event(definition, self.subject_keys)
        records = to_rows(SETTINGS_PREFIX + stream, [event], self.subject_keys)
        head = await self._head(stream, deadline)
        if frozen.version < head.before:
            raise WrongExpectedVersion(
                f"Version {frozen.version} of {stream!r} is not shown any more, so no snapshot of"
                " it is kept. Load the aggregate again.",
                stream=stream,
                expected=frozen.version,
                actual=head.last,
            )
        await self._append_own(stream, ExpectedVersion.EXISTS, event, {}, records, deadline)

    async def _append_note(
        self, stream: str, event: Event, marks: dict[str, Any] | None = None
    ) -> None:
        """Append to the settings of any stream, also of one of the store's own."""
        deadline = self._engine.deadline(NOTE_TIMEOUT_S)
        info = await self._queue.enter(partial(self._info, writes=True), deadline)
        name = stream.removeprefix(SETTINGS_PREFIX)  # settings are in the partition of their stream
        partition = partition_for(name.encode(), len(info.partitions))
        notes = Write(partition, StreamAppend(stream, ANY, b""), [], 0)
        records = to_rows(SETTINGS_PREFIX + stream, [event], self.subject_keys)
        write = _of_settings(notes, event, marks or {}, records, info)
        await self._queue.append([write], (), len(info.partitions), deadline)


_APPEND_MANY: Final = EventStore.append_many


def _of_settings(
    subject: Write, event: Event, marks: dict[str, Any], records: Sequence[Row], info: TopicInfo
) -> Write:
    append = StreamAppend(SETTINGS_PREFIX + subject.append.stream, ANY, event._id_bytes, marks)  # noqa: SLF001
    return Write(subject.partition, append, records, checked_size(records, info))
