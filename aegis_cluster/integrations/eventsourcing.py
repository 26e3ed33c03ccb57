"""Stores the aggregates and applications of the Python library `eventsourcing` in Aegis Cluster.

One environment variable selects this module, and a second one the place of the events:

    PERSISTENCE_MODULE=aegis_cluster.integrations.eventsourcing
    AEGIS_BOOTSTRAP=tcp://127.0.0.1:7101,tcp://127.0.0.1:7201    # a cluster; or
    AEGIS_DIRECTORY=./my-events                                   # files on this machine

Without the second one, the files are in `./eventsourcing-data`. An application's events are in one
topic of kind `eventstore` (`<application>_events`, or `stored_events` without a name).
`AEGIS_TOPIC_PREFIX` is put before such names, to separate several systems on one cluster. The topic
has one partition, so all events have one order: the id of a notification is the offset of its event
plus one. Aggregates that are saved together are written in one atomic append.

Each version of an aggregate is recorded only once, also with concurrent writers, and tracking ids
are recorded in the same step as the events that resulted from them.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar
from uuid import UUID

from eventsourcing.persistence import (
    AggregateRecorder,
    ApplicationRecorder,
    DataError,
    InfrastructureFactory,
    IntegrityError,
    InterfaceError,
    Notification,
    OperationalError,
    PersistenceError,
    ProcessRecorder,
    ProgrammingError,
    StoredEvent,
    Subscription,
    Tracking,
    TrackingRecorder,
)
from eventsourcing.utils import resolve_topic

from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.client.location import locate
from aegis_cluster.config import load_streaming_config
from aegis_cluster.errors import (
    AegisError,
    MessageTooLarge,
    Misuse,
    UnsupportedPayload,
    WrongExpectedVersion,
)
from aegis_cluster.event import Event, ExpectedVersion
from aegis_cluster.integrations.shared_engine import SharedEngine, shared_engine
from aegis_cluster.wire.event_frames import SYSTEM_PREFIX

if TYPE_CHECKING:
    from concurrent.futures import Future

    from aegis_cluster.event.store import EventStore

T = TypeVar("T")
Recorder = TypeVar("Recorder", bound="_AegisRecorder")

BOOTSTRAP: Final = "AEGIS_BOOTSTRAP"
DIRECTORY: Final = "AEGIS_DIRECTORY"
TOPIC_PREFIX: Final = "AEGIS_TOPIC_PREFIX"
DIRECTORY_DEFAULT: Final = "eventsourcing-data"
TRACKING_PREFIX: Final = "~tracking:"
"""Streams with this prefix record an application's progress in processing other applications."""
TRACKING_TYPE: Final = "Tracking"
WAIT_MS: Final = 1_000
TIPS_MAX: Final = 10_000
"""The number of aggregates whose last version a recorder caches, to save them without a query."""
TRIES_MAX: Final = 20
"""The most attempts of an insert while others insert into the same streams."""

_VERSION: Final = "version"
_IS_UUID: Final = "uuid"
_UNORDERED: Final = "unordered"


class _StreamEnd(NamedTuple):
    """The end of a stream.

    version: the last version in our event store.
    highest: the highest of the library's versions in the stream.
    unordered: whether the library's versions do not always rise (snapshots may be taken of the
        past).
    """

    version: int = ExpectedVersion.NO_STREAM
    highest: int = -1
    unordered: bool = False

    @property
    def is_dense(self) -> bool:
        """Whether each of the library's versions equals ours or is one higher. That is the usual
        case, in which they rise by one from 0 or 1."""
        return not self.unordered and self.highest - self.version <= 1


