"""A simulation of the consumers of one subscription and its coordinator, in virtual time.

Sessions, requests and decisions are the real ones; there are no sockets, no disk and no topic. A
request takes some time, a connection may be cut, and the coordinator may move. The event loop's
clock advances only when no task can run, so hours of waiting cost nothing, and a test runs the same
each time.
"""

from __future__ import annotations

import asyncio
import math
import selectors
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.parts import HandlerRegistry
from aegis_cluster.broker.subscriptions.requests import SubscriptionRequests
from aegis_cluster.client.connection.delays import QuotaDelays
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.read_ahead import AheadReader
from aegis_cluster.client.subscriptions.session import SubscriptionSession
from aegis_cluster.client.subscriptions.settling import SettleDecision
from aegis_cluster.errors import AegisError, OutcomeUnknown, RequestTimeout
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.subscriptions import OpenReply
from aegis_cluster.wire.messages.subscriptions import QueueSettings as ClientRules
from aegis_cluster.wire.protocol import decode_fields, encode_fields
from aegis_cluster.wire.records import Record
from tests.broker.subscriptions.model import KEY, LOG, TOKEN, Model

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    import pytest

    from aegis_cluster.broker.subscriptions.commands import Rules
    from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator
    from aegis_cluster.client.subscriptions.holdings import MessageLock
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import SubscriptionRequest

TRIP_S: Final = 0.001
"""A request and its answer take this long each."""
TICK_S: Final = 0.05


class _Clock(selectors.DefaultSelector):
    """Advances the time instead of waiting."""

    now = 0.0

    def select(self, timeout: float | None = None) -> Any:
        found = super().select(0)
        if not found:
            assert timeout is not None, "every task waits, and there is no timer"
            self.now += timeout
        return found


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = _Clock()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now


def play(
    test: Callable[[SubscriptionHarness], Coroutine[Any, Any, None]], rules: Rules, count: int
) -> None:
    """Run a test with a subscription to `count` messages. The offsets are their keys."""

    async def played() -> None:
        world = SubscriptionHarness(rules, count)
        ticking = asyncio.create_task(world.tick())
        await test(world)
        ticking.cancel()

    with asyncio.Runner(loop_factory=_Loop) as runner:
        runner.run(played())


class Given:
    """A message that a program has received."""

    def __init__(self, session: SubscriptionSession, lock: MessageLock) -> None:
        self.lock = lock
        self.offset = lock.offset
        self.deliveries = lock.deliveries
        self._session = session

    async def settle(self, kind: str, *, timeout: float = 10.0) -> None:
        deadline = asyncio.get_running_loop().time() + timeout
        await self._session.settling.settle(SettleDecision(kind), [self.lock], deadline)


class Consumer:
    """A program that consumes the subscription."""

    def __init__(self, world: SubscriptionHarness, at_most: int) -> None:
        self.is_cut = False
        self.connection = object()
        calls = _Calls(world, self)
        self.session = SubscriptionSession(
            calls,
            OpenReply(TOKEN, ClientRules(*world.model.rules)),
            max_in_flight=at_most,
            make=lambda _, lock, __: Given(self.session, lock),
            write_dead_letters=_writes_nothing,
        )
        self.session.loader.reader = _Reader()  # type: ignore[assignment]
        self._loop = asyncio.get_running_loop()

    async def take(self, count: int = 1, timeout: float = 60.0) -> list[Given]:
        return await self.session.next(count, self._loop.time() + timeout)


