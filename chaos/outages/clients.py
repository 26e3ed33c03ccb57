"""The native clients of a run. Each kind has an engine of its own, with the default settings, but
for a timeout that outlasts every fault. An error that its manual does not expect ends the run."""

from __future__ import annotations

import asyncio
import itertools
import time
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import LockLost, MemberFenced, OutcomeUnknown, TransactionAborted
from aegis_cluster.event import Event, EventStore, ExpectedVersion
from aegis_cluster.ids import GROUPS_TOPIC, SUBSCRIPTIONS_TOPIC, TRANSACTIONS_TOPIC
from aegis_cluster.wire.partitioner import partition_for
from chaos.outages.history import WriteHistory, some
from chaos.processes.workloads import key_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence

    from aegis_cluster import ReceivedMessage
    from chaos.outages.pauses import Progress

PARTITIONS: Final = range(3)
BUSY, IDLE, GREETINGS, TRANSFERS, EVENTS = "busy", "idle", "greetings", "transfers", "events"
PAUSE_S: Final = 0.2
POLL_S: Final = 0.5
ABORTS_EVERY: Final = 7
ACK_TIMEOUT: Final = "5s"
"""A message whose delivery was lost comes again after this time."""
EVERYTHING: Final = 1_000_000


class _ChangedMind(Exception):
    """Raised within a transaction to abort it."""


def _key(partition: int) -> str:
    return key_of(partition, len(PARTITIONS))


def _value(number: int) -> str:
    """A unique value, with the time at which it is sent."""
    return f"{number}@{time.monotonic():.6f}"


def _sent_at(value: str) -> float:
    return float(value.rpartition("@")[2])


