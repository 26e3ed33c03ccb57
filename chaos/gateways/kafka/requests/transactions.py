"""A conversation about transactions: their ends, their offsets, and producers that are replaced."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import transactions
from aegis_cluster.kafka.records.offsets import LATEST
from aegis_cluster.kafka.records.reading import READ_COMMITTED
from aegis_cluster.limits import TRANSACTION_TIMEOUT_MS_MAX, TRANSACTION_TIMEOUT_MS_MIN
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from chaos.gateways.kafka.requests.conversation import (
    MISSING,
    Conversation,
    batch,
    batches_of,
    expect,
    partitions_of,
)

if TYPE_CHECKING:
    from chaos.gateways.kafka.requests.conversation import PipelinedConnection

LONG_MS: Final = 600_000
"""A timeout that no run reaches."""
NOT_OPEN: Final = ErrorCode.INVALID_TXN_STATE


class Producer(NamedTuple):
    name: str
    id: int
    epoch: int


async def begin(
    line: PipelinedConnection, name: str, timeout_ms: int = LONG_MS, **known: int
) -> Producer:
    request = transactions.InitProducerIdRequest(name, timeout_ms, **known)
    response = await line.ask("a producer", request)
    return Producer(name, response.producer_id, response.producer_epoch)


class Transactions(Conversation):
    """An end is answered as it was decided, and nothing counts that is outside a transaction."""

    async def run(self) -> None:
        await self._connect()
        request = transactions.InitProducerIdRequest(self.name, TRANSACTION_TIMEOUT_MS_MAX + 1)
        await self._line.ask("a long timeout", request, ErrorCode.INVALID_TRANSACTION_TIMEOUT)
        first = await begin(self._line, self.name)
        await self._outside(first)
        await self._aborted(first)
        await self._committed(first)
        await self._timed_out(await self._replaced(first))

    async def _connect(self) -> None:
        host, (self._partition, *_) = await self.leader()
        self._leader, self._line = await self.dial(host), await self.dial()

    def _add(self, producer: Producer, *more: int) -> transactions.AddPartitionsToTxnRequest:
        topic = transactions.AddPartitionsToTxnTopic(self.name, [self._partition, *more])
        return transactions.AddPartitionsToTxnRequest(*producer, [topic])

    def _add_group(self, producer: Producer) -> transactions.AddOffsetsToTxnRequest:
        return transactions.AddOffsetsToTxnRequest(*producer, self.name)

    async def _write(self, what: str, producer: Producer, sequence: int, *codes: ErrorCode) -> None:
        producer_fields = {"producer_id": producer.id, "producer_epoch": producer.epoch}
        data = batch(100, base_sequence=sequence, attributes=TRANSACTIONAL_BIT, **producer_fields)
        request = self.write({self._partition: data}, transactional_id=self.name)
        await self._leader.insist(what, request, *codes)

    async def _end(self, what: str, producer: Producer, *codes: ErrorCode, commits: bool) -> None:
        await self._line.ask(what, transactions.EndTxnRequest(*producer, commits), *codes)

    async def _open(self, producer: Producer, sequence: int, offset: int) -> None:
        """Open a transaction with a record and an offset."""
        ask, request = self._line.ask, self.commit_within(producer, offset)
        await ask("a partition is added", self._add(producer))
        await self._write("a write in a transaction", producer, sequence)
        await ask("offsets of a group that was not added", request, NOT_OPEN)
        await ask("a group is added", self._add_group(producer))
        await ask("offsets in a transaction", request)

    async def _stable_end(self) -> int:
        where = self._leader, self._partition, LATEST
        return await self.offset_at(*where, isolation_level=READ_COMMITTED)

    async def _settled(self, end: int, offset: int) -> None:
        """Wait for the markers. end: of the partition. offset: the group's."""

        async def is_settled() -> bool:
            self._line.send(self.position(stable=True))
            rows = [
                row
                for topic in (await self._line.receive_any()).groups[0].topics
                for row in topic.partitions
            ]
            return bool(rows) and not rows[0].error_code and await self._stable_end() >= end

        await self.eventually("a transaction ends everywhere", is_settled)
        expect("the stable end", await self._stable_end(), end)
        expect("the group's offset", (await self.committed(self._line)).committed_offset, offset)

    async def _read(self, offset: int, isolation: int = READ_COMMITTED) -> Any:
        request = self.read({self._partition: offset}, isolation_level=isolation)
        return partitions_of(await self._leader.ask("a fetch", request))[0]

    async def _outside(self, producer: Producer) -> None:
        ask = self._line.ask
        codes = ErrorCode.OPERATION_NOT_ATTEMPTED, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        await ask("a missing partition is added", self._add(producer, MISSING), *codes)
        await self._write("a write outside a transaction", producer, 0, NOT_OPEN)
        await ask("offsets outside a transaction", self.commit_within(producer, 1), NOT_OPEN)
        await self._end("the end of no transaction", producer, NOT_OPEN, commits=True)

    async def _aborted(self, producer: Producer) -> None:
        ask = self._line.ask
        await self._open(producer, 0, 10)
        await ask("a pending offset", self.position(stable=True), ErrorCode.UNSTABLE_OFFSET_COMMIT)
        expect("a pending offset", (await self.committed(self._line)).committed_offset, -1)
        fetched = await self._read(0)
        seen = batches_of(fetched), fetched.last_stable_offset, fetched.high_watermark
        expect("an open transaction, read as committed", seen, ({}, 0, 1))
        expect("an open transaction", list(batches_of(await self._read(0, 0))), [0])
        expect("the stable end", await self._stable_end(), 0)
        expect("the end", await self.offset_at(self._leader, self._partition, LATEST), 1)
        at = await self.offset_at(self._leader, self._partition, 0, isolation_level=READ_COMMITTED)
        expect("the time of an open transaction", at, -1)
        stranger = producer._replace(id=producer.id + 1_000)
        unknown = ErrorCode.INVALID_PRODUCER_ID_MAPPING
        await self._end("the commit of a stranger", stranger, unknown, commits=True)
        await ask("the offsets of a stranger", self.commit_within(stranger, 11), unknown)
        await self._end("an abort", producer, commits=False)
        await self._end("a commit after an abort", producer, NOT_OPEN, commits=True)
        await self._end("a repeated abort", producer, commits=False)
        await ask("offsets after an abort", self.commit_within(producer, 12), NOT_OPEN)
        await self._settled(2, -1)
        await self._write("a write after an abort", producer, 1, NOT_OPEN)
        aborted = [
            (transaction.producer_id, transaction.first_offset)
            for transaction in (await self._read(0)).aborted_transactions
        ]
        expect("aborted transactions", aborted, [(producer.id, 0)])

    async def _committed(self, producer: Producer) -> None:
        await self._open(producer, 1, 20)
        self._line = await self.dial()  # any gateway can go on
        await self._end("a commit", producer, commits=True)
        await self._end("an abort after a commit", producer, NOT_OPEN, commits=False)
        await self._end("a repeated commit", producer, commits=True)
        await self._settled(4, 20)
        expect("aborted transactions", list((await self._read(2)).aborted_transactions), [])

    async def _replaced(self, old: Producer) -> Producer:
        await self._open(old, 2, 30)
        new = await begin(self._line, self.name)
        expect("a successor has a later epoch", new.id == old.id and new.epoch > old.epoch, True)
        await self._line.ask("the successor adds a group", self._add_group(new))
        await self._fenced("a replaced producer", old, 3)
        await self._settled(6, 20)
        known = {"producer_id": old.id, "producer_epoch": old.epoch}
        request = transactions.InitProducerIdRequest(self.name, LONG_MS, **known)
        await self._line.ask("a replaced producer goes on", request, ErrorCode.PRODUCER_FENCED)
        known["producer_epoch"] = new.epoch
        timeout_ms = TRANSACTION_TIMEOUT_MS_MIN
        twice = [await begin(self._line, self.name, timeout_ms, **known) for _ in range(2)]
        expect("a producer that goes on, and asks again", twice[1], twice[0])
        return twice[0]

    async def _fenced(self, who: str, producer: Producer, sequence: int) -> None:
        ask, fenced = self._line.ask, ErrorCode.PRODUCER_FENCED
        earlier = ErrorCode.INVALID_PRODUCER_EPOCH
        await self._end(f"{who} commits", producer, fenced, commits=True)
        await ask(f"{who} adds a partition", self._add(producer), fenced)
        await ask(f"{who} adds a group", self._add_group(producer), earlier, version=1)
        await ask(f"{who} sends offsets", self.commit_within(producer, 99), earlier)
        await self._write(f"{who} writes", producer, sequence, earlier)

    async def _timed_out(self, producer: Producer) -> None:
        await self._line.ask("a partition is added", self._add(producer))
        await self._await_timeout()
        await self._end("a commit that is late", producer, ErrorCode.PRODUCER_FENCED, commits=True)

    async def _await_timeout(self) -> None:
        async def is_aborted() -> bool:
            request = transactions.DescribeTransactionsRequest([self.name])
            (described,) = (await self._line.ask("a description", request)).transaction_states
            return described.transaction_state != "Ongoing"

        await self.eventually("a transaction times out", is_aborted)
