"""Simulated clients that move money in transactions, with all the ways in which transactions can
end.

The idea: they use transactions as a program does, and record the reported outcome of each.
Errors mean what their documentation says: after a `Refused` the transaction is not committed, and
after an `OutcomeUnknown` the method `outcome` returns the result.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from aegis_cluster.client.message import Message, Offset
from aegis_cluster.client.publish.producer import ProducerConfig
from aegis_cluster.client.publish.transaction import TransactionOutcome
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.errors import AegisError, OutcomeUnknown, ProducerFenced
from aegis_cluster.ids import TopicPartition
from aegis_cluster.testing.load.clients import Client, keys_for
from aegis_cluster.testing.verdicts.history import Outcome
from aegis_cluster.testing.verdicts.transaction_history import (
    Append,
    Poll,
    Takeover,
    Transaction,
)

if TYPE_CHECKING:
    from aegis_cluster.client.publish.producer import Pending, Producer
    from aegis_cluster.client.publish.transaction import Transaction as Block
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.load.clients import LoadTopic
    from aegis_cluster.testing.verdicts.transaction_history import TransactionHistory

ACCOUNTS: Final = "accounts"
CALL_S: Final = 6.0
"""The timeout for every call of a transaction, including its end."""


class _DeliberateAbort(Exception):
    """Raised within a transaction to abort it."""


class TransactionalClient(Client):
    """A process with a transactional id. It ends when another process takes that id.

    aborted: the share of transactions that are aborted on purpose.
    numbers: the numbers of transactions, shared by all clients of a run.
    """

    def __init__(
        self,
        *,
        name: str,
        timeout_ms: int,
        aborted: float,
        topics: Mapping[str, LoadTopic],
        record: TransactionHistory,
        numbers: Iterator[int],
        **rest: Any,
    ) -> None:
        self.name = name
        self.stopping = False
        self.hurries = False
        """While this is True, no transaction is aborted or delayed on purpose."""
        self._timeout_ms = timeout_ms
        self._aborted = aborted
        self._record = record
        self._numbers = numbers
        self._keys = {name: keys_for(len(topic.log_ids)) for name, topic in topics.items()}
        """By topic: one key for each partition."""
        self._lists: defaultdict[int, list[tuple[int, bytes]]] = defaultdict(list)
        """The offsets and values that were read from accounts, by partition."""
        super().__init__(**rest)

    async def work(self, engine: StreamingEngine) -> None:
        config = ProducerConfig(
            transactional_id=self.name,
            transaction_timeout=f"{self._timeout_ms}ms",
            request_timeout=f"{CALL_S}s",
        )
        producer = engine.producer(config)
        asked_us = self.now_us
        async with producer, engine.subscribe(ACCOUNTS, _FROM_THE_START) as accounts:
            # Opening the producer has fenced all earlier processes with this transactional id.
            takeover = Takeover(self.name, self.number, asked_us, self.now_us)
            self._record.takeovers.append(takeover)
            self._lists.clear()
            while not self.stopping:
                await self.once(engine, producer, accounts)

    async def once(self, engine: StreamingEngine, producer: Producer, accounts: Subscriber) -> None:
        """Run one transaction, or pause. Raises `ProducerFenced`."""
        raise NotImplementedError

    # ---- one transaction

    async def transact(
        self,
        producer: Producer,
        appends: Iterable[Append],
        orders: Subscriber | None = None,
        *,
        transaction: Transaction,
        think_s: float = 0.0,
    ) -> None:
        """Write these records in one transaction, with the positions of `orders`. Raises
        `ProducerFenced`."""
        block = producer.transaction(*([] if orders is None else [orders]))
        sent: list[tuple[Append, Pending]] = []
        try:
            async with block:
                await self._fill(block, transaction, appends, sent)
                await asyncio.sleep(think_s)
                if orders is not None:
                    await block.send_offsets(orders)
                await self._maybe_abort()
                transaction.commit_us = self.now_us
            transaction.outcome = Outcome.OK
        except _DeliberateAbort:
            transaction.outcome = Outcome.REFUSED
        except AegisError as error:
            transaction.reason = f"{type(error).__name__}: {error}"
            transaction.outcome = Outcome.REFUSED
            if isinstance(error, OutcomeUnknown) and transaction.commit_us >= 0:
                transaction.outcome = Outcome.UNKNOWN  # the client may end while it asks
                transaction.outcome = await self._settled(block)
            if isinstance(error, ProducerFenced):
                raise
        finally:
            transaction.ended_us = self.now_us
            await _note_offsets(sent)

    async def _fill(
        self,
        block: Block,
        transaction: Transaction,
        appends: Iterable[Append],
        sent: list[tuple[Append, Pending]],
    ) -> None:
        """Send the records, one partition after the other, so that they end up in one batch for
        each partition."""
        at_once = self._rng.random() < 0.7
        by_partition: defaultdict[TopicPartition, list[Append]] = defaultdict(list)
        for append in appends:
            by_partition[append.partition].append(append)
        for (topic, partition), some in by_partition.items():
            for append in some:
                key = self._keys[topic][partition] if append.key is None else append.key.decode()
                transaction.appends.append(append)
                pending = await block.send(topic, Message(key=key, payload=append.value))
                sent.append((append, pending))
            if not at_once:
                await pending

    async def _maybe_abort(self) -> None:
        """Abort the transaction, let it time out, or do nothing."""
        drawn = 1.0 if self.hurries else self._rng.random()
        if drawn < 0.04:
            await asyncio.sleep(self._timeout_ms * 1.5 / 1000)
        elif drawn < self._aborted:
            raise _DeliberateAbort

    async def _settled(self, block: Block) -> Outcome:
        try:
            outcome = await block.outcome(timeout=CALL_S)
        except AegisError:
            return Outcome.UNKNOWN
        return Outcome.OK if outcome is TransactionOutcome.COMMITTED else Outcome.REFUSED

    # ---- contents

    def new_transaction(self) -> Transaction:
        attempt = Transaction(next(self._numbers), self.name, self.number, self.now_us)
        self._record.transactions.append(attempt)
        return attempt

    def partitions(self, topic: str) -> list[TopicPartition]:
        return [TopicPartition(topic, number) for number in range(len(self._keys[topic]))]

    def transfer(self, transaction: Transaction, order: bytes) -> list[Append]:
        """The two records of a transfer; each account is a partition."""
        partitions = self.partitions(ACCOUNTS)
        drawn = crc32(order)
        debited = drawn % len(partitions)
        credited = (debited + 1 + drawn // 7 % (len(partitions) - 1)) % len(partitions)
        amount = 1 + drawn // 64 % 100
        tag = b"%d.%s" % (transaction.number, order)
        return [
            Append(partitions[debited], tag + b".from", amount=-amount),
            Append(partitions[credited], tag + b".to", amount=amount),
        ]

    async def poll(
        self, transaction: Transaction, engine: StreamingEngine, accounts: Subscriber
    ) -> None:
        """Read an account to its present end, and record the whole list."""
        partition = self._rng.choice(self.partitions(ACCOUNTS))
        try:
            async with asyncio.timeout(CALL_S):
                end = (await engine.offsets(ACCOUNTS, timeout=1))[partition.partition]
                while accounts.position(partition) < end.last_stable_offset:
                    for message in await accounts.poll(timeout=1):
                        self._lists[message.partition].append((message.offset, message.payload))
        except AegisError, TimeoutError:
            return
        there = self._lists[partition.partition]
        values = tuple(value for offset, value in there if offset < end.last_stable_offset)
        transaction.polls.append(Poll(partition, values))


_FROM_THE_START: Final = SubscribeConfig(start=Offset.EARLIEST)


async def _note_offsets(sent: Iterable[tuple[Append, Pending]]) -> None:
    """Record the offsets of the acknowledged records, whatever the outcome of the transaction
    is."""
    for append, pending in sent:
        if pending.done:
            try:
                append.offset = (await pending).offset
            except AegisError:
                continue
