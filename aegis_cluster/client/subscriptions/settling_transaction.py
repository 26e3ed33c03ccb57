"""A transaction that writes records, and changes a subscription with the same commit."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.client.publish.accumulator import Accumulator
from aegis_cluster.client.publish.batches import InTransaction, ProducerOptions
from aegis_cluster.errors import AegisError, TransactionAborted
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import DEAD_LETTER_ID_NAME_CHARS

if TYPE_CHECKING:
    from aegis_cluster.client.publish.outcome import BatchLocation
    from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.transactions import ProducerIdAndEpoch

WRITE_S: Final = 20.0
ABORT_S: Final = 5.0


def transactional_id(calls: SubscriptionCalls, token: str) -> str:
    """The transactional id for the dead letters of a subscription, with `token` as its suffix."""
    topic, queue = (name[:DEAD_LETTER_ID_NAME_CHARS] for name in (calls.topic, calls.name))
    return f"dead-letters/{topic}/{queue}/{token}"


async def transact(
    calls: SubscriptionCalls,
    token: str,
    info: TopicInfo,
    partitions: Iterable[int],
    settle: Callable[[ProducerIdAndEpoch], Awaitable[Sequence[tuple[int, Row]]]],
    deadline: float,
) -> list[BatchLocation]:
    """Take over a transactional id, write to some of these partitions of a topic, and return where
    each row is. After an error the transaction is aborted, at once or by its timeout.

    settle: adds the change of the subscription, and returns the rows with their partitions. A row
        with a key goes to the partition that the key has by then.
    """
    cluster = calls.cluster
    name = transactional_id(calls, token)
    identity = await transaction_calls.begin_producer(
        cluster, name, timeout_ms=round(WRITE_S * 1000), client=calls.client, deadline=deadline
    )
    joined = {TopicPartition(info.name, partition) for partition in partitions}
    joined.add(await calls.home(deadline))  # the partition with the subscription's state
    await transaction_calls.join(cluster, name, identity, joined, deadline)

    async def join(used: list[TopicPartition]) -> None:
        if others := set(used) - joined:  # the topic has grown
            await transaction_calls.join(cluster, name, identity, others, deadline)

    try:
        rows = await settle(identity)
        written = await _write(
            calls, InTransaction(name, *identity, join, {}), info, rows, deadline
        )
    except AegisError:
        with suppress(AegisError):  # otherwise the next writer or the timeout ends it
            until = cluster.now() + ABORT_S
            await transaction_calls.end(cluster, name, identity, committed=False, deadline=until)
        raise
    outcome = await transaction_calls.end(
        cluster, name, identity, committed=bool(rows), deadline=deadline
    )
    if rows and not outcome.committed:
        raise TransactionAborted(f"The transaction {name} was aborted: {outcome.reason}")
    return written


async def _write(
    calls: SubscriptionCalls,
    txn: InTransaction,
    info: TopicInfo,
    rows: Sequence[tuple[int, Row]],
    deadline: float,
) -> list[BatchLocation]:
    accumulator = Accumulator(calls.cluster, ProducerOptions(), txn=txn)
    try:
        await accumulator.sender.start(deadline)
        routed = [(partition if row[1] is None else None, row) for partition, row in rows]
        added = [await accumulator.add(info, partition, row, deadline) for partition, row in routed]
        accumulator.close_batches()
        batches = await asyncio.gather(*(batch.waiter(0) for batch, _ in added))
        return [batch.of_record(index) for batch, (_, index) in zip(batches, added, strict=True)]
    finally:
        await accumulator.close()
