"""The steps of a transaction: partitions and groups are added to it, and it is ended.

The rule it protects: what a gateway sends about offsets or the end names the transaction's serial
(its number within the producer's epoch), or an epoch that ends with it. So a request that is late
or repeated within the cluster never affects the next transaction. The serial is that of the
client's own transaction, because the client was still waiting after it had been read.

The second protocol is that of KIP-890, and the first is the one before it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.coordinators import ask_coordinator, partition_of_group
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.errors import (
    AegisError,
    NoOpenTransaction,
    ProducerFenced,
    TopicNotFound,
    TransactionAborted,
)
from aegis_cluster.ids import ProducerId, TopicPartition, is_internal_topic
from aegis_cluster.kafka.errors import ErrorCode, Refusal, coordinator_code_of
from aegis_cluster.kafka.messages.transactions import (
    AddOffsetsToTxnRequest,
    AddOffsetsToTxnResponse,
    AddPartitionsToTxnPartitionResult,
    AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse,
    AddPartitionsToTxnTopicResult,
    EndTxnRequest,
    EndTxnResponse,
)
from aegis_cluster.kafka.names import fits
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.limits import TRANSACTION_PARTICIPANTS_MAX
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages.transactions import EndTransaction, Phase, ProducerIdAndEpoch
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.messages.transactions import TxnOffsetCommitRequest
    from aegis_cluster.wire.messages.transactions import TransactionState

    Step = (
        AddPartitionsToTxnRequest | AddOffsetsToTxnRequest | TxnOffsetCommitRequest | EndTxnRequest
    )

TRANSACTION_STEP_S: Final = 5.0
"""Seconds after which a client is asked to find the coordinator again and repeat its request."""
FENCED_SINCE: Final = 2
"""The first version of each of these requests whose clients know PRODUCER_FENCED."""
ABORTABLE_SINCE: Final = 4
SECOND_PROTOCOL_SINCE: Final = 5
"""From this version on, EndTxn raises the epoch, and TxnOffsetCommit adds its group (KIP-890)."""


def _code_for(caller: Caller, error: AegisError | Refusal) -> ErrorCode:
    """Return the code in the answer to one of this module's requests."""
    code = coordinator_code_of(error)
    is_fenced = code is ErrorCode.INVALID_PRODUCER_EPOCH and caller.version >= FENCED_SINCE
    return ErrorCode.PRODUCER_FENCED if is_fenced else code


def is_valid_id(name: str) -> bool:
    """Whether this can be a transactional id."""
    return bool(name) and fits(name)


async def add_partitions(
    gateway: Gateway, caller: Caller, request: AddPartitionsToTxnRequest
) -> AddPartitionsToTxnResponse:
    """Add all of the partitions to the transaction, or none."""
    cluster = gateway.cluster
    deadline = cluster.now() + TRANSACTION_STEP_S
    partitions = {TopicPartition(t.name, number) for t in request.topics for number in t.partitions}
    code = ErrorCode.OPERATION_NOT_ATTEMPTED
    unknown = set[TopicPartition]()
    access = access_of(gateway, caller, request)
    refused = set[str]()
    try:
        access.require(Kind.TRANSACTIONAL_ID, request.transactional_id)
        if refused := access.refused(Kind.TOPIC, (topic.name for topic in request.topics)):
            raise Refusal(ErrorCode.OPERATION_NOT_ATTEMPTED)
        if len(partitions) > TRANSACTION_PARTICIPANTS_MAX:
            raise Refusal(ErrorCode.INVALID_REQUEST)
        unknown = await _join_known(cluster, request, partitions, deadline)
        code = code if unknown else ErrorCode.NONE
    except (AegisError, Refusal) as error:
        code = _code_for(caller, error)

    def result(partition: TopicPartition) -> AddPartitionsToTxnPartitionResult:
        partition_code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if partition in unknown else code
        partition_code = (
            ErrorCode.TOPIC_AUTHORIZATION_FAILED if partition.topic in refused else partition_code
        )
        return AddPartitionsToTxnPartitionResult(
            partition_index=partition.partition, partition_error_code=partition_code
        )

    return AddPartitionsToTxnResponse(
        results_by_topic=[
            AddPartitionsToTxnTopicResult(
                name=topic.name,
                results_by_partition=[
                    result(TopicPartition(topic.name, number)) for number in topic.partitions
                ],
            )
            for topic in request.topics
        ]
    )