class SubscriptionHarness:
    """One subscription. model: the coordinator, its log and its committed state."""

    def __init__(self, rules: Rules, count: int) -> None:
        self._loop = asyncio.get_running_loop()
        self.model = Model(rules)
        self.count = count
        self._report()
        env = SimpleNamespace(now_ms=0, registry=HandlerRegistry(0), authorizer=None)
        self._requests = SubscriptionRequests(env)  # type: ignore[arg-type]
        self._requests.of = self._coordinator  # type: ignore[assignment]
        self._env = env

    def _coordinator(self, _: object) -> SubscriptionCoordinator:
        self.model.coordinator.at(self._env.now_ms)
        return self.model.coordinator

    def _report(self) -> None:
        """Report all messages, as scouts do. A new coordinator needs the whole report again."""
        first = self.model.report(0, 0)
        keys: list[int | None] = list(range(first, self.count))
        self.model.report(first, self.count, keys if self.model.rules.keyed else None)

    def consumer(self, at_most: int = 1_000) -> Consumer:
        consumer = Consumer(self, at_most)
        consumer.session.start()
        return consumer

    async def tick(self) -> None:
        """Let time pass at the coordinator."""
        while True:
            self.model.pass_time(round(self._loop.time() * 1000) - self.model.now_ms)
            self.model.partition.commit()
            self._report()
            await asyncio.sleep(TICK_S)

    def fail_over(self) -> None:
        self.model.partition.commit()
        self.model.fail_over()

    def cut(self, consumer: Consumer, *, was_silent: bool = False) -> None:
        """Cut the consumer's connection, and let the coordinator notice it."""
        consumer.is_cut = True
        self.model.coordinator.client_gone(consumer, was_silent=was_silent)

    def mend(self, consumer: Consumer) -> None:
        consumer.is_cut, consumer.connection = False, object()

    @property
    def parked(self) -> dict[int, int]:
        """The delivery counts of the parked messages, by offset."""
        found = self.model.partition.state_machine.table.subscriptions[KEY].of(LOG).parked
        return {offset: delivery.count for offset, delivery in found.items()}

    @property
    def is_done(self) -> bool:
        progress = self.model.partition.state_machine.table.subscriptions[KEY].of(LOG)
        return progress.position == self.count and not progress.open

    def send_one_way(self, consumer: Consumer, request: SubscriptionRequest[Any]) -> None:
        """Deliver a request without waiting for its answer."""
        if not consumer.is_cut:
            self._handle(consumer, request, _Exchange(self._loop.create_future()), 1.0)

    def _handle(
        self,
        consumer: Consumer,
        request: SubscriptionRequest[Any],
        exchange: _Exchange,
        left_s: float,
    ) -> None:
        self._env.now_ms = self.model.now_ms
        exchange.fields = decode_fields(encode_fields(request))
        exchange.client = SimpleNamespace(key=consumer)
        exchange.request = SimpleNamespace(ms_left=round(left_s * 1000), fields=exchange.fields)
        self._env.registry.handlers[request.api](exchange)  # type: ignore[arg-type]

    async def ask(
        self, consumer: Consumer, request: SubscriptionRequest[Any], deadline: float, ask_s: float
    ) -> Any:
        """Send a request until it is answered or its deadline has passed, as a client does."""
        is_sent = False
        while self._loop.time() < deadline:
            await asyncio.sleep(TRIP_S)
            if consumer.is_cut:
                await asyncio.sleep(TICK_S)
                continue
            exchange = _Exchange(self._loop.create_future())
            is_sent = True
            try:
                left_s = min(ask_s, deadline - self._loop.time())
                self._handle(consumer, request, exchange, left_s)
                await asyncio.sleep(TRIP_S)
                self.model.partition.commit()
                async with asyncio.timeout_at(min(deadline, self._loop.time() + ask_s)):
                    answer = await exchange.future
                if not consumer.is_cut:
                    return read(request.reply(), decode_fields(encode_fields(answer)))
            except TimeoutError:
                continue
            except AegisError as error:
                if not error.retriable and not isinstance(error, OutcomeUnknown):
                    raise
        raise OutcomeUnknown("nobody answers") if is_sent else RequestTimeout("nobody is there")


class _Exchange:
    fields: list[Any]
    client: Any
    request: Any

    parts = ()

    def __init__(self, future: asyncio.Future[list[Any]]) -> None:
        self.future = future

    def reply(self, fields: list[Any]) -> None:
        if not self.future.done():
            self.future.set_result(fields)

    def refuse(self, error: AegisError) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class _Calls(SubscriptionCalls):
    def __init__(self, world: SubscriptionHarness, consumer: Consumer) -> None:
        metadata = SimpleNamespace(topics={})
        cluster: Any = SimpleNamespace(
            metadata=metadata, unreachable_hint=str, delays=QuotaDelays(), queue_consumers=0
        )
        super().__init__(cluster, *KEY)
        self._world = world
        self._consumer = consumer

    async def ask(
        self, request: SubscriptionRequest[Any], deadline: float, *, ask_s: float = 3.0, parts=()
    ) -> Any:
        assert not parts, "this world has no results of tasks"
        return await self._world.ask(self._consumer, request, deadline, ask_s)

    async def ask_once(self, request: SubscriptionRequest[Any], deadline: float) -> Any:
        """Like a real link, it gives up the request with its connection."""
        asking = asyncio.ensure_future(self._world.ask(self._consumer, request, deadline, math.inf))
        connection = self.connection
        try:
            while connection is not None and self.connection is connection:
                if (await asyncio.wait({asking}, timeout=TICK_S))[0]:
                    return asking.result()
        finally:
            asking.cancel()
        raise OutcomeUnknown("the connection has ended")

    @property
    def connection(self) -> object:
        return None if self._consumer.is_cut else self._consumer.connection

    def send_one_way(self, request: SubscriptionRequest[Any]) -> None:
        self._world.send_one_way(self._consumer, request)


class _Reader:
    """Finds every message of the topic."""

    async def read(self, log: LogId, first: int, end: int, deadline: float) -> list[Record]:
        return [Record(offset, 0, None, None, []) for offset in range(first, end)]


async def _writes_nothing(*_: Any) -> None:
    raise AssertionError("there is no topic for dead letters")


def without_reading_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the scouts. The `SubscriptionHarness` itself reports the messages to the
    coordinator."""

    async def run(_: AheadReader) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(
        AheadReader, "__init__", lambda self, *_, **__: setattr(self, "partitions", ())
    )
    monkeypatch.setattr(
        AheadReader, "assign", lambda self, mine, **_: setattr(self, "partitions", mine)
    )
    monkeypatch.setattr(AheadReader, "run", run)
