"""Transactional producers handle orders exactly once and move money; consumers read the results.

The idea: aiokafka names no member when it sends offsets, so a clerk has the transactional id of its
partition of orders. Its start fences the clerk before it, and it begins at the group's offset.

The rule it protects: Kafka's clients get what ours get (`verdicts.transactions`), and a reader of
committed records gets exactly what our own client reads in the end.
"""

from __future__ import annotations

import asyncio
import itertools
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aiokafka import TopicPartition as KafkaPartition
from aiokafka import errors

from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.broker.replica import producers
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.ids import TopicPartition
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.testing.verdicts.history import Outcome
from aegis_cluster.testing.verdicts.transaction_history import (
    Append,
    Position,
    Round,
    Seen,
    Takeover,
    Transaction,
    TransactionHistory,
)
from aegis_cluster.testing.verdicts.transactions import check_transactions
from chaos.gateways.kafka.clients import EVERYTHING, KafkaWorkload

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.verdicts.transaction_history import Rows

GROUP: Final = "kafka-clerks"
ORDERS: Final = (TopicPartition("kafka-orders", 0), TopicPartition("kafka-orders", 1))
ACCOUNTS: Final = (TopicPartition("kafka-accounts", 0), TopicPartition("kafka-accounts", 1))
BALANCES: Final = TopicPartition("kafka-balances", 0)
RESULTS: Final = (*ACCOUNTS, BALANCES)
TIMEOUT_MS: Final = 1_000
ABORTED: Final = 0.3
OVERSLEPT: Final = 0.1
"""The shares of transactions that are aborted on purpose, and that wait beyond their timeout."""


class Ended(Exception):
    """A producer cannot go on. aiokafka tells why with errors of any kind, even assertions."""