async def add_offsets(
    gateway: Gateway, caller: Caller, request: AddOffsetsToTxnRequest
) -> AddOffsetsToTxnResponse:
    """Add the partition that holds the group's offsets to the transaction."""
    cluster = gateway.cluster
    deadline = cluster.now() + TRANSACTION_STEP_S
    access = access_of(gateway, caller, request)
    try:
        access.require(Kind.TRANSACTIONAL_ID, request.transactional_id)
        access.require(Kind.GROUP, request.group_id)
        partition = await partition_of_group(cluster, request.group_id, deadline)
        await _join(cluster, request, [partition], deadline)
    except (AegisError, Refusal) as error:
        return AddOffsetsToTxnResponse(error_code=_code_for(caller, error))
    return AddOffsetsToTxnResponse()


async def end_transaction(
    gateway: Gateway, caller: Caller, request: EndTxnRequest
) -> EndTxnResponse:
    """Commit or abort the latest transaction. A repeat with the same outcome succeeds."""
    cluster = gateway.cluster
    deadline = cluster.now() + TRANSACTION_STEP_S
    try:
        access_of(gateway, caller, request).require(Kind.TRANSACTIONAL_ID, request.transactional_id)
        if caller.version >= SECOND_PROTOCOL_SINCE:
            return EndTxnResponse(0, ErrorCode.NONE, *await _end_epoch(cluster, request, deadline))
        await _end_latest(cluster, caller, request, deadline)
    except (AegisError, Refusal) as error:
        return EndTxnResponse(error_code=_code_for(caller, error))
    return EndTxnResponse()


async def _end_epoch(
    cluster: ClusterClient, request: EndTxnRequest, deadline: float
) -> ProducerIdAndEpoch:
    """End the transaction of this epoch, and return the identity for the next one."""
    name = request.transactional_id
    identity = _identity_of(request)
    _check(name, identity)
    end = EndTransaction(name, *identity, request.committed, 0, raises_epoch=True)
    outcome = await ask_coordinator(cluster, end, deadline)
    # A commit may have lost against the timeout, and clients know how to recover from a fence.
    if outcome.follower is None or (request.committed and not outcome.committed):
        raise Refusal(ErrorCode.INVALID_PRODUCER_EPOCH)
    if outcome.committed != request.committed:
        raise Refusal(ErrorCode.INVALID_TXN_STATE)
    return outcome.follower


async def _end_latest(
    cluster: ClusterClient, caller: Caller, request: EndTxnRequest, deadline: float
) -> None:
    """End the latest transaction of a producer that keeps its epoch."""
    name = request.transactional_id
    identity = _identity_of(request)
    state = await _state(cluster, name, identity, deadline)
    caller.require_waiting()
    last = state.past[-1] if state.serial and state.phase is Phase.IDLE else None
    if last is not None and last.identity == identity and last.committed and request.committed:
        return  # also if that has raised the epoch: Flink repeats commits in the first protocol
    _check_owner(state, identity)
    end = EndTransaction(name, *identity, request.committed, state.serial or 0)
    outcome = await ask_coordinator(cluster, end, deadline)
    if outcome.committed and request.committed:
        return
    if outcome.follower != identity:
        raise Refusal(ErrorCode.INVALID_PRODUCER_EPOCH)
    if outcome.committed != request.committed:
        raise Refusal(ErrorCode.INVALID_TXN_STATE)


