"""A channel: the calls of an engine, bound to one topic."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    Unpack,
    overload,
)

from aegis_cluster.basics.payload_types import PayloadT
from aegis_cluster.client.fixed_arguments import require_await
from aegis_cluster.engine.calls import EngineCalls
from aegis_cluster.host import python_internals

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.basics.payload_types import ModelT, TypeOf
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.read.history import History
    from aegis_cluster.client.read.subscribe_config import (
        ReadingOptions,
        SubscribeConfig,
    )
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.client.read.typed import TypedDecoder
    from aegis_cluster.client.subscriptions.persistent import (
        PersistentConfig,
        PersistentOptions,
        PersistentSubscription,
    )


def _on_topic[**P, T](
    call: Callable[Concatenate[EngineCalls, str, P], T],
) -> Callable[Concatenate[Channel, P], T]:
    """Turn a call of the engine into one of a channel, which has no `topic` argument."""

    signature = inspect.signature(call)
    is_async = inspect.iscoroutinefunction(call)
    engine, _, *others = signature.parameters.values()

    @functools.wraps(call)
    def bound(self: Channel, /, *args: P.args, **kwargs: P.kwargs) -> T:
        if is_async and python_internals.running_loop() is None:
            require_await(call.__name__, python_internals.calling_frame())
        if self._typed is None:
            return call(self._engine, self.topic, *args, **kwargs)
        asked = signature.bind(self._engine, self.topic, *args, **kwargs)
        self._typed.apply_to(asked)
        return call(*asked.args, **asked.kwargs)

    bound.__signature__ = signature.replace(parameters=[engine, *others])  # type: ignore[attr-defined]
    if is_async:  # frameworks ask before they await a call
        inspect.markcoroutinefunction(bound)
    return bound


class Channel(Generic[PayloadT]):
    """The calls of an engine for one topic, made by `engine.channel(topic)`. It needs no
    closing."""

    def __init__(self, engine: EngineCalls, topic: str, typed: TypedDecoder | None = None) -> None:
        self.topic = topic
        self._typed = typed
        self._engine = engine

    def __repr__(self) -> str:
        return f"<Channel {self.topic}>"

    publish = _on_topic(EngineCalls.publish)
    publish_many = _on_topic(EngineCalls.publish_many)
    enqueue = _on_topic(EngineCalls.enqueue)
    enqueue_many = _on_topic(EngineCalls.enqueue_many)
    list_tasks = _on_topic(EngineCalls.list_tasks)
    cancel_tasks = _on_topic(EngineCalls.cancel_tasks)
    list_delayed = _on_topic(EngineCalls.list_delayed)
    find = _on_topic(EngineCalls.find)
    to_arrow = _on_topic(EngineCalls.to_arrow)
    offsets = _on_topic(EngineCalls.offsets)
    alter = _on_topic(EngineCalls.alter_topic)
    describe = _on_topic(EngineCalls.describe_topic)
    delete = _on_topic(EngineCalls.delete_topic)

    if TYPE_CHECKING:  # without `type`, readers have the channel's payload type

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
        ) -> History[PayloadT]: ...
        @overload
        def history(
            self, count: int, *, type: TypeOf[ModelT], timeout: Timeout = None
        ) -> History[ModelT]: ...
        def history(self, *args: Any, **options: Any) -> Any: ...

        @overload
        def history_after(
            self, timestamp: datetime, *, type: None = None, timeout: Timeout = None
        ) -> History[PayloadT]: ...
        @overload
        def history_after(
            self, timestamp: datetime, *, type: TypeOf[ModelT], timeout: Timeout = None
        ) -> History[ModelT]: ...
        def history_after(self, *args: Any, **options: Any) -> Any: ...

    else:
        subscribe = _on_topic(EngineCalls.subscribe)
        persistent_subscription = _on_topic(EngineCalls.persistent_subscription)
        history = _on_topic(EngineCalls.history)
        history_after = _on_topic(EngineCalls.history_after)