class Clients:
    """Works from `start` until `stop_writing` and `stop_reading`."""

    def __init__(
        self, stack: AsyncExitStack, addresses: Sequence[str], progress: Progress, timeout_s: float
    ) -> None:
        """stack: closes the engines. addresses: those of the nodes."""
        self._stack = stack
        self._addresses = addresses
        self._progress = progress
        self._timeout_s = timeout_s
        self._history = WriteHistory()
        self._numbers = itertools.count()
        self._writes = self._reads = True
        self._writers: list[asyncio.Task[None]] = []
        self._readers: list[str] = []
        self._committed: dict[str, list[str]] = {}
        """What the reader of transactions has got, by place."""
        self.admin: StreamingEngine

    def _connect(self, first: int = 0) -> StreamingEngine:
        addresses = [*self._addresses[first:], *self._addresses[:first]]
        return StreamingEngine.connect(addresses, request_timeout=self._timeout_s)

    async def _engine(self) -> StreamingEngine:
        return await self._stack.enter_async_context(self._connect())

    async def prepare(self) -> None:
        self.admin = await self._engine()
        for topic in (BUSY, IDLE, GREETINGS, TRANSFERS):
            await self.admin.create_topic(topic, partitions=len(PARTITIONS))
        self._seldom = await self._engine()
        # The topics of the coordinators are created at their first use.
        async with (
            self.admin.subscribe(IDLE, group="first"),
            self.admin.persistent_subscription(IDLE, "first"),
            self.admin.producer(transactional_id="first") as producer,
            producer.transaction(),
        ):
            pass

    async def start(self, tasks: asyncio.TaskGroup) -> None:
        def write(work: Coroutine[Any, Any, None]) -> None:
            self._writers.append(tasks.create_task(work))

        producer, transacting, groups, queues = [await self._engine() for _ in range(4)]
        store = EventStore(await self._engine(), EVENTS, partitions=len(PARTITIONS))
        for partition in PARTITIONS:
            write(self._publish(producer, partition))
            write(self._append(store, _key(partition)))
        for name in await self._spread(TRANSACTIONS_TOPIC, "transfer"):
            write(self._transfer(transacting, name))
        for name in await self._spread(GROUPS_TOPIC, "group"):
            tasks.create_task(self._read_in_group(groups, name))
        for name in await self._spread(SUBSCRIPTIONS_TOPIC, "queue", f"{BUSY}\0"):
            tasks.create_task(self._work_off(queues, name))
        tasks.create_task(self._read_committed(await self._engine()))
        await asyncio.sleep(0)  # they say which lanes they have

    async def _spread(self, topic: str, stem: str, prefix: str = "") -> list[str]:
        """Names whose coordinators are on different nodes. prefix: that of the topic's keys."""
        rows = (await self.admin.cluster.topic(topic, self.admin.deadline(None))).partitions
        names: dict[int, str] = {}
        for name in (f"{stem}-{number}" for number in range(1_000)):
            (node, _), *_ = rows[partition_for(f"{prefix}{name}".encode(), len(rows))].replicas
            names.setdefault(node, name)
        assert len(names) == len(self._addresses), f"not every node leads a part of {topic}"
        return list(names.values())

    # ---- writers

    async def _values(self, client: str, lane: object) -> AsyncIterator[str]:
        """Yield values to write. The caller has written one when it asks for the next."""
        self._progress.expect(client, lane)
        while self._writes:
            value = _value(next(self._numbers))
            yield value
            self._progress.note(client, lane, _sent_at(value))
            await asyncio.sleep(PAUSE_S)

    async def _put(self, engine: StreamingEngine, topic: str, partition: int, value: str) -> None:
        await engine.publish(topic, value, key=_key(partition))
        self._history.written[f"{topic}/{partition}"].append(value)

    async def _publish(self, engine: StreamingEngine, partition: int) -> None:
        async for value in self._values("producer", partition):
            await self._put(engine, BUSY, partition, value)

    async def _append(self, store: EventStore, stream: str) -> None:
        written = self._history.written[f"stream {stream}"]
        async for value in self._values("event append", stream):
            version = len(written) - 1 if written else ExpectedVersion.NO_STREAM
            await store.append(stream, Event("Noted", {"value": value}), expected_version=version)
            written.append(value)

    async def _transfer(self, engine: StreamingEngine, name: str) -> None:
        async with engine.producer(transactional_id=name) as producer:
            attempts = itertools.count(1)
            async for value in self._values("transaction", name):
                for attempt in attempts:
                    with suppress(_ChangedMind, TransactionAborted):
                        sent = f"{name} {attempt} {value}"
                        async with producer.transaction() as tx:
                            sends = [
                                await tx.send(TRANSFERS, sent, key=_key(n)) for n in PARTITIONS
                            ]
                            if attempt % ABORTS_EVERY == 0:
                                await asyncio.gather(*sends)
                                raise _ChangedMind
                        break
                for partition in PARTITIONS:
                    self._history.written[f"{TRANSFERS}/{partition} {name}"].append(sent)

    # ---- readers

    def _begin_reading(self, client: str, reader: str) -> None:
        self._readers.append(reader)
        for partition in PARTITIONS:
            self._progress.expect(client, f"{reader}/{partition}")

    async def _settle(
        self,
        client: str,
        reader: str,
        messages: Sequence[ReceivedMessage[Any]],
        settle: Callable[[], Awaitable[object]],
    ) -> None:
        values = [message.payload for message in messages]
        self._history.delivered(reader, values)
        if not messages:
            return
        try:
            await settle()
        except LockLost, MemberFenced:
            return  # they come again
        except OutcomeUnknown as error:
            if not isinstance(error.__cause__, MemberFenced):
                raise
            # A reply was lost, and the member was excluded before it could ask again.
            self._history.in_doubt(reader, values)
            return
        self._history.settled(reader, values)
        for received in messages:
            self._progress.note(
                client, f"{reader}/{received.partition}", _sent_at(received.payload)
            )

    async def _read_in_group(self, engine: StreamingEngine, name: str) -> None:
        self._begin_reading("group", name)
        async with engine.subscribe(BUSY, group=name, start="earliest") as member:
            while self._reads:
                await self._settle("group", name, await member.poll(timeout=POLL_S), member.commit)

    async def _work_off(self, engine: StreamingEngine, name: str) -> None:
        self._begin_reading("queue", name)
        options: dict[str, Any] = {"start": "earliest", "ack_timeout": ACK_TIMEOUT}
        async with engine.persistent_subscription(BUSY, name, **options) as queue:
            while self._reads:
                messages = await queue.poll(timeout=POLL_S)

                async def ack(messages: Any = messages) -> None:
                    await queue.ack(messages)

                await self._settle("queue", name, messages, ack)

    async def _read_committed(self, engine: StreamingEngine) -> None:
        for partition in PARTITIONS:
            self._progress.expect("committed reader", partition)
        async with engine.subscribe(TRANSFERS, start="earliest") as reader:
            while self._reads:
                for message in await reader.poll(timeout=POLL_S):
                    place = f"{TRANSFERS}/{message.partition} {message.payload.split()[0]}"
                    self._committed.setdefault(place, []).append(message.payload)
                    self._progress.note(
                        "committed reader", message.partition, _sent_at(message.payload)
                    )

    # ---- what is done once in each fault

    def errands(self, victim: int) -> dict[str, Coroutine[Any, Any, None]]:
        """victim: the place of the faulty node among the addresses. The new client begins there."""

        async def put_everywhere(engine: StreamingEngine, topic: str) -> None:
            value = _value(next(self._numbers))
            await asyncio.gather(*(self._put(engine, topic, n, value) for n in PARTITIONS))

        async def arrive() -> None:
            async with self._connect(victim) as engine:
                await put_everywhere(engine, GREETINGS)

        return {
            "idle partition": put_everywhere(self._seldom, IDLE),
            "controller": self.admin.create_topic(f"new-{next(self._numbers)}", partitions=1),
            "new client": arrive(),
        }

    # ---- the end

    async def stop_writing(self) -> None:
        self._writes = False
        await asyncio.gather(*self._writers)

    def unread(self) -> list[str]:
        """A sentence for each reader that has not got all that was written."""
        history, places = self._history, [f"{BUSY}/{partition}" for partition in PARTITIONS]
        lacking = {reader: history.unread(reader, places) for reader in self._readers}
        for place, values in history.written.items():
            if place.startswith(TRANSFERS):
                got = set(self._committed.get(place, ()))
                lacking[f"the reader of {place}"] = [value for value in values if value not in got]
        return [f"{who} has not got {some(values)}" for who, values in lacking.items() if values]

    def stop_reading(self) -> None:
        self._reads = False

    async def problems(self) -> list[str]:
        """Compare what was acknowledged with what is stored."""
        found = dict(self._committed)
        for topic in (BUSY, IDLE, GREETINGS):
            stored = await self.admin.history(topic, EVERYTHING)
            for record in sorted(stored, key=lambda message: message.offset):
                found.setdefault(f"{topic}/{record.partition}", []).append(record.payload)
        store = EventStore(self.admin, EVENTS)
        for stream in map(_key, PARTITIONS):
            found[f"stream {stream}"] = [event.data["value"] for event in await store.load(stream)]
        return list(self._history.problems(found))
