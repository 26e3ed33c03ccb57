"""Describes and lists transactions, those of our own clients too."""

from __future__ import annotations

import time
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.errors import AegisError, NoOpenTransaction
from aegis_cluster.kafka.errors import ErrorCode, coordinator_code_of
from aegis_cluster.kafka.messages.transactions import (
    DescribeTransactionsRequest,
    DescribeTransactionsResponse,
    ListedTransactionState,
    ListTransactionsRequest,
    ListTransactionsResponse,
    TopicData,
    TransactionState,
)
from aegis_cluster.kafka.offsets_topic import kafka_topic_name
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.transactions.steps import TRANSACTION_STEP_S, is_valid_id
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages.transactions import Phase
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.security.access import Access

_BUSY: Final = {
    Phase.OPEN: "Ongoing",
    Phase.COMMITTING: "PrepareCommit",
    Phase.ABORTING: "PrepareAbort",
}
_IDLE: Final = {None: "Empty", True: "CompleteCommit", False: "CompleteAbort"}
"""Kafka's name for an idle state, by the outcome of the last transaction."""
STATES: Final = frozenset({*_BUSY.values(), *_IDLE.values(), "PrepareEpochFence", "Dead"})


async def describe_transactions(
    gateway: Gateway, caller: Caller, request: DescribeTransactionsRequest
) -> DescribeTransactionsResponse:
    """Describe each of the transactional ids."""
    cluster = gateway.cluster
    access = access_of(gateway, caller, request)
    deadline = cluster.now() + TRANSACTION_STEP_S
    states = await map_concurrently(
        lambda name: _describe(cluster, access, name, deadline), request.transactional_ids
    )
    return DescribeTransactionsResponse(transaction_states=states)


async def _describe(
    cluster: ClusterClient, access: Access, name: str, deadline: float
) -> TransactionState:
    def refused(code: ErrorCode) -> TransactionState:
        return TransactionState(error_code=code, transactional_id=name)

    if not access.may(Kind.TRANSACTIONAL_ID, name):
        return refused(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    if not is_valid_id(name):
        return refused(ErrorCode.INVALID_REQUEST)
    if cluster.now() >= deadline:
        return refused(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)
    try:
        state = await transaction_calls.describe(cluster, name, deadline)
    except NoOpenTransaction:
        return refused(ErrorCode.TRANSACTIONAL_ID_NOT_FOUND)
    except AegisError as error:
        return refused(coordinator_code_of(error))
    topics: defaultdict[str, list[int]] = defaultdict(list)
    for part in state.parts:
        if not part.ended and access.sees(Kind.TOPIC, kafka_topic_name(part.topic)):
            topics[part.topic].append(part.partition)
    # The newest is last.
    committed = state.past[-1].committed if state.past and state.serial != 0 else None
    began_ms = -1 if state.phase is Phase.IDLE else int(time.time() * 1000) - state.age_ms
    return TransactionState(
        transactional_id=name,
        transaction_state=_state(state.phase, committed),
        transaction_timeout_ms=state.timeout_ms,
        transaction_start_time_ms=began_ms,
        producer_id=state.producer,
        producer_epoch=state.epoch,
        topics=[TopicData(topic=topic, partitions=numbers) for topic, numbers in topics.items()],
    )


async def list_transactions(
    gateway: Gateway, caller: Caller, request: ListTransactionsRequest
) -> ListTransactionsResponse:
    """List this broker's share of the transactional ids, because clients ask every broker.

    The share does not depend on who leads, so none is missed or listed twice when leaders change.
    """
    cluster = gateway.cluster
    access = access_of(gateway, caller, request)
    try:
        transactions = await transaction_calls.list_all(cluster, cluster.now() + TRANSACTION_STEP_S)
    except AegisError:
        return ListTransactionsResponse(error_code=ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)
    await gateway.brokers.ready()
    brokers = gateway.brokers.all()
    states = set(request.state_filters)
    producers = set(request.producer_id_filters)
    listed = []
    for transaction in transactions:
        state = _state(transaction.phase, transaction.committed)
        if (
            brokers[partition_for(transaction.name.encode(), len(brokers))].node == gateway.node
            and access.lists(Kind.TRANSACTIONAL_ID, transaction.name)
            and (not states or state in states)
            and (not producers or transaction.producer in producers)
            and (request.duration_filter < 0 or transaction.age_ms > request.duration_filter)
        ):
            producer = -1 if transaction.producer is None else transaction.producer
            listed.append(
                ListedTransactionState(
                    transactional_id=transaction.name, producer_id=producer, transaction_state=state
                )
            )
    return ListTransactionsResponse(
        unknown_state_filters=sorted(states - STATES), transaction_states=listed
    )


def _state(phase: Phase, committed: bool | None) -> str:
    return _BUSY.get(phase) or _IDLE[committed]


HANDLERS: Final[Handlers] = {
    DescribeTransactionsRequest: describe_transactions,
    ListTransactionsRequest: list_transactions,
}
