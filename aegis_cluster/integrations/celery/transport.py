"""kombu's transport: a connection, whose channels use the engine of their process."""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import Any

from kombu.transport import base

from aegis_cluster import errors, versions
from aegis_cluster.integrations.celery import patience
from aegis_cluster.integrations.celery.address import SCHEME, Address
from aegis_cluster.integrations.celery.bell import Bell
from aegis_cluster.integrations.celery.broker import Broker
from aegis_cluster.integrations.celery.channel import Channel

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
        self._bell: Bell | None = None
        self._hub: Any = None

    def driver_version(self) -> str:
        return versions.PROGRAM

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        if uri.startswith(SCHEME) and "@" not in uri:
            return uri
        raise NotImplementedError  # kombu then hides the password

    # ---- the connection

    def establish_connection(self) -> Transport:
        address = Address.of(self._urls, self.client.transport_options)
        self.portal, self.broker = address.open(Broker)
        reach = partial(self.broker.reach, self.client.connect_timeout)
        patience.run(self.portal, reach, is_patient=patience.is_in_task())
        return self

    def verify_connection(self, connection: object) -> bool:
        return not (self.portal.is_inherited or self.portal.is_closed)

    def close_connection(self, connection: object) -> None:
        for channel in tuple(self._channels):
            channel.close()
        bell = self._bell
        self._bell = None
        if bell is not None:
            if self._hub is not None and not self.portal.is_inherited:
                self._hub.remove(bell.fileno())
            bell.close()
        self._hub = None

    def create_channel(self, connection: object) -> Channel:
        self._channels.append(channel := Channel(self, self.portal, self.broker))
        return channel

    def close_channel(self, channel: Channel) -> None:
        with suppress(ValueError):
            self._channels.remove(channel)

    # ---- waiting for messages

    @property
    def bell(self) -> Bell:
        if self._bell is None:
            self._bell = Bell()
        return self._bell

    def drain_events(self, connection: object, timeout: float | None = None) -> None:
        """Deliver one message. Raises `TimeoutError`, which is `socket.timeout`."""
        until = None if timeout is None else time.monotonic() + timeout
        while not self._deliver():
            self.bell.wait(None if until is None else max(0, until - time.monotonic()))

    def register_with_event_loop(self, connection: object, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(self.bell.fileno(), self._on_ring)

    def _on_ring(self) -> None:
        """Deliver one message, so that acknowledgements and timers get their turn."""
        with suppress(TimeoutError):
            self.bell.wait(0)
        if self._deliver() and any(channel.can_deliver for channel in self._channels):
            self.bell.ring()

    def _deliver(self) -> bool:
        for _ in range(len(self._channels)):
            self._channels.append(channel := self._channels.pop(0))
            if channel.deliver():
                return True
        return False
