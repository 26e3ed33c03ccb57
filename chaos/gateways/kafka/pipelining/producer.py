"""A producer that has five requests in flight, and recovers as librdkafka or Java does.

Both repeat failed batches from the oldest on, and ask for leaders only after a failure or when
their metadata is old. They differ in this:

- librdkafka sends one batch in a request. After a failure or a change of leader, it waits for all
  answers of the partition. An acknowledgement counts for all earlier batches. Told of a gap before
  a later batch, it raises its epoch, and numbers the batches of all partitions anew.
- Java sends a batch of each partition in a request. It repeats a batch when that is the oldest, and
  sends new ones at any time, also to a new leader.

A gap before the oldest batch is fatal. No batch expires, so each has to be acknowledged at last.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import closing, suppress
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import cluster, records
from aegis_cluster.kafka.messages.transactions import InitProducerIdRequest
from aegis_cluster.testing.simulator.gateways import KAFKA_PORT
from aegis_cluster.testing.verdicts.history import Outcome
from aegis_cluster.wire.batch import encode_batch
from chaos.gateways.kafka.requests.conversation import (
    FAULTS,
    FIRST_PROTOCOL,
    PipelinedConnection,
    WrongAnswer,
)

if TYPE_CHECKING:
    from aegis_cluster.kafka.messages.base import KafkaRequest
    from aegis_cluster.testing.verdicts.history import Write
    from chaos.gateways.kafka.requests.conversation import R
    from chaos.gateways.workload import GatewayWorkload

IN_FLIGHT_MAX: Final = 5
BACKOFF_S: Final = 0.1
CONNECT_S: Final = 1.0
REQUEST_S: Final = 30.0
"""As in both clients. So a gateway that does not answer stops a producer for long."""
BROKEN: Final = (OSError, EOFError)


class Style(Enum):
    LIBRDKAFKA = "librdkafka"
    JAVA = "Java"
    PLAIN = "librdkafka without idempotence"


@dataclass(eq=False)
class Batch:
    """sequence: -1 until it is sent in the present epoch."""

    write: Write
    sequence: int = -1
    is_in_flight: bool = False


@dataclass
class Queue:
    """The batches of a partition that are not acknowledged, the oldest first."""

    batches: list[Batch] = field(default_factory=list)
    host: str | None = None
    leader_epoch: int = -1
    next_sequence: int = 0
    retry_at: float = 0.0
    must_drain: bool = False

    @property
    def is_in_flight(self) -> bool:
        return any(batch.is_in_flight for batch in self.batches)


async def dial(host: str, answer_s: float = REQUEST_S) -> PipelinedConnection:
    async with asyncio.timeout(CONNECT_S):
        opened = await asyncio.open_connection(host, KAFKA_PORT)
    return PipelinedConnection(*opened, FIRST_PROTOCOL, answer_s)


async def ask_any(workload: GatewayWorkload, request: KafkaRequest[R]) -> R:
    """Ask one gateway after the other, until one answers."""
    while True:
        with suppress(*BROKEN), closing(await dial(workload.some_host(), 2 * CONNECT_S)) as line:
            line.send(request)
            response: R = await line.receive_any()
            return response
        await asyncio.sleep(BACKOFF_S)


async def leaders_of(workload: GatewayWorkload, topic: str) -> dict[int, tuple[str, int]]:
    """The host and the leader epoch of each partition that has a leader."""
    wanted = cluster.MetadataRequest([cluster.MetadataRequestTopic(name=topic)], False)
    response = await ask_any(workload, wanted)
    hosts = {broker.node_id: broker.host for broker in response.brokers}
    return {
        row.partition_index: (hosts[row.leader_id], row.leader_epoch)
        for row in response.topics[0].partitions
        if row.leader_id in hosts
    }


def request_of(topic: str, batches: dict[int, bytes], acks: int = -1) -> records.ProduceRequest:
    rows = [records.PartitionProduceData(at, memoryview(data)) for at, data in batches.items()]
    topics = [records.TopicProduceData(topic, rows)]
    return records.ProduceRequest(None, acks, round(REQUEST_S * 1_000), topics)


def packed(write: Write, **producer: Any) -> bytes:
    return encode_batch([(1, None, value, []) for value in write.values], **producer)


class PipeliningProducer:
    """`run` it beside calls of `send`. It raises `WrongAnswer` where the client would give up."""

    def __init__(
        self, workload: GatewayWorkload, topic: str, partitions: int, style: Style
    ) -> None:
        self._workload = workload
        self._topic = topic
        self._style = style
        self._queues = [Queue() for _ in range(partitions)]
        self._producer_id, self._epoch = -1, 0
        self._raises_epoch = False
        self._loop = asyncio.get_running_loop()
        self._metadata_s = workload.rng.choice((0.3, 300.0))
        self._doubts_leaders = asyncio.Event()
        self._news = {node.name: asyncio.Event() for node in workload.nodes}
        """For each broker, whether there may be something to send."""

    def send(self, write: Write) -> None:
        self._queues[write.partition].batches.append(Batch(write))
        self._wake()

    @property
    def is_flushed(self) -> bool:
        return not any(queue.batches for queue in self._queues)

    async def run(self) -> None:
        while self._style is not Style.PLAIN and self._producer_id < 0:
            response = await ask_any(self._workload, InitProducerIdRequest(None))
            self._producer_id = -1 if response.error_code else response.producer_id
            await asyncio.sleep(BACKOFF_S)
        await asyncio.gather(self._follow_leaders(), *map(self._serve, self._news))

    def _wake(self) -> None:
        for news in self._news.values():
            news.set()

    async def _follow_leaders(self) -> None:
        while True:
            self._doubts_leaders.clear()
            leaders = await leaders_of(self._workload, self._topic)
            for partition, (host, epoch) in leaders.items():
                queue = self._queues[partition]
                if epoch >= queue.leader_epoch:
                    queue.must_drain |= host != queue.host
                    queue.host, queue.leader_epoch = host, epoch
            self._wake()
            await asyncio.sleep(BACKOFF_S)
            if len(leaders) == len(self._queues):
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._doubts_leaders.wait(), self._metadata_s)

    # ---- one broker

    async def _serve(self, host: str) -> None:
        while True:
            while not any(queue.host == host and queue.batches for queue in self._queues):
                await self._news[host].wait()
                self._news[host].clear()
            requests: deque[list[Batch]] = deque()
            with suppress(*BROKEN), closing(await dial(host)) as line:
                sent = asyncio.Semaphore(0)
                async with background_tasks(self._send_on(host, line, requests, sent)):
                    while await sent.acquire():
                        response = await line.receive_any()
                        rows = response.responses[0].partition_responses
                        for batch, row in zip(requests.popleft(), rows, strict=True):
                            self._answered(batch, ErrorCode(row.error_code), row.base_offset)
                        self._wake()
            for batches in requests:
                for batch in batches:
                    self._repeat(batch)
            self._doubts_leaders.set()
            await asyncio.sleep(BACKOFF_S)

    async def _send_on(
        self,
        host: str,
        line: PipelinedConnection,
        requests: deque[list[Batch]],
        sent: asyncio.Semaphore,
    ) -> None:
        while True:
            self._news[host].clear()
            while len(requests) < IN_FLIGHT_MAX and (batches := self._take(host)):
                data = {batch.write.partition: self._packed(batch) for batch in batches}
                line.send(request_of(self._topic, data))
                requests.append(batches)
                sent.release()
            await self._news[host].wait()

    def _take(self, host: str) -> list[Batch]:
        """The batches for the next request."""
        if self._raises_epoch and not self._raise_epoch():
            return []
        ready = [self._next_of(queue) for queue in self._queues if queue.host == host]
        batches = [batch for batch in ready if batch is not None]
        if self._style is not Style.JAVA:
            del batches[1:]
        for batch in batches:
            queue, batch.is_in_flight = self._queues[batch.write.partition], True
            if batch.sequence < 0:
                batch.sequence = queue.next_sequence
                queue.next_sequence += len(batch.write.values)
        return batches

    def _next_of(self, queue: Queue) -> Batch | None:
        batch = next((batch for batch in queue.batches if not batch.is_in_flight), None)
        if batch is None or self._loop.time() < queue.retry_at:
            return None
        if self._style is Style.JAVA:
            return batch if batch.sequence < 0 or batch is queue.batches[0] else None
        queue.must_drain = queue.must_drain and queue.is_in_flight
        return None if queue.must_drain else batch

    def _packed(self, batch: Batch) -> bytes:
        if self._style is Style.PLAIN:
            return packed(batch.write)
        return packed(
            batch.write,
            producer_id=self._producer_id,
            producer_epoch=self._epoch,
            base_sequence=batch.sequence,
        )

    # ---- answers

    def _answered(self, batch: Batch, code: ErrorCode, offset: int) -> None:
        queue = self._queues[batch.write.partition]
        if code is ErrorCode.NONE:
            batch.write.base_offset, place = offset, queue.batches.index(batch)
            first = 0 if self._style is Style.LIBRDKAFKA else place
            for stored in queue.batches[first : place + 1]:
                stored.write.outcome, stored.write.ended_us = Outcome.OK, self._workload.now_us
            del queue.batches[first : place + 1]
            return
        if code is ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER and batch is not queue.batches[0]:
            self._raises_epoch |= self._style is Style.LIBRDKAFKA
        elif code not in FAULTS:
            raise WrongAnswer(f"{self._style.value} gives up at {code.name} for {batch.write}")
        if code in (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION):
            self._doubts_leaders.set()
        self._repeat(batch)

    def _repeat(self, batch: Batch) -> None:
        queue = self._queues[batch.write.partition]
        batch.is_in_flight, queue.must_drain = False, True
        queue.retry_at = self._loop.time() + BACKOFF_S
        self._loop.call_later(1.01 * BACKOFF_S, self._wake)

    def _raise_epoch(self) -> bool:
        """Number all batches anew, once none is in flight. Returns whether that has happened."""
        if any(queue.is_in_flight for queue in self._queues):
            return False
        self._epoch, self._raises_epoch = self._epoch + 1, False
        for queue in self._queues:
            queue.next_sequence = 0
            for batch in queue.batches:
                batch.sequence = -1
        self._wake()
        return True
