"""kombu's channel: AMQP's methods, as blocking calls of the broker."""

from __future__ import annotations

import concurrent.futures
import uuid
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from kombu import Message
from kombu.exceptions import ChannelError
from kombu.transport import base

from aegis_cluster.errors import AegisError, ConfigError, Forbidden
from aegis_cluster.integrations.celery import ranking, retries
from aegis_cluster.integrations.celery.envelope import Envelope

if TYPE_CHECKING:
    from aegis_cluster.client.portal import Portal
    from aegis_cluster.integrations.celery.broker import Broker
    from aegis_cluster.integrations.celery.mailboxes import Mailbox
    from aegis_cluster.integrations.celery.reader import QueueConsumer

T = TypeVar("T")

UNLIMITED_STEP: Final = 100
"""So many messages are fetched at a time without a prefetch count."""
NOTICES_S: Final = 2.0
"""How long `close` waits for the events and replies that are on their way."""


class DeclareOk(Sequence[Any]):
    """AMQP's answer to a declaration. The messages are counted only if somebody asks."""

    consumer_count = 0

    def __init__(self, queue: str, count: Callable[[], int]) -> None:
        self.queue = queue
        self._count = count

    @cached_property
    def message_count(self) -> int:
        return self._count()

    def __len__(self) -> int:
        return 3

    def __getitem__(self, index: Any) -> Any:
        return self.queue if index == 0 else (self.queue, self.message_count, 0)[index]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and tuple(self) == tuple(other)

    __hash__ = None  # type: ignore[assignment]


class _ChannelConsumer(NamedTuple):
    tag: str
    queue: str
    number: int
    source: QueueConsumer | Mailbox
    no_ack: bool
    callback: Callable[[Any], object]