class _Datastore:
    """Accesses one topic of a shared engine from any thread, with the library's errors."""

    def __init__(self, engine: SharedEngine, topic: str) -> None:
        self._shared = engine
        self._topic = topic
        self._tips: OrderedDict[str, _StreamEnd] = OrderedDict()
        engine.store(topic)  # refuses a wrong name

    @property
    def _engine(self) -> SharedEngine:
        return self._shared.here

    @property
    def store(self) -> EventStore:
        return self._engine.store(self._topic)

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the engine's loop, and wait for its result. Raises the errors of the
        library."""
        try:
            return self._engine.run(work)
        except AegisError as error:
            raise _library_error(error) from error

    def submit(self, work: Any) -> Future[Any]:
        return self._engine.submit(work)

    # ---- streams

    def insert(self, events: Mapping[str, Sequence[tuple[int, Event]]]) -> dict[str, int]:
        """Append events with the library's versions, all or none. Returns the offset of the first
        one of each stream. Raises `IntegrityError` if a version is already recorded."""
        tips = {stream: self._tips.get(stream, _StreamEnd()) for stream in events}
        for _ in range(TRIES_MAX):
            for stream, tip in tips.items():
                _mark(events[stream], tip)
                self._check_free(stream, events[stream], tip)
            try:
                return self._append(events, tips)
            except WrongExpectedVersion as error:
                tips[error.stream] = self._tip_of(error.stream)
        raise OperationalError(
            f"Other writers insert into {list(events)} at the same time. Try again."
        )

    def _append(
        self, events: Mapping[str, Sequence[tuple[int, Event]]], tips: Mapping[str, _StreamEnd]
    ) -> dict[str, int]:
        try:
            done = self._engine.run(
                self.store.append_many(
                    {stream: [event for _, event in rows] for stream, rows in events.items()},
                    {stream: tip.version for stream, tip in tips.items()},
                )
            )
        except WrongExpectedVersion:
            raise
        except AegisError as error:
            for stream in events:
                self._tips.pop(stream, None)
            raise _library_error(error) from error
        for stream, rows in events.items():
            old = tips[stream]
            highest = max(old.highest, *(version for version, _ in rows))
            unordered = old.unordered or rows[0][0] <= old.highest
            self._remember(stream, _StreamEnd(done[stream].version, highest, unordered))
        return {stream: appended.offset for stream, appended in done.items()}

    def _remember(self, stream: str, tip: _StreamEnd) -> None:
        self._tips[stream] = tip
        self._tips.move_to_end(stream)
        while len(self._tips) > TIPS_MAX:
            self._tips.popitem(last=False)

    def _tip_of(self, stream: str) -> _StreamEnd:
        """Read the end of the stream from the topic."""
        last = self.run(self.store.load(stream, backwards=True, limit=1))
        if not last:
            return _StreamEnd()
        unordered = bool(last[0].metadata.get(_UNORDERED))
        highest = last[0].metadata[_VERSION]
        if unordered:
            events = self.run(self.store.load(stream))
            highest = max(event.metadata[_VERSION] for event in events)
        version = last[0].version
        assert version is not None  # it was read
        tip = _StreamEnd(version, highest, unordered)
        self._remember(stream, tip)
        return tip

    def _check_free(self, stream: str, rows: Sequence[tuple[int, Event]], tip: _StreamEnd) -> None:
        """Raise `IntegrityError` if any of these versions is recorded."""
        versions = {version for version, _ in rows}
        if min(versions) > tip.highest:
            return
        events = self._load_some(
            stream, tip, min(versions) - 1, max(versions), desc=False, limit=None
        )
        taken = set(map(_version_of, events))
        if versions & taken:
            raise IntegrityError(
                f"Versions {sorted(versions & taken)} of {stream} are recorded already."
            )

    def load(
        self, stream: str, *, gt: int | None, lte: int | None, desc: bool, limit: int | None
    ) -> list[Event]:
        """Return events of a stream, selected by the library's versions."""
        if gt is None and lte is None:
            most = limit if desc else None
            events = self.run(self.store.load(stream, backwards=desc, limit=most))
            if most and any(event.metadata.get(_UNORDERED) for event in events):
                events = self.run(self.store.load(stream))
        else:
            tip = self._tip_of(stream)
            last = tip.highest if lte is None else lte
            events = self._load_some(stream, tip, gt or 0, last, desc=desc, limit=limit)
        events.sort(key=_version_of, reverse=desc)
        events = [
            event
            for event in events
            if (gt is None or _version_of(event) > gt)
            and (lte is None or _version_of(event) <= lte)
        ]
        return events if limit is None else events[:limit]

    def _load_some(
        self, stream: str, tip: _StreamEnd, gt: int, lte: int, *, desc: bool, limit: int | None
    ) -> list[Event]:
        """Return at least all events in the range, and few others if versions rise by one."""
        if not tip.is_dense:
            return self.run(self.store.load(stream))
        low = max(0, gt)
        high = min(tip.version, lte)
        if low > high:
            return []
        count = high - low + 1
        if limit is not None:
            count = min(count, limit + 1)
        start = high if desc else low
        return self.run(self.store.load(stream, from_version=start, backwards=desc, limit=count))