async def open_serial(gateway: Gateway, caller: Caller, request: TxnOffsetCommitRequest) -> int:
    """Return the serial of the producer's open transaction, to which this group has been added. In
    the second protocol, this adds it. Raises `AegisError`, `Refusal`."""
    cluster = gateway.cluster
    deadline = cluster.now() + TRANSACTION_STEP_S
    partition = await partition_of_group(cluster, request.group_id, deadline)
    if caller.version >= SECOND_PROTOCOL_SINCE:
        await _join(cluster, request, [partition], deadline)
    state = await _own_state(cluster, request.transactional_id, _identity_of(request), deadline)
    caller.require_waiting()
    is_missing = all(part.topic_partition != partition for part in state.parts)
    if state.phase is not Phase.OPEN or is_missing:
        is_new = caller.version >= ABORTABLE_SINCE
        raise Refusal(ErrorCode.TRANSACTION_ABORTABLE if is_new else ErrorCode.INVALID_TXN_STATE)
    return state.serial or 0


async def _join_known(
    cluster: ClusterClient, request: Step, partitions: Collection[TopicPartition], deadline: float
) -> set[TopicPartition]:
    """Add the partitions, or return those that do not exist."""

    def unknown() -> set[TopicPartition]:
        return {partition for partition in partitions if not _exists(cluster, partition)}

    if not unknown():
        try:
            await _join(cluster, request, partitions, deadline)
        except TopicNotFound:
            pass  # it was deleted since this gateway has last asked
        else:
            return set()
    names = {partition.topic for partition in partitions if is_topic_name(partition.topic)}
    await cluster.refresh(sorted(names), deadline)
    missing = unknown()
    if not missing:
        await _join(cluster, request, partitions, deadline)
    return missing


def _exists(cluster: ClusterClient, partition: TopicPartition) -> bool:
    info = (
        None if is_internal_topic(partition.topic) else cluster.metadata.topics.get(partition.topic)
    )
    return info is not None and 0 <= partition.partition < len(info.partitions)


async def _join(
    cluster: ClusterClient, request: Step, partitions: Collection[TopicPartition], deadline: float
) -> None:
    name = request.transactional_id
    identity = _identity_of(request)
    _check(name, identity)
    try:
        await transaction_calls.join(cluster, name, identity, partitions, deadline)
    except ProducerFenced, TransactionAborted, NoOpenTransaction:
        await _own_state(cluster, name, identity, deadline)  # says so if the id has expired
        raise Refusal(ErrorCode.INVALID_PRODUCER_EPOCH) from None


async def _own_state(
    cluster: ClusterClient, name: str, identity: ProducerIdAndEpoch, deadline: float
) -> TransactionState:
    """Return the state of a transactional id. Raises `Refusal` unless it is this producer's."""
    state = await _state(cluster, name, identity, deadline)
    _check_owner(state, identity)
    return state


async def _state(
    cluster: ClusterClient, name: str, identity: ProducerIdAndEpoch, deadline: float
) -> TransactionState:
    _check(name, identity)
    try:
        return await transaction_calls.describe(cluster, name, deadline)
    except NoOpenTransaction:
        raise Refusal(ErrorCode.INVALID_PRODUCER_ID_MAPPING) from None


def _check_owner(state: TransactionState, identity: ProducerIdAndEpoch) -> None:
    if state.producer != identity.producer:
        raise Refusal(ErrorCode.INVALID_PRODUCER_ID_MAPPING)
    if state.epoch != identity.epoch or state.serial is None:
        raise Refusal(ErrorCode.INVALID_PRODUCER_EPOCH)


def _identity_of(request: Step) -> ProducerIdAndEpoch:
    return ProducerIdAndEpoch(ProducerId(request.producer_id), request.producer_epoch)


def _check(name: str, identity: ProducerIdAndEpoch) -> None:
    if not is_valid_id(name):
        raise Refusal(ErrorCode.INVALID_REQUEST)
    if identity.producer < 0:
        raise Refusal(ErrorCode.INVALID_PRODUCER_ID_MAPPING)
    if identity.epoch < 0:
        raise Refusal(ErrorCode.INVALID_PRODUCER_EPOCH)


HANDLERS: Final[Handlers] = {
    AddPartitionsToTxnRequest: add_partitions,
    AddOffsetsToTxnRequest: add_offsets,
    EndTxnRequest: end_transaction,
}
