"""Engines and channels for code that blocks. What their calls return is imported on first use."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any, Generic, Self, Unpack, overload

from aegis_cluster import engine
from aegis_cluster.basics import arguments
from aegis_cluster.basics.payload_types import NO_TYPE, ModelT, PayloadT
from aegis_cluster.client.health import Health
from aegis_cluster.client.portal import (
    NO_PORTAL,
    RENEWAL_LOCK,
    Blocking,
    Portal,
    async_object_of,
    blocking,
    blocking_fork_safe,
    blocking_wrapped,
    blocking_wrapped_list,
    health_through,
    loop_property,
    portal_of,
)
from aegis_cluster.errors import Misuse

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.payload_types import TypeOf
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client import message
    from aegis_cluster.client.read.search import FoundMessage
    from aegis_cluster.client.read.subscribe_config import ReadingOptions, SubscribeConfig
    from aegis_cluster.client.subscriptions.persistent import PersistentConfig, PersistentOptions
    from aegis_cluster.sync.leases import Lease
    from aegis_cluster.sync.messages import Receipt, ReceivedMessage
    from aegis_cluster.sync.producers import Producer
    from aegis_cluster.sync.queues import PersistentSubscription
    from aegis_cluster.sync.subscribers import ConsumerGroup, Subscriber
    from aegis_cluster.sync.tasks import Task


def _receipt(portal: Portal, inner: message.Receipt) -> Receipt:
    from aegis_cluster.sync.messages import Receipt

    return Receipt._of(portal, inner)  # noqa: SLF001


def _history_message(portal: Portal, inner: message.ReceivedMessage) -> ReceivedMessage:
    from aegis_cluster.sync.messages import ReceivedMessage

    return ReceivedMessage(portal.loose, inner)


def _as_it_is(_: Portal, inner: FoundMessage) -> FoundMessage:
    return inner


def _producer(portal: Portal, inner: Any) -> Producer:
    from aegis_cluster.sync.producers import Producer

    return Producer(portal, inner)


def _subscriber(portal: Portal, inner: Any) -> Subscriber:
    from aegis_cluster.sync.subscribers import Subscriber

    if early := inner.consumer.topics.latest.early:
        portal.run(early.wait())  # other processes may publish next
    return Subscriber(portal, inner)


def _queue(portal: Portal, inner: Any) -> PersistentSubscription:
    from aegis_cluster.sync.queues import PersistentSubscription

    return PersistentSubscription(portal, inner)


def _task(portal: Portal, inner: Any) -> Task:
    from aegis_cluster.sync.tasks import Task

    return Task(portal, inner)


def _lease(portal: Portal, inner: Any) -> Lease:
    from aegis_cluster.sync.leases import Lease

    return Lease(portal, inner)


def _group(portal: Portal, inner: Any) -> ConsumerGroup:
    from aegis_cluster.sync.subscribers import ConsumerGroup

    return ConsumerGroup(portal, inner)


class Channel(Blocking[engine.Channel], Generic[PayloadT]):
    """See `aegis_cluster.Channel`."""

    publish = blocking_wrapped(_receipt, engine.Channel.publish)
    enqueue = blocking_wrapped(_task, engine.Channel.enqueue)
    enqueue_many = blocking_wrapped_list(_task, engine.Channel.enqueue_many)
    list_tasks = blocking(engine.Channel.list_tasks)
    cancel_tasks = blocking(engine.Channel.cancel_tasks)
    list_delayed = blocking(engine.Channel.list_delayed)
    publish_many = blocking(engine.Channel.publish_many)
    find = blocking_wrapped_list(_as_it_is, engine.Channel.find)
    to_arrow = blocking(engine.Channel.to_arrow)
    offsets = blocking(engine.Channel.offsets)
    alter = blocking(engine.Channel.alter)
    describe = blocking(engine.Channel.describe)
    delete = blocking(engine.Channel.delete)

    if TYPE_CHECKING:  # without `type`, readers have the channel's

        @overload
        def subscribe(
            self,
            config: SubscribeConfig | None = None,
            *,
            type: None = None,
            **options: Unpack[ReadingOptions],
        ) -> Subscriber[PayloadT]: ...
        @overload
        def subscribe(
            self,
            config: SubscribeConfig | None = None,
            *,
            type: TypeOf[ModelT],
            **options: Unpack[ReadingOptions],
        ) -> Subscriber[ModelT]: ...
        def subscribe(self, *args: Any, **options: Any) -> Any: ...

        @overload
        def persistent_subscription(
            self,
            name: str,
            config: PersistentConfig | None = None,
            *,
            type: None = None,
            **options: Unpack[PersistentOptions],
        ) -> PersistentSubscription[PayloadT]: ...
        @overload
        def persistent_subscription(
            self,
            name: str,
            config: PersistentConfig | None = None,
            *,
            type: TypeOf[ModelT],
            **options: Unpack[PersistentOptions],
        ) -> PersistentSubscription[ModelT]: ...
        def persistent_subscription(self, *args: Any, **options: Any) -> Any: ...

        @overload
        def history(
            self, count: int, *, type: None = None, timeout: Timeout = None
        ) -> list[ReceivedMessage[PayloadT]]: ...
        @overload
        def history(
            self, count: int, *, type: TypeOf[ModelT], timeout: Timeout = None
        ) -> list[ReceivedMessage[ModelT]]: ...
        def history(self, *args: Any, **options: Any) -> Any: ...

        @overload
        def history_after(
            self, timestamp: datetime, *, type: None = None, timeout: Timeout = None
        ) -> list[ReceivedMessage[PayloadT]]: ...
        @overload
        def history_after(
            self, timestamp: datetime, *, type: TypeOf[ModelT], timeout: Timeout = None
        ) -> list[ReceivedMessage[ModelT]]: ...
        def history_after(self, *args: Any, **options: Any) -> Any: ...

    else:
        history = blocking_wrapped_list(_history_message, engine.Channel.history)
        history_after = blocking_wrapped_list(_history_message, engine.Channel.history_after)
        subscribe = blocking_fork_safe(_subscriber, engine.Channel.subscribe)
        persistent_subscription = blocking_fork_safe(_queue, engine.Channel.persistent_subscription)

    @property
    def topic(self) -> str:
        """The topic that the calls are bound to."""
        return self._inner.topic


def _unopened[**P](method: Callable[P, engine.StreamingEngine]) -> Callable[P, StreamingEngine]:
    """Turn a method that returns an engine into one that returns a blocking engine."""

    @functools.wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> StreamingEngine:
        return StreamingEngine(method(*args, **kwargs))

    return call


class StreamingEngine(Blocking[engine.StreamingEngine]):
    """See `aegis_cluster.StreamingEngine`; it runs a separate thread. It opens at its first use, or
    at the beginning of a `with` block, whose end closes it."""

    _opens_on_use = True
    _was_entered = False

    open = staticmethod(_unopened(engine.StreamingEngine.open))
    connect = staticmethod(_unopened(engine.StreamingEngine.connect))
    create_topic = blocking(engine.StreamingEngine.create_topic)
    alter_topic = blocking(engine.StreamingEngine.alter_topic)
    delete_topic = blocking(engine.StreamingEngine.delete_topic)
    list_topics = blocking(engine.StreamingEngine.list_topics)
    describe_topic = blocking(engine.StreamingEngine.describe_topic)
    offsets = blocking(engine.StreamingEngine.offsets)
    check_checkpoint = blocking(engine.StreamingEngine.check_checkpoint)
    stats = blocking(engine.StreamingEngine.stats)
    publish = blocking_wrapped(_receipt, engine.StreamingEngine.publish)
    publish_many = blocking(engine.StreamingEngine.publish_many)
    publish_to_many = blocking_wrapped_list(_receipt, engine.StreamingEngine.publish_to_many)
    enqueue = blocking_wrapped(_task, engine.StreamingEngine.enqueue)
    enqueue_many = blocking_wrapped_list(_task, engine.StreamingEngine.enqueue_many)
    task = blocking_fork_safe(_task, engine.StreamingEngine.task)
    list_tasks = blocking(engine.StreamingEngine.list_tasks)
    cancel_tasks = blocking(engine.StreamingEngine.cancel_tasks)
    cancel = blocking(engine.StreamingEngine.cancel)
    count_delayed = blocking(engine.StreamingEngine.count_delayed)
    list_delayed = blocking(engine.StreamingEngine.list_delayed)
    find = blocking_wrapped_list(_as_it_is, engine.StreamingEngine.find)
    sql = blocking(engine.StreamingEngine.sql)
    to_arrow = blocking(engine.StreamingEngine.to_arrow)
    producer = blocking_fork_safe(_producer, engine.StreamingEngine.producer)
    group = blocking_fork_safe(_group, engine.StreamingEngine.group)
    lease = blocking_wrapped(_lease, engine.StreamingEngine.lease)
    register_schema = blocking(engine.StreamingEngine.register_schema)
    backup = blocking(engine.StreamingEngine.backup)
    list_groups = blocking(engine.StreamingEngine.list_groups)
    list_transactions = blocking(engine.StreamingEngine.list_transactions)
    describe_transaction = blocking(engine.StreamingEngine.describe_transaction)
    abort_transaction = blocking(engine.StreamingEngine.abort_transaction)
    list_subscriptions = blocking(engine.StreamingEngine.list_subscriptions)
    kafka_address = loop_property(engine.StreamingEngine.kafka_address)

    if TYPE_CHECKING:  # the results have the `type` of the call

        def subscribe(
            self,
            topics: str | Sequence[str],
            config: SubscribeConfig | None = None,
            *,
            type: TypeOf[ModelT] = NO_TYPE,
            **options: Unpack[ReadingOptions],
        ) -> Subscriber[ModelT]: ...
        def persistent_subscription(
            self,
            topic: str,
            name: str,
            config: PersistentConfig | None = None,
            *,
            type: TypeOf[ModelT] = NO_TYPE,
            **options: Unpack[PersistentOptions],
        ) -> PersistentSubscription[ModelT]: ...
        def history(
            self, topic: str, count: int, *, type: TypeOf[ModelT] = NO_TYPE, timeout: Timeout = None
        ) -> list[ReceivedMessage[ModelT]]: ...
        def history_after(
            self,
            topic: str,
            timestamp: datetime,
            *,
            type: TypeOf[ModelT] = NO_TYPE,
            timeout: Timeout = None,
        ) -> list[ReceivedMessage[ModelT]]: ...
        def channel(self, topic: str, *, type: TypeOf[ModelT] = NO_TYPE) -> Channel[ModelT]: ...

    else:
        subscribe = blocking_fork_safe(_subscriber, engine.StreamingEngine.subscribe)
        persistent_subscription = blocking_fork_safe(
            _queue, engine.StreamingEngine.persistent_subscription
        )
        history = blocking_wrapped_list(_history_message, engine.StreamingEngine.history)
        history_after = blocking_wrapped_list(
            _history_message, engine.StreamingEngine.history_after
        )
        channel = blocking_fork_safe(Channel, engine.StreamingEngine.channel)

    def __init__(self, inner: engine.StreamingEngine) -> None:
        super().__init__(NO_PORTAL, inner)

    @property
    def _portal(self) -> Portal:
        if self._opens_on_use:
            with RENEWAL_LOCK:
                if self._opens_on_use:
                    self._opened_by(self._inner.__aenter__)
        return super()._portal

    @property
    def request_timeout(self) -> float:
        """Seconds: the default of every call's `timeout`. It can be changed."""
        return self._inner.request_timeout

    @request_timeout.setter
    def request_timeout(self, seconds: Seconds) -> None:
        self._inner.request_timeout = seconds

    def healthy(self, topics: str | Sequence[str] = (), *, timeout: Timeout = None) -> Health:
        """See `aegis_cluster.StreamingEngine.healthy`."""
        if self._opens_on_use:  # a probe must not wait for that
            return Health(ok=False, reason="The engine is not open.")
        return health_through(self, lambda: self._inner.healthy(topics, timeout=timeout))

    def start(self) -> Self:
        """Open the engine without a `with` block, as in a notebook; `close()` ends it."""
        return self.__enter__()

    def __enter__(self) -> Self:
        if self._was_entered:
            raise Misuse("The engine is open already.")
        if self._current_portal is NO_PORTAL:
            self._opened_by(self._inner.__aenter__)
        self._was_entered = True
        return self

    def _opened_by(self, opening: Callable[[], Coroutine[Any, Any, object]]) -> Self:
        portal = Portal()
        inner = self._inner
        # This function tells whether the application has dropped its references to the engine.
        inner._is_dropped = portal.drop_test()  # noqa: SLF001
        try:
            portal.run(opening())
        except BaseException:
            portal.close()
            raise
        portal.owns(inner.close)
        self._current_portal = portal
        self._opens_on_use = False
        # An exclusive engine has a data directory that no other process can open.
        if not inner.is_exclusive:
            self._recreate = functools.partial(_connected_again, inner)
            portal.suspend_before_fork()
        return self

    def __exit__(self, *raised: Any) -> None:
        self._end(self._inner.__aexit__(*raised))

    def close(self, *, timeout: Timeout = None) -> None:
        """See `aegis_cluster.StreamingEngine.close`; also ends the thread. An engine is also
        closed when nothing refers to it or to its objects any more, and when the process ends."""
        self._end(self._inner.close(timeout=timeout))

    def _end(self, work: Coroutine[Any, Any, object]) -> None:
        portal = self._current_portal
        self._current_portal = NO_PORTAL
        self._recreate = None
        self._opens_on_use = self._was_entered = False
        if portal.was_open_at_fork:
            self._take_state_from(StreamingEngine(self._inner._unopened()))  # noqa: SLF001
        portal.end_engine(work)


def _connected_again(inherited: engine.StreamingEngine) -> StreamingEngine:
    replacement = inherited._unopened()  # noqa: SLF001
    return StreamingEngine(replacement)._opened_by(replacement._connect_again)  # noqa: SLF001


def portal_and_engine(of: StreamingEngine) -> tuple[Portal, engine.StreamingEngine]:
    """The portal of a blocking engine, and its async engine. Raises `Misuse` for an engine of
    `aegis_cluster`."""
    hint = "give a StreamingEngine of aegis_cluster.sync"
    arguments.instance(of, StreamingEngine, "engine", hint)
    return portal_of(of), async_object_of(of)