def _version_of(event: Event) -> int:
    version: int = event.metadata[_VERSION]
    return version


def _mark(rows: Sequence[tuple[int, Event]], tip: _StreamEnd) -> None:
    """Mark the first event whose version does not rise, and all later ones."""
    highest = tip.highest
    unordered = tip.unordered
    for version, event in rows:
        unordered = unordered or version <= highest
        highest = max(highest, version)
        if unordered:
            event.metadata[_UNORDERED] = True


def _library_error(error: AegisError) -> PersistenceError:
    if isinstance(error, WrongExpectedVersion):
        return IntegrityError(str(error))
    if isinstance(error, MessageTooLarge | UnsupportedPayload):
        return DataError(str(error))
    if isinstance(error, Misuse):
        return ProgrammingError(str(error))
    return OperationalError(str(error))


def _to_event(stored: StoredEvent) -> Event:
    metadata: dict[str, Any] = {_VERSION: stored.originator_version}
    if isinstance(stored.originator_id, UUID):
        metadata[_IS_UUID] = True
    return Event(stored.topic, bytes(stored.state), metadata)


def _originator_id(event: Event) -> UUID | str:
    name = str(event.aggregate_id)
    return UUID(name) if event.metadata.get(_IS_UUID) else name


def _stored(event: Event) -> tuple[UUID | str, int, str, Any]:
    """The fields of a `StoredEvent`."""
    return _originator_id(event), _version_of(event), event.event_type, event.data


class _AegisRecorder:
    """The base class of all recorders."""

    def __init__(self, datastore: _Datastore) -> None:
        self._datastore = datastore


