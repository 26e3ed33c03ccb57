"""Transactions of real clients: workers that handle orders exactly once, tellers, and auditors.

The idea and the checks are those of the simulator (`aegis_cluster.testing.load.mover`). To handle
an order, a worker moves money between two accounts and writes a result, in one transaction with the
group's position. Each account is a partition.

The rule it protects: records are noted before they are sent, and outcomes as the client library
reports them. A transaction is certainly aborted if its commit was never requested.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from aegis_cluster import (
    DeliveryMode,
    Message,
    Offset,
    ProducerConfig,
    SubscribeConfig,
    TransactionOutcome,
)
from aegis_cluster.errors import (
    AegisError,
    Misuse,
    OutcomeUnknown,
    ProducerFenced,
    Refused,
    TransactionAborted,
)
from chaos.processes.recording import now_us
from chaos.processes.sharing import SESSION, is_done
from chaos.processes.workloads import (
    FINISH_S,
    PAUSE_S,
    POLL_S,
    TIMEOUT_S,
    Client,
    Subscribed,
    key_of,
)

if TYPE_CHECKING:
    from aegis_cluster import Producer, StreamingEngine, Subscriber, Transaction

ACCOUNTS: Final = "accounts"
RESULTS: Final = "results"
ACCOUNT_PARTITIONS: Final = 3
BANK: Final = "bank"
ORDERS_MAX: Final = 10
TRANSACTION_S: Final = 3
CHANGED_MIND: Final = 0.1
"""The share of transactions that are aborted on purpose."""
LIFE_S: Final = (4.0, 12.0)
"""The time after which a worker leaves the group and joins again."""
OUTCOME_S: Final = 10.0


class _ChangedMind(Exception):
    """Raised within a transaction to abort it."""


def account_topics() -> dict[str, int]:
    """The additional topics of this workload, with their numbers of partitions."""
    return {ACCOUNTS: ACCOUNT_PARTITIONS, RESULTS: 1}


def transfer(transaction: str, order: str) -> list[dict[str, Any]]:
    """The two records of a transfer, as the history has them."""
    drawn = crc32(order.encode())
    here = drawn % ACCOUNT_PARTITIONS
    there = (here + 1 + drawn // 7 % (ACCOUNT_PARTITIONS - 1)) % ACCOUNT_PARTITIONS
    amount = 1 + drawn // 64 % 100
    return [
        _row(ACCOUNTS, here, f"{transaction}/{order}/from", amount=-amount),
        _row(ACCOUNTS, there, f"{transaction}/{order}/to", amount=amount),
    ]


def _row(
    topic: str, partition: int, value: str, *, amount: int = 0, order: str | None = None
) -> dict[str, Any]:
    return {
        "topic": topic,
        "partition": partition,
        "value": value,
        "amount": amount,
        "order": order,
    }


async def carry_out(
    client: Client,
    producer: Producer,
    name: str,
    number: str,
    rows: list[dict[str, Any]],
    subscriber: Subscriber | None = None,
) -> bool:
    """Write these records in one transaction, with the positions of the subscriber; return whether
    it was committed. Raises `ProducerFenced` if another producer has taken the transactional id."""
    note = client.recorder.note
    note("tx", id=number, name=name, client=client.name, rows=rows)
    subscribers = () if subscriber is None else (subscriber,)
    transaction = producer.transaction(*subscribers)
    asked = False
    outcome, reason = "refused", ""
    try:
        async with transaction as tx:
            await _fill(client, tx, number, rows, subscriber)
            asked = True
            note("tx_commit", id=number)
        outcome = "ok"
    except _ChangedMind:
        reason = "the client aborted it on purpose"
    except TransactionAborted as error:
        reason = str(error)
    except ProducerFenced as error:
        # This may be the second reply to a commit that was requested before.
        outcome, reason = "unknown" if asked else "refused", str(error)
        note("tx_end", id=number, outcome=outcome, reason=reason)
        raise
    except OutcomeUnknown as error:
        if asked:
            outcome = await _settled(transaction)
        reason = str(error)
    except Refused as error:
        outcome, reason = "unknown" if asked else "refused", str(error)
    note("tx_end", id=number, outcome=outcome, reason=reason)
    return outcome == "ok"


async def _fill(
    client: Client,
    tx: Transaction,
    number: str,
    rows: list[dict[str, Any]],
    subscriber: Subscriber | None,
) -> None:
    counts = {**account_topics()}
    pending = []
    for row in rows:
        message = Message(key=key_of(row["partition"], counts[row["topic"]]), payload=row["value"])
        pending.append(await tx.send(row["topic"], message))
    if subscriber is not None:
        await tx.send_offsets(subscriber)
    receipts = [await future for future in pending]
    client.recorder.note("tx_stored", id=number, offsets=[receipt.offset for receipt in receipts])
    if client.rng.random() < CHANGED_MIND:
        raise _ChangedMind


async def _settled(transaction: Transaction) -> str:
    """Ask for the outcome of a transaction; it is "unknown" if no answer comes in time."""
    try:
        async with asyncio.timeout(OUTCOME_S):
            found = await transaction.outcome()
    except AegisError, TimeoutError:
        return "unknown"
    return "ok" if found is TransactionOutcome.COMMITTED else "refused"


class _Names:
    """The names of transactions, which are unique in a run."""

    def __init__(self, client: Client, what: str) -> None:
        self._prefix = f"{client.name}.{what}"
        self._count = 0

    def next(self) -> str:
        self._count += 1
        return f"{self._prefix}{self._count}"


def _config(name: str) -> ProducerConfig:
    return ProducerConfig(
        transactional_id=name,
        transaction_timeout=f"{TRANSACTION_S}s",
        request_timeout=f"{TIMEOUT_S:.0f}s",
    )


async def handle_orders(client: Client, party: str, orders_max: int = ORDERS_MAX) -> None:
    """Run a worker that joins and leaves the group, until all orders are handled after the last
    fault.

    orders_max: the limit for orders in one transaction.
    """
    engine = await client.engine()
    name = f"worker-{party}"
    names = _Names(client, f"{name}.")
    config = SubscribeConfig(
        group_id=BANK,
        start=Offset.EARLIEST,
        session_timeout=SESSION,
        delivery_mode=DeliveryMode.EXACTLY_ONCE,
        max_poll_records=orders_max,
    )
    loop = asyncio.get_running_loop()
    deadline: float | None = None
    while deadline is None or loop.time() < deadline:
        producer = engine.producer(_config(name))
        until = loop.time() + client.rng.uniform(*LIFE_S)
        async with Subscribed(engine, config) as subscriber:
            while loop.time() < until and not (
                client.ends.done() and await is_done(client, engine, BANK)
            ):
                if not await _handle_some(client, producer, subscriber, name, names.next()):
                    break
        await producer.close()
        if client.ends.done():
            deadline = deadline or loop.time() + FINISH_S
            if await is_done(client, engine, BANK):
                break
    await engine.close()


async def _handle_some(
    client: Client, producer: Producer, subscriber: Subscriber, name: str, number: str
) -> bool:
    """Poll and handle some orders; return False if the producer was fenced."""
    try:
        messages = await subscriber.poll(timeout=POLL_S)
        if not messages:
            return True
        rows = []
        for message in messages:
            order = str(message.payload)
            rows += transfer(number, order)
            rows.append(_row(RESULTS, 0, f"{number}/{order}/result", order=order))
        if await carry_out(client, producer, name, number, rows, subscriber):
            ends = {message.partition: message.offset + 1 for message in messages}
            client.recorder.note("position", asked=-1, places=sorted(ends.items()))
    except ProducerFenced:
        return False
    except Refused, OutcomeUnknown, Misuse:
        await asyncio.sleep(PAUSE_S)
    return True


async def notify(client: Client, pause_s: float) -> None:
    """Run a teller. All tellers share one transactional id, so they fence each other."""
    engine = await client.engine()
    names = _Names(client, "t")
    while not client.stopping.is_set():
        producer = engine.producer(_config("teller"))
        for _ in range(client.rng.randint(5, 30)):
            if client.stopping.is_set():
                break
            number = names.next()
            try:
                rows = transfer(number, f"order-{number}")
                await carry_out(client, producer, "teller", number, rows)
            except ProducerFenced:
                await asyncio.sleep(client.rng.uniform(0.5, 2.0))
                break
            except Refused, OutcomeUnknown:
                await asyncio.sleep(PAUSE_S)
            await asyncio.sleep(client.rng.uniform(0, 4 * pause_s))
        await producer.close()
    await engine.close()


async def audit(client: Client) -> None:
    """Read accounts and results from the beginning, and note the positions."""
    engine = await client.engine()
    reader = client.reader_name()
    positions: dict[str, dict[int, int]] = {}

    async def follow(topic: str) -> None:
        async with Subscribed(engine, SubscribeConfig(start=Offset.EARLIEST), topic) as subscriber:
            while not client.ends.done():
                try:
                    messages = await subscriber.poll(timeout=POLL_S)
                except Refused, OutcomeUnknown:
                    await asyncio.sleep(PAUSE_S)
                    continue
                rows = [
                    (message.partition, message.offset, message.payload) for message in messages
                ]
                client.recorder.note("seen", reader=reader, topic=topic, rows=rows)
                positions[topic] = {p: max(o for q, o, _ in rows if q == p) + 1 for p, _, _ in rows}
                client.recorder.note("round", reader=reader, topic=topic, at=positions[topic])

    async with asyncio.TaskGroup() as tasks:
        for topic in account_topics():
            tasks.create_task(follow(topic))
        tasks.create_task(_watch_positions(client, engine))
    await engine.close()


async def _watch_positions(client: Client, engine: StreamingEngine) -> None:
    while not client.ends.done():
        asked = now_us()
        try:
            found = await engine.group(BANK).positions(timeout=POLL_S)
        except AegisError:
            pass
        else:
            places = sorted((p.partition, offset) for p, offset in found.items())
            client.recorder.note("position", asked=asked, places=places)
        await asyncio.sleep(POLL_S)
