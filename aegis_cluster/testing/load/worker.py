"""The clients of a simulated bank: workers handle orders exactly once, and tellers move money.

Their base class `TransactionalClient` runs transactions and records them for the checks. It
`hurries`, without deliberate aborts or delays, once the faults have ended.

A worker reads orders as a member of a group. In one transaction, it moves the money, writes a
result and the new balances, and commits the group's positions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.subscribe_config import DeliveryMode, SubscribeConfig
from aegis_cluster.ids import TopicPartition
from aegis_cluster.testing.load.mover import TransactionalClient
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.testing.verdicts.history import Outcome
from aegis_cluster.testing.verdicts.transaction_history import Append, Position

if TYPE_CHECKING:
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.client.publish.producer import Producer
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.verdicts.transaction_history import Transaction

ORDERS: Final = "orders"
RESULTS: Final = "results"
BALANCES: Final = "balances"
GROUP: Final = "bank"
ORDERS_MAX: Final = 3
"""The limit for orders in one transaction."""
HURRY_ORDERS_MAX: Final = 20
"""The limit for orders in one transaction after all faults have ended."""
MEMBERSHIP: Final = SubscribeConfig(
    group_id=GROUP,
    start=Offset.EARLIEST,
    delivery_mode=DeliveryMode.EXACTLY_ONCE,
    session_timeout="1500ms",
)


class OrderHandler(TransactionalClient):
    """Handles orders exactly once."""

    def __init__(self, *, think_us: int, balance_bytes: int, **rest: Any) -> None:
        self._think_us = think_us
        self._padding = b"." * balance_bytes
        self._orders: Subscriber | None = None
        super().__init__(**rest)

    async def work(self, engine: StreamingEngine) -> None:
        async with engine.subscribe(ORDERS, MEMBERSHIP) as self._orders:
            await super().work(engine)

    async def once(self, engine: StreamingEngine, producer: Producer, accounts: Subscriber) -> None:
        assert self._orders is not None, "a worker reads orders"
        most = HURRY_ORDERS_MAX if self.hurries else self._rng.randint(1, ORDERS_MAX)
        orders = await self._orders.poll(most, timeout=0.05)
        if not orders:
            return
        transaction = self.new_transaction()
        if self._rng.random() < 0.7:
            await self.poll(transaction, engine, accounts)
        thinks = not self.hurries and self._rng.random() < 0.3
        think_s = self._rng.randrange(self._think_us) / SECOND if thinks else 0.0
        appends = self._appends(transaction, orders)
        await self.transact(
            producer, appends, self._orders, transaction=transaction, think_s=think_s
        )
        if transaction.outcome is Outcome.OK:
            next_offsets = {
                TopicPartition(ORDERS, order.partition): order.offset + 1 for order in orders
            }
            for partition, offset in next_offsets.items():
                position = Position(partition, offset, -1, transaction.ended_us)
                self._record.positions.append(position)

    def _appends(
        self, transaction: Transaction, orders: Sequence[ReceivedMessage]
    ) -> Iterator[Append]:
        results = self.partitions(RESULTS)
        balances = self.partitions(BALANCES)
        for message in orders:
            order: bytes = message.payload
            sides = self.transfer(transaction, order)
            yield from sides
            for side in sides:
                key = b"%d" % side.partition.partition
                at = balances[side.partition.partition % len(balances)]
                yield Append(at, side.value + b".balance" + self._padding, key)
            at = results[crc32(order) % len(results)]
            yield Append(at, b"%d.%s.result" % (transaction.number, order), order=order)


class TransferClient(TransactionalClient):
    """Moves money with a transactional id, but without a group."""

    def __init__(self, **rest: Any) -> None:
        self._transfers = 0
        super().__init__(**rest)

    async def once(self, engine: StreamingEngine, producer: Producer, accounts: Subscriber) -> None:
        transaction = self.new_transaction()
        self._transfers += 1
        if self._rng.random() < 0.5:
            await self.poll(transaction, engine, accounts)
        order = b"teller-%d-%d" % (self.number, self._transfers)
        await self.transact(producer, self.transfer(transaction, order), transaction=transaction)
        await asyncio.sleep(self._rng.uniform(0.02, 0.2))