class AegisAggregateRecorder(_AegisRecorder, AggregateRecorder):
    """Stores events of aggregates by version, without a total order."""

    def insert_events(
        self, stored_events: Sequence[StoredEvent], **kwargs: Any
    ) -> Sequence[int] | None:
        """Store all events or none. Raises `IntegrityError` if a version is already recorded."""
        self._insert(stored_events, **kwargs)
        return None

    def _insert(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> list[int]:
        """Store the events. Returns the ids of their notifications, in the same order."""
        rows: dict[str, list[tuple[int, Event]]] = self._further_events(**kwargs)
        indexes: list[tuple[str, int]] = []
        for stored in stored_events:
            stream = str(stored.originator_id)
            listed = rows.setdefault(stream, [])
            if any(version == stored.originator_version for version, _ in listed[-1:]):
                raise IntegrityError(f"Stored events are not unique: {stored}")
            indexes.append((stream, len(listed)))
            listed.append((stored.originator_version, _to_event(stored)))
        for stream, listed in rows.items():
            if len({version for version, _ in listed}) != len(listed):
                raise IntegrityError(f"Versions of {stream} are not unique: {listed}")
        if not rows:
            return []
        offsets = self._datastore.insert(rows)
        return [offsets[stream] + index + 1 for stream, index in indexes]

    def _further_events(self, **kwargs: Any) -> dict[str, list[tuple[int, Event]]]:
        """Return other events to store in the same step."""
        return {}

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        """Return events of one aggregate, by version."""
        events = self._datastore.load(str(originator_id), gt=gt, lte=lte, desc=desc, limit=limit)
        return [StoredEvent(*_stored(event)) for event in events]


class AegisApplicationRecorder(AegisAggregateRecorder, ApplicationRecorder):
    """Stores events of aggregates in a total order."""

    def insert_events(
        self, stored_events: Sequence[StoredEvent], **kwargs: Any
    ) -> Sequence[int] | None:
        """Store all events or none. Returns the ids of their notifications."""
        return self._insert(stored_events, **kwargs)

    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        """Return notifications of all aggregates, by id."""
        first = 1 if start is None else max(1, start if inclusive_of_start else start + 1)
        notifications, _ = self._datastore.run(self.scan(first, limit, stop, topics))
        return notifications

    async def scan(
        self,
        first: int,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        wait_ms: int = 0,
    ) -> tuple[list[Notification], int]:
        """Return notifications from the id `first` on, and the id from which to continue.

        wait_ms: the time to wait for the first event.
        """
        notifications: list[Notification] = []
        wanted = frozenset(topics)
        while len(notifications) < limit and (stop is None or first <= stop):
            events = await self._datastore.store.scan(0, first - 1, limit, wait_ms=wait_ms)
            if not events:
                break
            wait_ms = 0
            for event in events:
                first = (event.offset or 0) + 2
                if str(event.aggregate_id).startswith((TRACKING_PREFIX, SYSTEM_PREFIX)):
                    continue
                if stop is not None and first - 1 > stop:
                    break
                if not wanted or event.event_type in wanted:
                    notifications.append(Notification(*_stored(event), first - 1))
                    if len(notifications) == limit:
                        break
        return notifications, first

    def max_notification_id(self) -> int | None:
        """Return the id of the newest notification, or None if there is none."""
        end = self._datastore.run(self._datastore.store.end_of(0))
        step = 64
        while end > 0:
            first = max(1, end - step + 1)
            notifications, _ = self._datastore.run(self.scan(first, step, stop=end))
            if notifications:
                return int(notifications[-1].id)
            end = first - 1
            step = step * 4
        return None

    def subscribe(
        self, gt: int | None = None, topics: Sequence[str] = ()
    ) -> Subscription[ApplicationRecorder]:
        """Return a subscription to all current and future notifications with ids above `gt`."""
        return AegisSubscription(self, gt, topics)

    def wait_for(self, first: int, topics: Sequence[str]) -> Future[Any]:
        """Like `scan`, but wait up to `WAIT_MS` for a new event, and through an outage."""
        waiting = retry_transient(lambda: self.scan(first, 500, None, topics, wait_ms=WAIT_MS))
        return self._datastore.submit(waiting)


class AegisSubscription(Subscription[AegisApplicationRecorder]):
    """Iterates over notifications; the partition's leader answers when there are new events."""

    def __init__(
        self, recorder: AegisApplicationRecorder, gt: int | None, topics: Sequence[str]
    ) -> None:
        super().__init__(recorder=recorder, gt=gt, topics=topics)
        self._next = 1 if gt is None else gt + 1
        self._fetched: list[Notification] = []
        self._waiting: Future[Any] | None = None

    def __next__(self) -> Notification:
        """Wait for the next notification. Raises `StopIteration` once stopped."""
        while not self._has_been_stopped:
            if self._fetched:
                return self._fetched.pop(0)
            self._waiting = self._recorder.wait_for(self._next, self._topics)
            if self._has_been_stopped:
                self._waiting.cancel()
            try:
                self._fetched, self._next = self._waiting.result()
            except AegisError as error:
                raise _library_error(error) from error
            except BaseException:
                if self._has_been_stopped:
                    break
                raise
        raise StopIteration

    def stop(self) -> None:
        """Stop the iteration; another thread may call this."""
        super().stop()
        if self._waiting is not None:
            self._waiting.cancel()


class AegisTrackingRecorder(_AegisRecorder, TrackingRecorder):
    """Records the progress in processing other applications. Its ids only rise."""

    def insert_tracking(self, tracking: Tracking) -> None:
        """Record a tracking id. Raises `IntegrityError` unless it is higher than all recorded
        ones."""
        self._datastore.insert(self.tracked(tracking))

    def tracked(self, tracking: Tracking) -> dict[str, list[tuple[int, Event]]]:
        """Return the event that records a tracking id, to be stored together with others. Raises
        `IntegrityError`."""
        highest = self.max_tracking_id(tracking.application_name)
        if highest is not None and highest >= tracking.notification_id:
            raise IntegrityError(f"{tracking} is not above {highest}, which is recorded.")
        number = tracking.notification_id
        event = Event(TRACKING_TYPE, number, {_VERSION: number})
        return {TRACKING_PREFIX + tracking.application_name: [(number, event)]}

    def max_tracking_id(self, application_name: str) -> int | None:
        """Return the highest recorded id of another application, or None if there is none."""
        stream = TRACKING_PREFIX + application_name
        last = self._datastore.load(stream, gt=None, lte=None, desc=True, limit=1)
        return _version_of(last[0]) if last else None


class AegisProcessRecorder(AegisTrackingRecorder, AegisApplicationRecorder, ProcessRecorder):
    """Stores events together with the progress in processing another application."""

    def _further_events(self, **kwargs: Any) -> dict[str, list[tuple[int, Event]]]:
        tracking: Tracking | None = kwargs.get("tracking")
        return {} if tracking is None else self.tracked(tracking)


class AegisFactory(InfrastructureFactory[AegisTrackingRecorder]):
    """Creates recorders. All factories of a process with the same settings share an engine."""

    aggregate_recorder_class = AegisAggregateRecorder
    application_recorder_class = AegisApplicationRecorder
    tracking_recorder_class = AegisTrackingRecorder
    process_recorder_class = AegisProcessRecorder

    def __init__(self, env: Any) -> None:
        super().__init__(env)
        bootstrap = self.env.get(BOOTSTRAP) or None
        directory = self.env.get(DIRECTORY) or DIRECTORY_DEFAULT
        try:
            if not (bootstrap or self.env.get(DIRECTORY)) and load_streaming_config().bootstrap:
                place = locate(None, None)
                bootstrap = ",".join(place) if isinstance(place, list) else str(place)
            self._engine: SharedEngine | None = shared_engine(bootstrap, directory)
        except AegisError as error:
            raise InterfaceError(str(error)) from error

    def close(self) -> None:
        """Release the engine; the last factory closes it."""
        engine = self._engine
        self._engine = None
        if engine is not None:
            engine.release()

    def aggregate_recorder(self, purpose: str = "events") -> AggregateRecorder:
        return self.aggregate_recorder_class(self._datastore(purpose))

    def application_recorder(self) -> ApplicationRecorder:
        return self._recorder(
            self.APPLICATION_RECORDER_TOPIC, self.application_recorder_class, "events"
        )

    def tracking_recorder(
        self, tracking_recorder_class: type[AegisTrackingRecorder] | None = None
    ) -> AegisTrackingRecorder:
        if tracking_recorder_class is not None:
            return tracking_recorder_class(self._datastore("tracking"))
        return self._recorder(
            self.TRACKING_RECORDER_TOPIC, self.tracking_recorder_class, "tracking"
        )

    def process_recorder(self) -> ProcessRecorder:
        return self._recorder(self.PROCESS_RECORDER_TOPIC, self.process_recorder_class, "events")

    def _recorder(self, setting: str, kind: type[Recorder], purpose: str) -> Recorder:
        """Create a recorder of the class that a setting names, or else of this kind."""
        topic = self.env.get(setting)
        chosen: type[Recorder] = resolve_topic(topic) if topic else kind
        return chosen(self._datastore(purpose))

    def _datastore(self, purpose: str) -> _Datastore:
        if self._engine is None:
            raise ProgrammingError("The factory is closed.")
        prefix = self.env.get(TOPIC_PREFIX) or ""
        name = re.sub(r"[^A-Za-z0-9._-]", "-", self.env.name.lower()) or "stored"
        return _Datastore(self._engine, f"{prefix}{name}_{purpose}")


Factory = AegisFactory
