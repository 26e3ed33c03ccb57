"""Calls to a transaction's coordinator, the leader of its partition of `__transactions`.

The idea: every call may be repeated. A producer has a different identity in each transaction
(KIP-890), so a late retry cannot affect a later transaction. And the first outcome of a transaction
is final.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.coordinators import ask_all, ask_coordinator
from aegis_cluster.errors import NoOpenTransaction
from aegis_cluster.ids import ProducerId
from aegis_cluster.wire.messages.base import PartitionItem
from aegis_cluster.wire.messages.transactions import (
    AbortTransaction,
    BeginProducer,
    DescribeTransaction,
    EndResult,
    EndTransaction,
    JoinTransaction,
    ListedTransaction,
    ListTransactions,
    ProducerIdAndEpoch,
    ReleaseProducer,
    TransactionState,
)

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.ids import TopicPartition

LIST_ROWS: Final = 1_000


async def begin_producer(
    cluster: ClusterClient,
    name: str,
    *,
    timeout_ms: int,
    client: str,
    deadline: float,
    known: ProducerIdAndEpoch | None = None,
    token: str = "",
) -> ProducerIdAndEpoch:
    """Take over a transactional id. The earlier producer is fenced, and its transaction aborted.

    known: the caller's last identity, if the outcome of that transaction is unknown. It is aborted,
        and `ProducerFenced` is raised if another producer has taken over since.
    token: the token of an earlier call whose reply was lost. With a new one, the coordinator would
        think that the earlier call was from another producer.

    Raises `RequestTimeout`, `OutcomeUnknown`.
    """
    request = BeginProducer(name, timeout_ms, client, token or uuid.uuid4().hex, known)
    begun = await ask_coordinator(cluster, request, deadline)
    return ProducerIdAndEpoch(ProducerId(begun.producer), begun.epoch)


async def join(
    cluster: ClusterClient,
    name: str,
    identity: ProducerIdAndEpoch,
    partitions: Iterable[TopicPartition],
    deadline: float,
) -> None:
    """Add partitions to the transaction. Raises `ProducerFenced`, `TransactionAborted`,
    `TopicNotFound`, `Throttled`, `RequestTimeout`, `OutcomeUnknown`."""
    rows = tuple(PartitionItem(*partition) for partition in sorted(partitions))
    request = JoinTransaction(name, *identity, rows, cluster.metadata.index)
    await ask_coordinator(cluster, request, deadline)


async def end(
    cluster: ClusterClient,
    name: str,
    identity: ProducerIdAndEpoch,
    *,
    committed: bool,
    deadline: float,
) -> EndResult:
    """Commit or abort a transaction. If it was decided before, return that decision. Raises
    `ProducerFenced`, `RequestTimeout`, `OutcomeUnknown`."""
    return await ask_coordinator(cluster, EndTransaction(name, *identity, committed), deadline)


async def release(
    cluster: ClusterClient, name: str, identity: ProducerIdAndEpoch, deadline: float
) -> None:
    """Delete a transactional id that will not be used again. Raises `RequestTimeout`,
    `OutcomeUnknown`."""
    await ask_coordinator(cluster, ReleaseProducer(name, *identity), deadline)


async def describe(cluster: ClusterClient, name: str, deadline: float) -> TransactionState:
    """Describe a transactional id. Raises `NoOpenTransaction` for an unknown id, and
    `RequestTimeout`."""
    missing = NoOpenTransaction(
        f"There is no transactional id {name!r}, or nobody has used it for long.",
        transactional_id=name,
    )
    return await ask_coordinator(cluster, DescribeTransaction(name), deadline, missing=missing)


async def list_all(cluster: ClusterClient, deadline: float) -> list[ListedTransaction]:
    """All transactional ids of the cluster, sorted by name. Raises `RequestTimeout`."""
    pages = await ask_all(
        cluster, lambda partition: ListTransactions(partition, "", LIST_ROWS), deadline
    )
    transactions: list[ListedTransaction] = []
    for number, page in enumerate(pages):
        transactions += page.transactions
        while page.more and page.transactions:
            request = ListTransactions(number, page.transactions[-1].name, LIST_ROWS)
            page = await ask_coordinator(cluster, request, deadline)
            transactions += page.transactions
    return sorted(transactions, key=lambda transaction: transaction.name)


async def abort(cluster: ClusterClient, name: str, deadline: float) -> None:
    """Abort the open transaction on behalf of its producer. Raises `NoOpenTransaction`,
    `RequestTimeout`, `OutcomeUnknown`."""
    state = await describe(cluster, name, deadline)
    await ask_coordinator(cluster, AbortTransaction(name, *state.identity), deadline)
