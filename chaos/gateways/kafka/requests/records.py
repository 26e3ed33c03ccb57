"""Conversations about writes and reads."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import records
from aegis_cluster.kafka.messages.transactions import InitProducerIdRequest
from aegis_cluster.kafka.records.offsets import EARLIEST, LATEST, NEWEST_TIME
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.layout import BATCH_UNCOVERED_BYTES
from chaos.gateways.kafka.requests.conversation import (
    MISSING,
    Conversation,
    batch,
    batches_of,
    codes_in,
    expect,
    in_time,
    offsets_of,
    partitions_of,
)

if TYPE_CHECKING:
    from aegis_cluster.wire.batch import Row
    from chaos.gateways.kafka.requests.conversation import PipelinedConnection

TIMES: Final = ((30, 10, 20), (20,), (40, 90, 50), (60, 90), (70,))
"""The times of the records in each batch that is read. They go back, too."""
WAIT_MS: Final = 300


class Writes(Conversation):
    """Batches are stored in the order of their requests, once, and only if they are whole."""

    async def run(self) -> None:
        network = self.workload.nodes[0].network
        await self.workload.until(lambda: not network.faults.reordering)  # which TCP never does
        self._host, self._led = await self.leader()
        line = await self.dial(self._host)
        ids = [(await line.ask("an id", InitProducerIdRequest(None))).producer_id for _ in range(2)]
        expect("two producers have one id", ids[0] == ids[1], False)
        await self._in_sequence(line, ids[0])
        await self._behind_a_refused_first_batch(line, ids[1])
        await self._without_a_producer(line)
        expect("the end", await self.offset_at(line, self._led[0], LATEST), 16)

    async def _write(
        self, line: PipelinedConnection, what: str, data: bytes, *codes: ErrorCode
    ) -> int:
        request, version = self.write({self._led[0]: data}), self.rng.randint(3, 9)
        return offsets_of(await line.ask(what, request, *codes, version=version))[0]

    async def _in_sequence(self, line: PipelinedConnection, producer: int) -> None:
        def numbered(sequence: int, epoch: int = 0) -> bytes:
            return batch(1, 2, producer_id=producer, producer_epoch=epoch, base_sequence=sequence)

        for sequence in range(0, 10, 2):  # the first ones wait for the gateway's route
            line.send(self.write({self._led[0]: numbered(sequence)}))
            await asyncio.sleep(self.rng.choice((0, 0, 0.001)))
        offsets = [offsets_of(await line.receive("five batches at once"))[0] for _ in range(5)]
        expect("five batches at once", offsets, [0, 2, 4, 6, 8])
        write = partial(self._write, line)
        expect("a repeated batch", await write("a repeated batch", numbered(4)), 4)
        other: list[Row] = [(1, b"key", b"other", [])] * 2
        reused = encode_batch(other, producer_id=producer, producer_epoch=0, base_sequence=4)
        await write("other records as a repeat", reused, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER)
        await write("a gap", numbered(12), ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER)
        expect("the next epoch", await write("the next epoch", numbered(0, 1)), 10)
        await write("the last epoch", numbered(10), ErrorCode.INVALID_PRODUCER_EPOCH)

    async def _behind_a_refused_first_batch(self, line: PipelinedConnection, producer: int) -> None:
        first, second = (
            batch(1, producer_id=producer, producer_epoch=0, base_sequence=at) for at in (0, 1)
        )
        for data in (first[:-1] + b"\xff", second):
            line.send(self.write({self._led[0]: data}))
        await line.receive("a damaged batch", ErrorCode.CORRUPT_MESSAGE)
        expect("it is not overtaken", any(codes_in(await line.receive_any())), True)
        # The partition may have forgotten a producer, which goes on with its numbers.
        other = await self.dial(self._host)
        stored = await other.insist("an unknown producer", self.write({self._led[0]: second}))
        expect("an unknown producer", offsets_of(stored), [12])

    async def _without_a_producer(self, line: PipelinedConnection) -> None:
        first = self._led[0]
        await self._write(line, "half a batch", batch(1)[:30], ErrorCode.INVALID_RECORD)
        wrong = self.write({first: batch(1)}, acks=2)
        await line.ask("acks=2", wrong, ErrorCode.INVALID_REQUIRED_ACKS)
        await self._write(line, "no producer", batch(1, producer_epoch=0, base_sequence=0))
        line.send(self.write({first: batch(1)}, acks=0))
        several = self.write(dict.fromkeys([MISSING, *self._led], batch(1)), acks=1)
        response = await line.ask("several", several, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        expect("several partitions", offsets_of(response), [-1, 15, *[0] * (len(self._led) - 1)])


class Reads(Conversation):
    """A fetch has the batches from its offset on, within its limits, and waits as it is told."""

    async def run(self) -> None:
        self._host, self._led = await self.leader()
        self._line = line = await self.dial(self._host)
        self._stored: dict[int, bytes] = {}
        for times in TIMES:
            response = await line.ask(
                "a write", self.write(dict.fromkeys(self._led, batch(*times)))
            )
            self._stored[offsets_of(response)[0]] = batch(*times)
        self._end = sum(map(len, TIMES))
        await self._within_limits()
        await self._by_time()
        await self._waiting()
        await self._out_of_range()

    async def _within_limits(self) -> None:
        rng, sizes = self.rng, (1, 100, 200, 300, 1 << 20)
        for _ in range(8):
            offsets = {at: rng.randrange(self._end) for at in rng.sample(self._led, len(self._led))}
            await self._fetch(offsets, rng.choice(sizes), rng.choice(sizes))
        whole = sum(map(len, self._stored.values()))
        for more in (100, 270):  # room for a later batch of the second partition, not for the next
            await self._fetch(dict.fromkeys(self._led, 0), whole + 1_000, whole + more)

    async def _fetch(self, offsets: dict[int, int], each: int, most: int) -> None:
        """each, most: the limits in bytes for a partition, and for all of them."""
        request = self.read(offsets, each, max_bytes=most, isolation_level=self.rng.randrange(2))
        response = await self._line.ask("a fetch", request, version=self.rng.randint(5, 12))
        answers, sent = partitions_of(response), 0
        expect("partitions", [answer.partition_index for answer in answers], list(offsets))
        for answer in answers:
            ends = (answer.log_start_offset, answer.last_stable_offset, answer.high_watermark)
            expect("the ends in a fetch", ends, (0, self._end, self._end))
            lengths = self._lengths(answer, offsets[answer.partition_index])
            expect("nobody gets a batch", not (sent or lengths), False)
            if sent or len(lengths) > 1:  # the very first batch may be larger
                fits = not lengths or sum(lengths) <= min(each, most - sent)
                expect(f"{lengths} after {sent} bytes fit {each} and {most}", fits, True)
            sent += sum(lengths)

    def _lengths(self, fetched: records.PartitionData, offset: int) -> list[int]:
        """The sizes of the batches, which are the stored ones from this offset on."""
        batches, first = batches_of(fetched), max(at for at in self._stored if at <= offset)
        right = [at for at in self._stored if at >= first][: len(batches)]
        expect(f"the batches from offset {offset} on", list(batches), right)
        for at, data in batches.items():
            sent = self._stored[at]
            expect("a batch", data[BATCH_UNCOVERED_BYTES:], sent[BATCH_UNCOVERED_BYTES:])
        return [len(data) for data in batches.values()]

    async def _by_time(self) -> None:
        times = [time_ms for batch_times in TIMES for time_ms in batch_times]
        right = {EARLIEST: 0, LATEST: self._end}
        for time_ms in (0, 30, 31, 41, 90, 91):
            right[time_ms] = next((at for at, stamp in enumerate(times) if stamp >= time_ms), -1)
        if self.rng.random() < 0.5:  # it takes a hundred requests
            right[NEWEST_TIME] = times.index(max(times))
        offsets = {at: await self.offset_at(self._line, self._led[0], at) for at in right}
        expect("offsets by time", offsets, right)
        rows = [records.OffsetForLeaderPartition(self._led[0], leader_epoch=1)]
        topics = [records.OffsetForLeaderTopic(self.name, rows)]
        ends = await self._line.ask("epochs", records.OffsetForLeaderEpochRequest(topics=topics))
        expect("the end of an epoch", ends.topics[0].partitions[0].end_offset, self._end)

    async def _waiting(self) -> None:
        line, now = self._line, asyncio.get_running_loop().time
        ends, last = dict.fromkeys(self._led, self._end), {self._led[0]: self._end - 1}
        for offsets, least in ((ends, 1), (last, 10_000)):
            began = now()
            await line.ask("a wait", self.read(offsets, min_bytes=least, max_wait_ms=WAIT_MS))
            in_time("a fetch waits for its bytes", now() - began > 0.8 * WAIT_MS / 1_000)
        line.send(self.read(ends, min_bytes=1, max_wait_ms=10 * WAIT_MS))
        other = await self.dial(self._host)
        await other.ask("a write", self.write({self._led[-1]: batch(1)}))
        began = now()
        fetched = partitions_of(await line.receive("a fetch that waits"))[-1]
        in_time("a write ends a wait", batches_of(fetched) and now() - began < WAIT_MS / 1_000)

    async def _out_of_range(self) -> None:
        line, first, start = self._line, self._led[0], 5
        rows = [records.DeleteRecordsPartition(first, start)]
        topics = [records.DeleteRecordsTopic(self.name, rows)]
        await line.ask("a deletion", records.DeleteRecordsRequest(topics, 3_000))
        expect("the start", await self.offset_at(line, first, EARLIEST), start)
        expect("a time before the start", await self.offset_at(line, first, 0), start)
        for offset in (-1, 0, self._end + 100):
            request = self.read({first: offset})
            await line.ask(f"a fetch at {offset}", request, ErrorCode.OFFSET_OUT_OF_RANGE)
        request = self.read({MISSING: 0, first: start})
        response = await line.ask("a fetch", request, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        expect("the start in a fetch", partitions_of(response)[1].log_start_offset, start)
        request = self.read({first: start}, session_id=1, session_epoch=1)
        await line.ask("a fetch in a session", request, ErrorCode.FETCH_SESSION_ID_NOT_FOUND)