class KafkaTransactions(KafkaWorkload):
    """A sender of orders, a clerk for each partition of them, a teller, and readers."""

    fault_kinds = ("pause", "kill", "replace", "replace")
    longer_us = 3 * SECOND
    passing = (*KafkaWorkload.passing, Ended)
    knobs = (
        (producers, "ABORTED_PER_FETCH_MAX", 3),
        (producers, "OPEN_TRANSACTIONS_PER_PARTITION_MAX", 3),  # all of them have to fit a fetch
        (compaction, "EVERY_MS", 300),
        (compaction, "SEGMENT_BYTES", 2_048),
    )

    async def prepare(self, engine: StreamingEngine) -> None:
        for partitions in (ORDERS, ACCOUNTS):
            config = TopicConfig(partitions=len(partitions), retention="unlimited")
            await engine.create_topic(partitions[0].topic, config)
        await engine.create_topic(BALANCES.topic, TopicConfig(partitions=1, cleanup="compact"))

    def begin(self) -> None:
        self._record = TransactionHistory(compacted={BALANCES})
        self._numbers = itertools.count(1)
        self._asked: dict[TopicPartition, set[int]] = {partition: {0} for partition in ORDERS}
        """The offsets of the transactions whose commit was asked for."""
        self._ends: dict[TopicPartition, int] = {}
        """Where clerks and readers stop, once that is known."""
        self.keep("sender", self._send)
        for partition in ORDERS:
            self.keep_running(f"clerk-{partition.partition}", partial(self._clerk, partition))
        self.keep_running("teller", self._teller)
        self.keep_running("reader", self._read)

    async def _send(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await engine.publish(ORDERS[0].topic, b"order-%d" % next(self._numbers), timeout=3)
            await asyncio.sleep(self.rng.random() / 2)

    # ---- transactions

    async def _clerk(self, partition: TopicPartition) -> None:
        name, client, asked_us = f"clerk-{partition.partition}", next(self._numbers), self.now_us
        source = KafkaPartition(*partition)
        async with (
            self.consumer(group_id=GROUP) as consumer,
            self.producer(transactional_id=name, transaction_timeout_ms=TIMEOUT_MS) as producer,
        ):
            self._record.takeovers.append(Takeover(name, client, asked_us, self.now_us))
            consumer.assign([source])
            others = [takeover for takeover in self._record.takeovers if takeover.name == name][:-1]
            is_owner = all(
                other.at_us < asked_us for other in others
            )  # else markers may be on the way
            offset = await self._committed(consumer, partition, stable=is_owner)
            while offset < self._ends.get(partition, offset + 1):
                consumer.seek(source, offset)
                orders = (await consumer.getmany(timeout_ms=500, max_records=3)).get(source)
                if not orders:
                    continue
                transaction = self._begin(name, client, [order.value for order in orders])
                if await self._run(producer, transaction, {partition: orders[-1].offset + 1}):
                    offset = orders[-1].offset + 1
                    self._record.positions.append(Position(partition, offset, -1, self.now_us))
                else:
                    await self._committed(consumer, partition, stable=False)

    async def _committed(self, consumer: Any, partition: TopicPartition, *, stable: bool) -> int:
        asked_us = self.now_us
        offset: int = await consumer.committed(KafkaPartition(*partition)) or 0
        self._record.positions.append(Position(partition, offset, asked_us, self.now_us, stable))
        if offset not in self._asked[partition]:
            self.report_violation(
                f"the group is at {partition}@{offset}, which no transaction has committed"
            )
        return offset

    async def _teller(self) -> None:
        """Each has an id of its own, so only a timeout ends what a dead one has left open."""
        client = next(self._numbers)
        name = f"teller-{client}"
        async with self.producer(
            transactional_id=name, transaction_timeout_ms=TIMEOUT_MS
        ) as producer:
            while not self.have_faults_ended:
                await self._run(producer, self._begin(name, client, [None]), {})
                await asyncio.sleep(self.rng.random() / 3)

    def _begin(self, name: str, client: int, orders: list[bytes | None]) -> Transaction:
        """A transaction with a transfer for each order, and a record of the compacted topic."""
        rng, transaction = (
            self.rng,
            Transaction(next(self._numbers), name, client, self.now_us),
        )

        def append(partition: TopicPartition, padding: int = 0, **rest: Any) -> None:
            value = b"%d.%d" % (transaction.number, len(transaction.appends)) + b" " * padding
            transaction.appends.append(Append(partition, value, **rest))

        for order in orders:
            amount = rng.randint(1, 9)
            append(rng.choice(ACCOUNTS), amount=amount, order=order)
            append(rng.choice(ACCOUNTS), amount=-amount)
        append(BALANCES, 300, key=b"%d" % rng.randrange(3))
        self._record.transactions.append(transaction)
        return transaction

    async def _run(
        self, producer: Any, transaction: Transaction, offsets: dict[TopicPartition, int]
    ) -> bool:
        """Carry a transaction out; return whether it is committed. Raises `Ended`."""
        rng, transaction.outcome = self.rng, Outcome.REFUSED  # until its commit is asked for
        try:
            await producer.begin_transaction()
            await self._write(producer, transaction)
            if offsets:
                wanted = {KafkaPartition(*p): offset for p, offset in offsets.items()}
                await producer.send_offsets_to_transaction(wanted, GROUP)
            oversleeps = not self.have_faults_ended and rng.random() < OVERSLEPT
            await asyncio.sleep(1.3 * TIMEOUT_MS / 1_000 if oversleeps else rng.random() / 10)
            if not self.have_faults_ended and rng.random() < ABORTED:
                await producer.abort_transaction()
                return False
            transaction.outcome, transaction.commit_us = Outcome.UNKNOWN, self.now_us
            for partition, offset in offsets.items():
                self._asked[partition].add(offset)
            await producer.commit_transaction()
        except (errors.KafkaError, errors.IllegalOperation, AssertionError) as error:
            raise Ended from error
        transaction.outcome, transaction.ended_us = Outcome.OK, self.now_us
        return True

    async def _write(self, producer: Any, transaction: Transaction) -> None:
        """aiokafka would commit although a record has failed, so each is awaited."""
        sent = [
            await producer.send(
                each.partition.topic, each.value, each.key, each.partition.partition
            )
            for each in transaction.appends
        ]
        for each, stored in zip(transaction.appends, await asyncio.gather(*sent), strict=True):
            each.offset = stored.offset

    # ---- reading

    async def _read(self) -> None:
        number = next(self._numbers)
        partitions = [KafkaPartition(*partition) for partition in RESULTS]
        options = {"isolation_level": "read_committed", **self.fetch_limits()}
        async with self.consumer(**options) as consumer:
            consumer.assign(partitions)
            while True:
                for partition, records in (await consumer.getmany(timeout_ms=500)).items():
                    self._record.seen += [
                        Seen(number, TopicPartition(*partition), m.offset, m.key, m.value)
                        for m in records
                    ]
                at = {TopicPartition(*p): await consumer.position(p) for p in partitions}
                self._record.rounds.append(Round(number, at))
                if all(at[p] >= self._ends.get(p, at[p] + 1) for p in RESULTS):
                    return
                if not self.have_faults_ended:  # so that a fetch finds several transactions
                    await asyncio.sleep(self.rng.choice((0, 0.2, 1)))

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        record = self._record
        await self.until(lambda: "sender" not in self.running_programs)
        record.inputs = await _stored(engine, ORDERS)
        self._ends |= {partition: len(rows) for partition, rows in record.inputs.items()}
        await self.until(lambda: {*self.running_programs, *self.replaced} <= {"reader"})
        self._ends |= await self._settled_ends(engine)
        self.keep_running("last reader", self._read)
        await self.until(lambda: not self.running_programs)
        record.inputs, record.final = await _stored(engine, ORDERS), await _stored(engine, RESULTS)
        self.problems += [*check_transactions(record), *self._wrong_reads()]
        outcomes = [transaction.outcome for transaction in record.transactions]
        self.counts |= {
            f"kafka_{outcome.value}": outcomes.count(outcome) for outcome in dict.fromkeys(outcomes)
        }

    async def _settled_ends(self, engine: StreamingEngine) -> dict[TopicPartition, int]:
        """The ends of the results, once no transaction is open there."""
        while True:
            offsets = {
                TopicPartition(topic, partition): ends
                for topic in (ACCOUNTS[0].topic, BALANCES.topic)
                for partition, ends in (await engine.offsets(topic)).items()
            }
            if all(end.last_stable_offset == end.high_watermark for end in offsets.values()):
                return {partition: bounds.high_watermark for partition, bounds in offsets.items()}
            await asyncio.sleep(0.2)

    def _wrong_reads(self) -> Iterator[str]:
        record = self._record
        for reader, positions in record.last_positions().items():
            for partition in ACCOUNTS:
                end = positions[partition]
                right = [(at, value) for at, _, value in record.final[partition] if at < end]
                seen = [
                    (seen.offset, seen.value)
                    for seen in record.seen
                    if (seen.reader, seen.partition) == (reader, partition) and seen.offset < end
                ]
                if seen != right:
                    odd = sorted(set(seen) ^ set(right))[:5]
                    yield f"reader {reader} and our own client differ in {partition}: {odd}"


async def _stored(
    engine: StreamingEngine, partitions: tuple[TopicPartition, ...]
) -> dict[TopicPartition, Rows]:
    """The committed records of these partitions, which are all of their topics."""
    rows: dict[TopicPartition, Rows] = {partition: [] for partition in partitions}
    for topic in dict.fromkeys(partition.topic for partition in partitions):
        messages = await engine.history(topic, EVERYTHING)
        for message in sorted(messages, key=lambda message: message.offset):
            key = message.key.encode() if isinstance(message.key, str) else message.key
            rows[TopicPartition(topic, message.partition)].append(
                (message.offset, key, message.payload)
            )
    return rows
