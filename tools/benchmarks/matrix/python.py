"""The Python API: blocking or with asyncio, on a cluster or in a directory."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any

from aegis_cluster import StreamingEngine, sync
from aegis_cluster.event import Event, EventStore
from tools.benchmarks.matrix.base import CALLS_MIN, QUERY, SQL_COPIES, Interface, new_name

if TYPE_CHECKING:
    from contextlib import ExitStack

    from tools.benchmarks.matrix.base import Call, Tickets


def events_of(tickets: Tickets) -> list[Event]:
    return [Event("Opened", ticket) for ticket in tickets]


def counted(table: Any) -> int:
    return sum(table["n"].to_pylist())


class Prepared(Interface):
    """An interface whose topics and streams the blocking API prepares."""

    def __init__(self, address: str, opened: ExitStack) -> None:
        super().__init__(address, opened)
        self.engine = opened.enter_context(self._engine())
        self.store = sync.EventStore(self.engine)

    def _engine(self) -> sync.StreamingEngine:
        return sync.StreamingEngine.connect(self.address)

    def topic_with(self, tickets: Tickets) -> str:
        self.engine.create_topic(topic := new_name(), partitions=1)
        self.engine.publish_many(topic, tickets)
        return topic

    def stream_with(self, tickets: Tickets) -> str:
        self.store.append(stream := new_name(), events_of(tickets))
        return stream


class Blocking(Prepared):
    def publish(self, tickets: Tickets) -> Call:
        topic = self.topic_with([])
        if len(tickets) == 1:
            return lambda: int(self.engine.publish(topic, tickets[0]).offset >= 0)
        return lambda: sum(batch.count for batch in self.engine.publish_many(topic, tickets))

    def read(self, tickets: Tickets) -> Call:
        topic = self.topic_with(tickets)
        return lambda: len([it.payload for it in self.engine.history(topic, len(tickets))])

    def append(self, tickets: Tickets) -> Call:
        return lambda: self.store.append(new_name(), events_of(tickets)).version + 1

    def load(self, tickets: Tickets) -> Call:
        stream = self.stream_with(tickets)
        return lambda: len([event.data for event in self.store.load(stream)])

    def enqueue(self, tickets: Tickets) -> Call:
        topic = self.topic_with([])
        return lambda: bool(self.engine.enqueue(topic, tickets).id) * len(tickets)

    def sql(self, tickets: Tickets) -> Call:
        query = QUERY.format(self.topic_with(tickets * SQL_COPIES))
        return lambda: counted(self.engine.sql(query))


class Embedded(Blocking):
    def _engine(self) -> sync.StreamingEngine:
        return sync.StreamingEngine.open(self.address)


class Asyncio(Prepared):
    def __init__(self, address: str, opened: ExitStack) -> None:
        super().__init__(address, opened)
        self._run = opened.enter_context(asyncio.Runner()).run
        self._async = StreamingEngine.connect(address)
        self._run(self._async.start())
        opened.callback(lambda: self._run(self._async.close()))
        self._store = EventStore(self._async)

    def repeat(self, call: Call, seconds: float) -> list[tuple[int, float]]:
        async def work() -> list[tuple[int, float]]:
            done: list[tuple[int, float]] = []
            until = time.perf_counter() + seconds
            while (begun := time.perf_counter()) < until or len(done) <= CALLS_MIN:
                done.append((await call(), time.perf_counter() - begun))
            return done

        return self._run(work())

    def publish(self, tickets: Tickets) -> Call:
        async def call() -> int:
            if len(tickets) == 1:
                return int((await self._async.publish(topic, tickets[0])).offset >= 0)
            return sum(batch.count for batch in await self._async.publish_many(topic, tickets))

        topic = self.topic_with([])
        return call

    def read(self, tickets: Tickets) -> Call:
        async def call() -> int:
            return len([it.payload for it in await self._async.history(topic, len(tickets))])

        topic = self.topic_with(tickets)
        return call

    def append(self, tickets: Tickets) -> Call:
        async def call() -> int:
            return (await self._store.append(new_name(), events_of(tickets))).version + 1

        return call

    def load(self, tickets: Tickets) -> Call:
        async def call() -> int:
            return len([event.data for event in await self._store.load(stream)])

        stream = self.stream_with(tickets)
        return call

    def enqueue(self, tickets: Tickets) -> Call:
        async def call() -> int:
            return bool((await self._async.enqueue(topic, tickets)).id) * len(tickets)

        topic = self.topic_with([])
        return call

    def sql(self, tickets: Tickets) -> Call:
        async def call() -> int:
            return counted(await self._async.sql(query))

        query = QUERY.format(self.topic_with(tickets * SQL_COPIES))
        return call
