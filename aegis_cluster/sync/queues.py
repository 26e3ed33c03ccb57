"""Persistent subscriptions for code that blocks."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import TYPE_CHECKING, Generic

from aegis_cluster.basics.payload_types import ModelT, PayloadT
from aegis_cluster.client.portal import (
    BlockingReader,
    Inner,
    Portal,
    blocking,
    blocking_close,
    health_through,
)
from aegis_cluster.client.subscriptions import persistent
from aegis_cluster.client.subscriptions.job_terms import RunConfig
from aegis_cluster.host import process_end

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.health import Health
    from aegis_cluster.client.plans import Planner


class BlockingSettleCalls:
    """The blocking calls that settle messages and events of a persistent subscription."""

    __slots__ = ()
    _portal: Portal
    _inner: persistent.LeasedMessage

    # These are written out: for an assignment, pyright takes the inherited async method's type.

    def ack(self, *, timeout: Timeout = None) -> None:
        """See `aegis_cluster.LeasedMessage.ack`."""
        self._portal.run(self._inner.ack(timeout=timeout))

    def nack(
        self,
        delay: Seconds | None = None,
        *,
        reason: str | BaseException = "",
        retry: bool = True,
        timeout: Timeout = None,
    ) -> None:
        """See `aegis_cluster.LeasedMessage.nack`."""
        self._portal.run(self._inner.nack(delay, reason=reason, retry=retry, timeout=timeout))

    def park(self, reason: str = "", *, timeout: Timeout = None) -> None:
        """See `aegis_cluster.LeasedMessage.park`."""
        self._portal.run(self._inner.park(reason, timeout=timeout))

    def extend(self, *, timeout: Timeout = None) -> None:
        """See `aegis_cluster.LeasedMessage.extend`."""
        self._portal.run(self._inner.extend(timeout=timeout))


class LeasedMessage(BlockingSettleCalls, persistent.LeasedMessage[PayloadT]):  # type: ignore[misc]  # these do not block
    """See `aegis_cluster.LeasedMessage`."""

    __slots__ = ("_inner", "_portal")

    def __init__(self, portal: Portal, inner: persistent.LeasedMessage) -> None:
        super().__init__(inner, inner.lock, inner.subscription)
        self._portal = portal
        self._inner = inner

    def ack(self, *, result: object = None, timeout: Timeout = None) -> None:  # type: ignore[override]
        """See `aegis_cluster.LeasedMessage.ack`."""
        self._portal.run(self._inner.ack(result=result, timeout=timeout))

    def postpone(self, delay: Seconds, *, timeout: Timeout = None) -> None:  # type: ignore[override]
        """See `aegis_cluster.LeasedMessage.postpone`."""
        self._portal.run(self._inner.postpone(delay, timeout=timeout))

    def progress(self, value: object, *, timeout: Timeout = None) -> None:  # type: ignore[override]
        """See `aegis_cluster.LeasedMessage.progress`."""
        self._portal.run(self._inner.progress(value, timeout=timeout))


class QueueReader(BlockingReader[Inner]):
    """A reader that threads may share, because its messages are acknowledged singly."""

    def __init__(self, portal: Portal, inner: Inner) -> None:
        super().__init__(portal, inner)
        self._one_reader = nullcontext()


class PersistentSubscription(QueueReader[persistent.PersistentSubscription], Generic[ModelT]):
    """See `aegis_cluster.PersistentSubscription`; a step of the iterator blocks until there is a
    message."""

    ack = blocking(persistent.PersistentSubscription.ack)
    nack = blocking(persistent.PersistentSubscription.nack)
    postpone = blocking(persistent.PersistentSubscription.postpone)
    park = blocking(persistent.PersistentSubscription.park)
    extend = blocking(persistent.PersistentSubscription.extend)
    create = blocking(persistent.PersistentSubscription.create)
    describe = blocking(persistent.PersistentSubscription.describe)
    lag = blocking(persistent.PersistentSubscription.lag)
    parked = blocking(persistent.PersistentSubscription.parked)
    replay_parked = blocking(persistent.PersistentSubscription.replay_parked)
    dead_letters = blocking(persistent.PersistentSubscription.dead_letters)
    dismiss_parked = blocking(persistent.PersistentSubscription.dismiss_parked)
    dismiss_dead_letters = blocking(persistent.PersistentSubscription.dismiss_dead_letters)
    purge = blocking(persistent.PersistentSubscription.purge)
    replay_dead_letters = blocking(persistent.PersistentSubscription.replay_dead_letters)
    pause = blocking(persistent.PersistentSubscription.pause)
    resume = blocking(persistent.PersistentSubscription.resume)
    reset = blocking(persistent.PersistentSubscription.reset)
    update = blocking(persistent.PersistentSubscription.update)
    delete = blocking(persistent.PersistentSubscription.delete)
    close = blocking_close(persistent.PersistentSubscription.close)

    def _planners(self) -> list[Planner]:
        """See `aegis_cluster.PersistentSubscription._planners`."""
        return self._inner._planners()  # noqa: SLF001

    def run(
        self,
        handler: Callable[[LeasedMessage[ModelT]], object],
        *,
        concurrency: int = 1,
        time_limit: Seconds | None = "10m",
        retry_delay: Seconds = "1s",
        max_retry_delay: Seconds = "10m",
    ) -> None:
        """See `aegis_cluster.PersistentSubscription.run`. Ctrl-C cancels it."""
        config = RunConfig(concurrency, time_limit, retry_delay, max_retry_delay)
        portal = self._portal
        with process_end.stopped_by_sigterm(self.stop):
            portal.run(self._inner._run(handler, config, functools.partial(LeasedMessage, portal)))  # noqa: SLF001

    def _name_handler(self, handler: object) -> None:
        """Name the handler before the queue opens."""
        self._fork_safe_inner._name_handler(handler)  # noqa: SLF001

    def stop(self) -> None:
        """See `aegis_cluster.PersistentSubscription.stop`."""
        self._fork_safe_inner.stop()

    def healthy(self, *, timeout: Timeout = None) -> Health:
        """See `aegis_cluster.PersistentSubscription.healthy`."""
        return health_through(self, lambda: self._inner.healthy(timeout=timeout))

    @property
    def topic(self) -> str:
        """The topic of the subscription."""
        return self._inner.topic

    @property
    def name(self) -> str:
        """The subscription's name."""
        return self._inner.name

    def poll(self, max_records: int = 500, timeout: Timeout = 1.0) -> list[LeasedMessage[ModelT]]:
        """See `aegis_cluster.PersistentSubscription.poll`."""
        polled = self._read(lambda: self._inner.poll(max_records, timeout))
        return self._delivery.tracked([LeasedMessage(self._portal, inner) for inner in polled])

    def __iter__(self) -> Iterator[LeasedMessage[ModelT]]:
        return self._iterator(self.__next__)

    def __next__(self) -> LeasedMessage[ModelT]:
        inner = self._step(lambda: self._inner)
        return LeasedMessage(self._portal, inner)
