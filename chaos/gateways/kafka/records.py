"""Idempotent producers write records with keys, and consumers read them with small limits.

The rule it protects: Kafka's clients get what ours get (`verdicts.checkers`), each record arrives
as it was sent, and offsets are found by their times. A compacted topic loses only replaced records.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aiokafka import TopicPartition, errors

from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.client.message import to_ms
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.testing.verdicts import checkers
from aegis_cluster.testing.verdicts.history import History, Outcome, Read, Watermark, Write
from aegis_cluster.wire.partitioner import partition_for
from chaos.gateways.kafka.clients import EVERYTHING, KafkaWorkload

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.engine import StreamingEngine

WRITERS: Final = 2
READERS: Final = 2
KEYS: Final = 6
NAME: Final = "name"
"""The header by which the history knows a record, since a tombstone has no value."""


class Sent(NamedTuple):
    """A record, as its producer has given it."""

    key: bytes
    value: bytes | None
    time_ms: int
    headers: tuple[tuple[str, bytes], ...]


class Lookup(NamedTuple):
    """A look-up of the first record of a time. answer: its offset and time."""

    partition: int
    time_ms: int
    asked_us: int
    answer: tuple[int, int] | None


class KafkaRecords(KafkaWorkload):
    """Writers, readers from the beginning, and a client that asks for offsets."""

    topic = "kafka-records"
    cleanup = "delete"
    value_bytes_max = 60
    tombstones = 0.05

    async def prepare(self, engine: StreamingEngine) -> None:
        count = self.rng.choice((1, 2, 4))
        self._partitions = [TopicPartition(self.topic, number) for number in range(count)]
        config = TopicConfig(partitions=count, retention="unlimited", cleanup=self.cleanup)
        await engine.create_topic(self.topic, config)

    def begin(self) -> None:
        self._history = History()
        self._sent: dict[bytes, Sent] = {}
        self._lookups: list[Lookup] = []
        self._numbers = itertools.count(1)
        self._ends: dict[int, int] | None = None
        """Where readers stop, once nobody writes."""
        for number in range(WRITERS):
            self.keep_running(f"writer-{number}", self._write)
        for number in range(READERS):
            self.keep_running(f"reader-{number}", self._read)
        self.keep_running("asker", self._ask)

    # ---- writing

    async def _write(self) -> None:
        number, rng = next(self._numbers), self.rng
        async with self.producer(
            enable_idempotence=True,
            compression_type=rng.choice((None, None, "gzip")),
            linger_ms=rng.choice((0, 20)),
            max_batch_size=rng.choice((300, 16_384)),
        ) as producer:
            while True:
                sent = [await self._send(producer, number) for _ in range(rng.choice((1, 2, 6)))]
                await asyncio.gather(*sent)
                if self.have_faults_ended:
                    return
                await asyncio.sleep(rng.random() / 3)

    async def _send(self, producer: Any, number: int) -> asyncio.Future[Any]:
        rng, name = self.rng, b"%d" % len(self._sent)
        value = name + rng.randbytes(rng.randrange(self.value_bytes_max))
        sent = self._sent[name] = Sent(
            key=b"key-%d" % rng.randrange(KEYS),
            value=None if rng.random() < self.tombstones else value,
            time_ms=self._some_time_ms(),
            headers=((NAME, name), ("empty", b""), ("more", b"\xff"))[: rng.randint(1, 3)],
        )
        write = Write(number, partition_for(sent.key, len(self._partitions)), (name,), self.now_us)
        self._history.writes.append(write)

        def ended(future: asyncio.Future[Any]) -> None:
            write.outcome, write.ended_us = Outcome.UNKNOWN, self.now_us
            if not future.cancelled() and future.exception() is None:
                stored = future.result()
                write.outcome, write.base_offset = Outcome.OK, stored.offset
                if stored.partition != write.partition or stored.timestamp_type:
                    self.report_violation(
                        f"{sent} belongs to partition {write.partition}, and is {stored}"
                    )

        future: asyncio.Future[Any] = await producer.send(
            self.topic, sent.value, sent.key, timestamp_ms=sent.time_ms, headers=list(sent.headers)
        )
        future.add_done_callback(ended)
        return future

    def _some_time_ms(self) -> int:
        """A recent time. It is coarse, so that many records have the same."""
        return (int(time.time() * 10) - self.rng.randrange(10)) * 100

    # ---- reading

    async def _read(self) -> None:
        number = next(self._numbers)
        isolation = self.rng.choice(("read_committed", "read_uncommitted"))
        async with self.consumer(isolation_level=isolation, **self.fetch_limits()) as consumer:
            consumer.assign(self._partitions)
            reached = dict.fromkeys(range(len(self._partitions)), 0)
            while self._ends is None or any(reached[at] < end for at, end in self._ends.items()):
                for source, records in (await consumer.getmany(timeout_ms=500)).items():
                    for record in records:
                        self._received(number, record)
                    reached[source.partition] = end = records[-1].offset + 1
                    mark = consumer.highwater(source)
                    self._mark(number, source.partition, mark, self.now_us, linearizable=False)
                    if mark < end:
                        self.report_violation(
                            f"a fetch has {source}@{end - 1}, and says it ends at {mark}"
                        )
                if self._ends is None:  # so that a fetch finds several batches
                    await asyncio.sleep(self.rng.choice((0, 0.1, 0.6)))

    def _received(self, reader: int, record: Any) -> None:
        name = dict(record.headers).get(NAME, b"")
        seen = Sent(record.key, record.value, record.timestamp, record.headers)
        if seen != self._sent.get(name) or record.timestamp_type:
            self.report_violation(
                f"{self._sent.get(name)} was sent, and reader {reader} got {record}"
            )
        self._history.reads.append(Read(reader, record.partition, record.offset, name, self.now_us))

    def _mark(self, who: int, partition: int, end: int, at_us: int, *, linearizable: bool) -> None:
        mark = Watermark(who, partition, end, at_us, self.now_us, linearizable)
        self._history.watermarks.append(mark)

    async def _ask(self) -> None:
        number = next(self._numbers)
        async with self.consumer() as consumer:
            while self._ends is None:
                asked_us = self.now_us
                for source, end in (await consumer.end_offsets(self._partitions)).items():
                    self._mark(number, source.partition, end, asked_us, linearizable=True)
                source, time_ms = self.rng.choice(self._partitions), self._some_time_ms()
                asked_us = self.now_us
                answer = (await consumer.offsets_for_times({source: time_ms}))[source]
                self._lookups.append(Lookup(source.partition, time_ms, asked_us, answer))
                await asyncio.sleep(self.rng.random())

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(
            lambda: not any(name.startswith("writer") for name in self.running_programs)
        )
        stored = await engine.history(self.topic, EVERYTHING)
        self._ends = {source.partition: 0 for source in self._partitions}
        for message in stored:
            self._ends[message.partition] = max(self._ends[message.partition], message.offset + 1)
        self.keep_running("last reader", self._read)
        await self.until(lambda: not self.running_programs)
        stored = await engine.history(self.topic, EVERYTHING)
        self._history.final = {source.partition: [] for source in self._partitions}
        for message in sorted(stored, key=lambda message: message.offset):
            self._history.final[message.partition].append((message.offset, self._name_of(message)))
        self.problems += self._check()
        self.counts |= {"kafka_sent": len(self._sent), "kafka_stored": len(stored)}

    def _name_of(self, message: ReceivedMessage) -> bytes:
        name = str(message.headers.get(NAME)).encode()
        sent = self._sent.get(name)
        seen = (
            message.payload,
            message.timestamp and to_ms(message.timestamp),
            len(message.headers),
        )
        if sent is None or seen != (sent.value, sent.time_ms, len(sent.headers)):
            self.report_violation(f"{sent} was sent, and our own client reads {message}")
        return name

    def _check(self) -> Iterable[str]:
        return [*checkers.check_history(self._history), *self._ends_too_far(), *self._wrong_times()]

    def _ends_too_far(self) -> Iterator[str]:
        for mark in self._history.watermarks:
            end = max((at + 1 for at, _ in self._history.final[mark.partition]), default=0)
            if mark.offset > end:
                yield f"partition {mark.partition} ends at {end}, and was said to at {mark.offset}"

    def _wrong_times(self) -> Iterator[str]:
        acknowledged_us = {
            write.values[0]: write.ended_us
            for write in self._history.writes
            if write.outcome is Outcome.OK
        }
        for asked in self._lookups:
            right, since_us = None, self.now_us
            for offset, name in self._history.final[asked.partition]:
                if name in self._sent and self._sent[name].time_ms >= asked.time_ms:
                    right = right or (offset, self._sent[name].time_ms)
                    since_us = min(since_us, acknowledged_us.get(name, since_us))
            if asked.answer != right and (asked.answer is not None or since_us < asked.asked_us):
                yield f"the answer to {asked} is {right}"


class KafkaTables(KafkaRecords):
    """The same in a topic that is compacted meanwhile, and that refuses records without a key."""

    topic = "kafka-tables"
    cleanup = "compact"
    value_bytes_max = 1_000
    tombstones = 0.2
    knobs = ((compaction, "EVERY_MS", 300), (compaction, "SEGMENT_BYTES", 2_048))

    def begin(self) -> None:
        super().begin()
        self.keep_running("writer without a key", self._write_without_a_key)

    async def _write_without_a_key(self) -> None:
        async with self.producer(linger_ms=20) as producer:
            batch = [
                await producer.send(self.topic, b"refused", key, partition=0)
                for key in (b"key-0", None)
            ]
            try:
                await asyncio.gather(*batch)
            except errors.BrokerResponseError as error:
                if error.retriable:
                    raise
            else:
                self.report_violation("a compacted topic has taken a record without a key")

    def _check(self) -> Iterable[str]:
        kept = (
            checkers.inconsistent_offsets,
            checkers.duplicate,
            checkers.aborted_read,
            checkers.nonmonotonic_send,
            checkers.stale_read,
        )
        problems = [what for check in kept for what in check(self._history)]
        return [*problems, *self._ends_too_far(), *self._losses()]

    def _losses(self) -> Iterator[str]:
        """A reader may only miss a record that compaction has removed, and that only a replaced
        one. It gets the others in order."""
        history = self._history
        final = [(at, *row) for at, rows in history.final.items() for row in rows]
        latest = {self._sent[name].key: offset for _, offset, name in final if name in self._sent}
        for write in history.writes:
            key = self._sent[write.values[0]].key
            if write.outcome is Outcome.OK and latest.get(key, -1) < write.base_offset:
                yield f"{write.partition}@{write.base_offset}, the last record of {key!r}, is lost"
        newest = [(partition_for(key, len(self._partitions)), at) for key, at in latest.items()]
        last: dict[tuple[int, int], int] = {}
        for read in history.reads:
            before = last.get((read.reader, read.partition), -1)
            last[read.reader, read.partition] = read.offset
            missed = [at for where, at in newest if where == read.partition and before < at]
            if read.offset <= before or min(missed, default=read.offset) < read.offset:
                yield f"reader {read.reader} got {read.partition}@{read.offset} after @{before}"
