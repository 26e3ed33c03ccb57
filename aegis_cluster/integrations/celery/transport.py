"""kombu's transport: a connection, whose channels use the engine of their process.

The engine is opened
late, since `FirstTask` can send a new process's first task without it.
A `Broker` provides AMQP's exchanges, bindings and queues on top of the engine.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from kombu.transport import base

from aegis_cluster import errors, versions
from aegis_cluster.integrations.celery import retries
from aegis_cluster.integrations.celery.address import SCHEME, Address
from aegis_cluster.integrations.celery.channel import Channel
from aegis_cluster.integrations.celery.first_task import FirstTask
from aegis_cluster.integrations.celery.wakeup import WakeupSocketpair

if TYPE_CHECKING:
    from aegis_cluster.client.portal import Portal
    from aegis_cluster.integrations.celery.broker import Broker

PASSING_ERRORS = (
    errors.DiskFull, errors.NotEnoughReplicas, errors.NotLeader, errors.NotReady,
    errors.OffsetOutOfRange, errors.OutcomeUnknown, errors.RequestTimeout, errors.StorageFailed,
    errors.SubscriptionNotFound, errors.Throttled, errors.TopicNotFound, errors.Unavailable,
)  # fmt: skip
"""After these, Celery connects and declares its queues again."""


class Management(base.Management):
    """For `celery list bindings`."""

    def get_bindings(self) -> Any:
        return self.transport.client.default_channel.get_bindings()


class Transport(base.Transport):
    """The value of Celery's setting `broker_transport`."""

    Management = Management
    can_parse_url = True
    driver_type = "aegis"
    driver_name = "aegis-cluster"
    implements = base.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )
    connection_errors = (*base.Transport.connection_errors, *PASSING_ERRORS)
    recoverable_connection_errors = connection_errors

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self._urls = list(client.alt or [client.hostname or SCHEME])
        self._channels: list[Channel] = []
        self._wakeup: WakeupSocketpair | None = None
        self._hub: Any = None
        self._opened: tuple[Portal, Broker] | None = None
        self.first_task: FirstTask | None = None

    def driver_version(self) -> str:
        return versions.PROGRAM

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        if uri.startswith(SCHEME) and "@" not in uri:
            return uri
        raise NotImplementedError  # kombu then hides the password

    # ---- the connection

    def establish_connection(self) -> Transport:
        self._address = Address.of(self._urls, self.client.transport_options)
        self._opened = None
        is_in_task = retries.is_in_task()
        timeout = self.client.connect_timeout
        self.first_task = None if is_in_task else FirstTask.connect(self._address, timeout)
        if self.first_task is None:
            portal, broker = self.open()
            retries.run(portal, partial(broker.reach, timeout), retry=is_in_task)
        return self

    def open(self) -> tuple[Portal, Broker]:
        """Return the engine's portal and broker."""
        if self._opened is None:
            from aegis_cluster.integrations.celery.broker import Broker
            from aegis_cluster.integrations.celery.engines import open_engine

            self._opened = open_engine(self._address, Broker)
        return self._opened

    @property
    def portal(self) -> Portal | None:
        """None while nothing has needed the engine."""
        return None if self._opened is None else self._opened[0]

    def verify_connection(self, connection: object) -> bool:
        # A portal is inherited if it was opened before this process was forked.
        return self.portal is None or not (self.portal.is_inherited or self.portal.is_closed)

    def close_connection(self, connection: object) -> None:
        for channel in tuple(self._channels):
            channel.close()
        wakeup = self._wakeup
        self._wakeup = None
        if wakeup is not None:
            if self._hub is not None and not (self.portal and self.portal.is_inherited):
                self._hub.remove(wakeup.fileno())
            wakeup.close()
        self._hub = None

    def create_channel(self, connection: object) -> Channel:
        self._channels.append(channel := Channel(self))
        return channel

    def close_channel(self, channel: Channel) -> None:
        with suppress(ValueError):
            self._channels.remove(channel)

    # ---- waiting for messages

    @property
    def wakeup(self) -> WakeupSocketpair:
        if self._wakeup is None:
            self._wakeup = WakeupSocketpair()
        return self._wakeup

    def drain_events(self, connection: object, timeout: float | None = None) -> None:
        """Deliver one message. Raises `TimeoutError`, which is `socket.timeout`."""
        until = None if timeout is None else time.monotonic() + timeout
        while not self._deliver():
            self.wakeup.wait(None if until is None else max(0, until - time.monotonic()))

    def register_with_event_loop(self, connection: object, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(self.wakeup.fileno(), self._on_wakeup)

    def _on_wakeup(self) -> None:
        """Deliver one message, so that acknowledgements and timers get their turn."""
        with suppress(TimeoutError):
            self.wakeup.wait(0)
        if self._deliver() and any(channel.can_deliver for channel in self._channels):
            self.wakeup.wake()

    def _deliver(self) -> bool:
        for _ in range(len(self._channels)):
            self._channels.append(channel := self._channels.pop(0))
            if channel.deliver():
                return True
        return False