class Channel(base.StdChannel):
    """One thread receives. Messages may be settled by others, as the pools of threads do."""

    def __init__(self, transport: Any) -> None:
        self.connection = transport
        """None once it is closed."""
        self.events: defaultdict[str, set[object]] = defaultdict(set)
        """kombu notes `on_return` here. No message is ever returned."""
        self.no_ack_consumers: set[str] = set()
        self._transport = transport
        self._deferred: dict[str, list[Callable[[], object]]] = {}
        """By queue, the declarations that wait for the engine; see `_defer`."""
        self._ack_timeout = transport.client.transport_options.get("ack_timeout")
        self._strategy = ranking.checked_strategy(
            transport.client.transport_options.get("queue_order_strategy")
        )
        self._prefetch = 0
        self._consumers: deque[_ChannelConsumer] = deque()
        self._readers: list[QueueConsumer] = []
        """Also those that fetch no more, while they hold locks."""
        self._unsettled: dict[int, tuple[QueueConsumer | Mailbox, Any]] = {}
        self._tags = count(1)
        self._consumer_numbers = count()
        self._notices: set[concurrent.futures.Future[None]] = set()

    @cached_property
    def _opened(self) -> tuple[Portal, Broker]:
        opened: tuple[Portal, Broker] = self._transport.open()
        opened[1].ack_timeout = self._ack_timeout
        return opened

    @property
    def _portal(self) -> Portal:
        return self._opened[0]

    @property
    def _broker(self) -> Broker:
        """The broker, which has all declarations of this channel."""
        self._declare_deferred()
        return self._opened[1]

    def _declare_deferred(self) -> None:
        deferred = self._deferred
        self._deferred = {}
        for declarations in deferred.values():
            for declare in declarations:
                declare()

    def _defer(self, queue: str, declare: Callable[[], object]) -> bool:
        """Put off a declaration that a `FirstTask` for this queue would make unnecessary."""
        first = self._transport.first_task
        if first is None or not first.has_queue(queue):
            return False
        self._deferred.setdefault(queue, []).append(declare)
        return True

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        return self._portal.run(work)

    def _send(self, attempt: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Take a step that sending a task needs."""
        return retries.run(self._portal, attempt, retry=retries.is_in_task())

    def close(self) -> None:
        if self.connection is None:
            return
        self.connection = None
        self._transport.close_channel(self)
        self._unsettled.clear()
        with suppress(AegisError):  # the queue's consumers declare it, too
            self._declare_deferred()
        if (portal := self._transport.portal) is not None and portal.is_open:
            concurrent.futures.wait(self._notices.copy(), NOTICES_S)
            for consumer in tuple(self._consumers):
                self.basic_cancel(consumer.tag)
            self._close_idle_readers()

    # ---- exchanges and queues

    def exchange_declare(self, exchange: str = "", type: str = "direct", **_: object) -> None:
        if (kind := type or "direct") not in self._transport.implements.exchange_type:
            raise ConfigError(
                f"The exchange {exchange!r} has the type {kind!r}. Use direct, topic or fanout."
            )
        if kind != "direct" or self._transport.first_task is None:  # direct is the default
            self._broker.kinds.setdefault(exchange, kind)

    def exchange_delete(self, exchange: str, **_: object) -> None:
        self._run(self._broker.delete_exchange(exchange))

    def prepare_queue_arguments(self, arguments: Mapping[str, Any], **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,
        *,
        exclusive: bool = False,
        auto_delete: bool = False,
        arguments: Mapping[str, Any] | None = None,
        **_: object,
    ) -> DeclareOk:
        if not passive:
            queue = queue or f"amq.gen-{uuid.uuid4()}"
            how = {"exclusive": exclusive, "auto_delete": auto_delete}

            def declare() -> None:
                self._send(partial(self._broker.declare, queue, arguments or {}, **how))

            if arguments or exclusive or auto_delete or not self._defer(queue, declare):
                declare()
            return DeclareOk(queue, partial(self._size_if_allowed, queue))
        if (size := self._run(self._broker.size(queue))) is None:
            raise ChannelError(f"NOT_FOUND - no queue {queue!r}", (50, 10), "queue_declare", "404")
        return DeclareOk(queue, lambda: size)

    def _size_if_allowed(self, queue: str) -> int:
        with suppress(Forbidden):  # a sender need not be allowed to read
            return self._run(self._broker.size(queue)) or 0
        return 0

    def queue_bind(
        self, queue: str, exchange: str = "", routing_key: str = "", **_: object
    ) -> None:
        def bind() -> None:
            self._send(partial(self._broker.bind, queue, exchange, routing_key or ""))

        is_default = queue == exchange == routing_key
        if exchange and not (is_default and self._defer(queue, bind)):
            bind()

    def queue_unbind(
        self, queue: str, exchange: str = "", routing_key: str = "", **_: object
    ) -> None:
        self._run(self._broker.unbind(queue, exchange, routing_key or ""))

    def queue_purge(self, queue: str, **_: object) -> int:
        return self._run(self._broker.purge(queue))

    def queue_delete(self, queue: str, *, if_empty: bool = False, **_: object) -> None:
        if not (if_empty and self._run(self._broker.size(queue))):
            self._run(self._broker.delete(queue))

    def get_bindings(self) -> list[dict[str, str]]:
        from aegis_cluster.integrations.celery.bindings import MAILBOXES

        return [
            {"source": binding.exchange, "destination": binding.queue, "routing_key": binding.key}
            for binding in self._run(self._broker.bindings.all())
            if binding.queue != MAILBOXES
        ]

    # ---- sending

    def prepare_message(
        self,
        body: str | bytes,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: Mapping[str, Any] | None = None,
        properties: dict[str, Any] | None = None,
    ) -> Envelope:
        properties = {} if properties is None else properties  # kombu changes them later
        properties["priority"] = priority
        encoded = body.encode() if isinstance(body, str) else bytes(body)
        return Envelope(encoded, content_type, content_encoding, dict(headers or {}), properties)

    def basic_publish(
        self,
        message: Envelope,
        exchange: str = "",
        routing_key: str = "",
        *,
        timeout: float | None = None,
        **_: object,
    ) -> None:
        exchange = exchange or ""
        key = routing_key or ""
        route = {"delivery_info": {"exchange": exchange, "routing_key": key}}
        message = message._replace(properties=message.properties | route)
        first = self._transport.first_task
        if first is not None and not exchange and first.send(key, message, timeout):
            self._deferred.pop(key, None)  # whoever has created the queue has declared it
        elif exchange and message.is_notice:  # an outage must not stop a worker's event loop
            sending = self._portal.submit(self._broker.notify(exchange, key, message))
            self._notices.add(sending)
            sending.add_done_callback(self._notices.discard)
        elif timeout is None:
            self._send(partial(self._broker.publish, exchange, key, message))
        else:
            self._run(self._broker.publish(exchange, key, message, timeout))

    # ---- receiving

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        self._prefetch = prefetch_count
        self._capacity_changed()

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Any], object],
        consumer_tag: str,
        **_: object,
    ) -> str:
        wake = self._transport.wakeup.wake
        source = self._run(self._broker.consume(queue, self._capacity, wake, self._ack_timeout))
        if source.holds_locks is True:
            self._readers.append(source)
        if no_ack:
            self.no_ack_consumers.add(consumer_tag)
        self._consumers.append(
            _ChannelConsumer(
                consumer_tag, queue, next(self._consumer_numbers), source, no_ack, callback
            )
        )
        wake()
        return consumer_tag

    def basic_cancel(self, consumer_tag: str) -> None:
        for consumer in [other for other in self._consumers if other.tag == consumer_tag]:
            self._consumers.remove(consumer)
            self.no_ack_consumers.discard(consumer_tag)
            if self._portal.is_open:
                wake = self._transport.wakeup.wake
                self._run(self._broker.cancel(consumer.queue, consumer.source, wake))
                self._close_idle_readers()

    def basic_get(self, queue: str, no_ack: bool = False, **_: object) -> Any:
        self._close_idle_readers()
        source = self._run(self._broker.fetch_one(queue, self._ack_timeout))
        if source is not None and source.holds_locks is True:
            self._readers.append(source)
        return None if source is None else self._take(source, no_ack=no_ack)

    @property
    def can_deliver(self) -> bool:
        return any(len(consumer.source) for consumer in self._with_capacity())

    def deliver(self) -> bool:
        """Give one message to its consumer, if there is any. See `ranking`."""
        for consumer in tuple(self._consumers):
            if consumer.source.failure is not None:
                raise consumer.source.failure
        consumers = self._with_capacity()
        candidates = [ranking.ConsumedQueue(c.queue, c.number, c.source) for c in consumers]
        while (chosen := ranking.choose(candidates, self._strategy)) is not None:
            consumer = consumers[chosen]
            if (message := self._take(consumer.source, no_ack=consumer.no_ack)) is not None:
                self._consumers.remove(consumer)
                self._consumers.append(consumer)
                message.delivery_info["consumer_tag"] = consumer.tag
                consumer.callback(message)
                return True
        return False

    def _with_capacity(self) -> list[_ChannelConsumer]:
        has_capacity = self._capacity() > 0
        return [consumer for consumer in self._consumers if has_capacity or consumer.no_ack]

    def _capacity(self) -> int:
        return self._prefetch - len(self._unsettled) if self._prefetch else UNLIMITED_STEP

    def _take(self, source: QueueConsumer | Mailbox, *, no_ack: bool) -> Any:
        received: Any = source.take()
        if received is None:
            return None
        envelope = source.envelope_of(received)
        tag = next(self._tags)
        if no_ack:
            source.settle(received, requeue=False)
        else:
            self._unsettled[tag] = source, received
            if source.holds_locks is True and not len(source) and self._capacity() > 0:
                source.notify_capacity()
        route = dict(envelope.properties["delivery_info"])
        route["redelivered"] = getattr(received, "delivery_count", 1) > 1
        return Message(channel=self, delivery_tag=tag, delivery_info=route, **envelope._asdict())

    # ---- settling

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        earlier = [tag for tag in list(self._unsettled) if tag < delivery_tag] if multiple else []
        self._settle([*earlier, delivery_tag], requeue=False)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        self._settle([delivery_tag], requeue=requeue)

    def basic_recover(self, requeue: bool = False) -> None:
        self._settle(list(self._unsettled), requeue=True)

    def _settle(self, tags: Iterable[int], *, requeue: bool) -> None:
        for tag in tags:
            if (unsettled := self._unsettled.pop(tag, None)) is not None:
                source, received = unsettled
                source.settle(received, requeue=requeue)
        self._capacity_changed()

    def _capacity_changed(self) -> None:
        for reader in tuple(self._readers):
            reader.notify_capacity()
        if any(len(consumer.source) for consumer in tuple(self._consumers)):
            self._transport.wakeup.wake()

    def _close_idle_readers(self) -> None:
        used = [consumer.source for consumer in self._consumers]
        used += [source for source, _ in list(self._unsettled.values())]
        for reader in [reader for reader in self._readers if reader not in used]:
            self._readers.remove(reader)
            self._run(reader.close())
