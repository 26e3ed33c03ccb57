"""Event stores and projections for code that blocks.

Each class wraps its asyncio namesake (`_inner`), which it calls on the engine's event loop thread
through a *portal*. `blocking` wraps a coroutine method, `on_event_loop` an ordinary one,
`loop_property` a property, `blocking_iterator` an async iterator and `blocking_health_check` a
health check. `_recreate` recreates an object after a fork.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Literal, Self

from aegis_cluster import event
from aegis_cluster.basics import arguments
from aegis_cluster.client.outdated import removed_option
from aegis_cluster.client.plans import OnEdit, checked_on_edit
from aegis_cluster.client.portal import (
    Blocking,
    BlockingJob,
    BlockingReader,
    Portal,
    async_object_of,
    blocking,
    blocking_close,
    blocking_fork_safe,
    blocking_health_check,
    blocking_iterator,
    loop_property,
    on_event_loop,
    portal_of,
    renew_after_fork,
)
from aegis_cluster.event.log import PARTITIONS
from aegis_cluster.sync.engine import StreamingEngine, portal_and_engine
from aegis_cluster.sync.queues import BlockingSettleCalls, PersistentSubscription, QueueReader

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.databases.address import DatabaseLocation


class EventSubscription(BlockingReader[event.EventSubscription]):
    """See `aegis_cluster.event.EventSubscription`; iterating blocks until there is an event."""

    def __init__(self, portal: Portal, inner: event.EventSubscription) -> None:
        super().__init__(portal, inner)
        if inner.early:
            portal.run(inner.early.wait())  # other processes may append next

    close = blocking_close(event.EventSubscription.close)
    checkpoint = loop_property(event.EventSubscription.checkpoint)
    has_ended = loop_property(event.EventSubscription.has_ended)
    position = loop_property(event.EventSubscription.position)

    def next(self, timeout: Timeout = None) -> event.Event | None:
        """See `aegis_cluster.event.EventSubscription.next`."""
        return self._read(lambda: self._inner.next(timeout))

    def poll(self, max_events: int = 500, timeout: Timeout = None) -> list[event.Event]:
        """See `aegis_cluster.event.EventSubscription.poll`."""
        polled = self._read(lambda: self._inner.poll(max_events, timeout))
        return self._delivery.tracked(polled)

    def __iter__(self) -> Iterator[Any]:
        return self._iterator(self.__next__)

    def __next__(self) -> Any:
        return self._step(lambda: self._inner)


class LeasedEvent(BlockingSettleCalls, event.LeasedEvent):  # type: ignore[misc]  # these do not block
    """See `aegis_cluster.event.LeasedEvent`."""

    __slots__ = ("_inner", "_portal")

    @classmethod
    def on(cls, portal: Portal, inner: event.LeasedEvent) -> Self:
        """The blocking form of a delivered event."""
        leased: Self = cls.of(inner, inner.message)
        leased._inner = inner.message
        leased._portal = portal
        return leased


class EventConsumer(QueueReader[event.EventConsumer]):
    """See `aegis_cluster.event.EventConsumer`; a step of the iterator blocks until there is an
    event."""

    ack = blocking(event.EventConsumer.ack)
    nack = blocking(event.EventConsumer.nack)
    park = blocking(event.EventConsumer.park)
    extend = blocking(event.EventConsumer.extend)
    close = blocking_close(event.EventConsumer.close)

    @property
    def subscription(self) -> PersistentSubscription:
        """See `aegis_cluster.event.EventConsumer.subscription`."""
        subscription = PersistentSubscription(self._portal, self._inner.subscription)
        portal_of(subscription).release()  # it is closed with this consumer
        renew_after_fork(subscription, lambda: self.subscription)
        return subscription

    def poll(self, max_events: int = 500, timeout: Timeout = 1.0) -> list[LeasedEvent]:
        """See `aegis_cluster.event.EventConsumer.poll`."""
        polled = self._read(lambda: self._inner.poll(max_events, timeout))
        return self._delivery.tracked([LeasedEvent.on(self._portal, inner) for inner in polled])

    def __iter__(self) -> Iterator[LeasedEvent]:
        return self._iterator(self.__next__)

    def __next__(self) -> LeasedEvent:
        inner = self._step(lambda: self._inner)
        return LeasedEvent.on(self._portal, inner)


class EventStore(Blocking[event.EventStore]):
    """See `aegis_cluster.event.EventStore`; uses an engine of `aegis_cluster.sync`."""

    append = blocking(event.EventStore.append)
    append_many = blocking(event.EventStore.append_many)
    load = blocking(event.EventStore.load)
    read = blocking_iterator(event.EventStore.read)
    describe = blocking(event.EventStore.describe)
    streams = blocking(event.EventStore.streams)
    barrier = blocking(event.EventStore.barrier)
    delete = blocking(event.EventStore.delete)
    configure = blocking(event.EventStore.configure)
    load_aggregate = blocking(event.EventStore.load_aggregate)
    save = blocking(event.EventStore.save)
    save_many = blocking(event.EventStore.save_many)
    exists = blocking(event.EventStore.exists)
    snapshot = blocking(event.EventStore.snapshot)
    partition_of = blocking(event.EventStore.partition_of)
    subscribe = blocking_fork_safe(EventSubscription, event.EventStore.subscribe)
    persistent_subscription = blocking_fork_safe(
        EventConsumer, event.EventStore.persistent_subscription
    )

    def __init__(
        self,
        engine: StreamingEngine,
        topic: str = event.TOPIC,
        *,
        partitions: int = PARTITIONS,
        upcasters: Mapping[str, Callable[[event.Event], event.Event]] | None = None,
        snapshot_every: int | None = None,
        subject_keys: event.SubjectKeys | None = None,
    ) -> None:
        """See `aegis_cluster.event.EventStore`."""

        def make() -> Blocking[event.EventStore]:
            portal, inner = portal_and_engine(engine)
            store = event.EventStore(
                inner,
                topic,
                partitions=partitions,
                upcasters=upcasters,
                snapshot_every=snapshot_every,
                subject_keys=subject_keys,
            )
            return Blocking(portal, store)

        first = make()
        super().__init__(portal_of(first), async_object_of(first))
        self._recreate = make


class ProjectionRunner(BlockingJob[event.ProjectionRunner]):
    """See `aegis_cluster.event.ProjectionRunner`; `run` blocks until the engine is closed."""

    catch_up = blocking(event.ProjectionRunner.catch_up)
    run = blocking(event.ProjectionRunner.run)
    healthy = blocking_health_check(event.ProjectionRunner.healthy)
    rebuild = blocking(event.ProjectionRunner.rebuild)
    accept_loss = blocking(event.ProjectionRunner.accept_loss)
    query = on_event_loop(event.ProjectionRunner.query)
    live = blocking_iterator(event.ProjectionRunner.live)
    state = on_event_loop(event.ProjectionRunner.state)
    states = on_event_loop(event.ProjectionRunner.states)

    @removed_option("strict_upcasters", "an edited upcaster now always counts")
    def __init__(
        self,
        store: EventStore,
        projection: event.Projection,
        target: DatabaseLocation | event.Target,
        *,
        on_error: Literal["stop", "skip", "dead_letter"] = "stop",
        dead_letter: str | None = None,
        on_edit: OnEdit = None,
        keep: str | Collection[str] = (),
    ) -> None:
        """See `aegis_cluster.event.ProjectionRunner`."""
        arguments.instance(store, EventStore, "store", "give an EventStore of aegis_cluster.sync")
        options: dict[str, Any] = {"on_error": on_error, "dead_letter": dead_letter}
        options |= {"on_edit": checked_on_edit(on_edit), "keep": keep}
        runner = event.ProjectionRunner(async_object_of(store), projection, target, **options)
        super().__init__(portal_of(store), runner)
        self._recreate = lambda: ProjectionRunner(store, projection, target, **options)

    @property
    def skipped(self) -> int:
        """See `aegis_cluster.event.ProjectionRunner.skipped`."""
        return self._inner.skipped

    @property
    def position(self) -> Any:
        """See `aegis_cluster.event.ProjectionRunner.position`."""
        return self._inner.position

    @property
    def applied(self) -> int:
        """See `aegis_cluster.event.ProjectionRunner.applied`."""
        return self._inner.applied
