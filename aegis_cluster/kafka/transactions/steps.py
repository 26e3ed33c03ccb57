"""The steps of a transaction: partitions and groups are added to it, and it is ended.

The rule it protects: what a gateway sends about offsets or the end names the transaction's turn. So
a request that is late or repeated within the cluster never affects the next transaction.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.connection.coordinators import ask_coordinator, place_of_group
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
from aegis_cluster.limits import TRANSACTION_PARTICIPANTS_MAX
from aegis_cluster.wire.messages.transactions import EndTransaction, Identity, Phase
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handler
    from aegis_cluster.wire.messages.transactions import TransactionState

    Step = AddPartitionsToTxnRequest | AddOffsetsToTxnRequest | EndTxnRequest

ANSWER_S: Final = 5.0
"""Seconds after which a client is told to find the coordinator again and repeat its request."""
FENCED_SINCE: Final = 2
"""The first version of each of these requests whose clients know PRODUCER_FENCED."""


def _code_for(caller: Caller, refusal: Refusal) -> ErrorCode:
    """Return the code in the answer to one of this module's requests."""
    if refusal.code is ErrorCode.INVALID_PRODUCER_EPOCH and caller.version >= FENCED_SINCE:
        return ErrorCode.PRODUCER_FENCED
    return refusal.code


def is_valid_id(name: str) -> bool:
    """Whether this can be a transactional id."""
    return bool(name) and fits(name)


async def add_partitions(
    gateway: Gateway, caller: Caller, request: AddPartitionsToTxnRequest
) -> AddPartitionsToTxnResponse:
    """Add all of the partitions to the transaction, or none."""
    cluster = gateway.cluster
    deadline = cluster.now() + ANSWER_S
    places = {TopicPartition(t.name, number) for t in request.topics for number in t.partitions}
    code, unknown = ErrorCode.OPERATION_NOT_ATTEMPTED, set[TopicPartition]()
    try:
        with _refusals():
            if len(places) > TRANSACTION_PARTICIPANTS_MAX:
                raise Refusal(ErrorCode.INVALID_REQUEST)
            unknown = await _join_known(cluster, request, places, deadline)
        code = code if unknown else ErrorCode.NONE
    except Refusal as refusal:
        code = _code_for(caller, refusal)

    def result(place: TopicPartition) -> AddPartitionsToTxnPartitionResult:
        own = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if place in unknown else code
        return AddPartitionsToTxnPartitionResult(
            partition_index=place.partition, partition_error_code=own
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
    deadline = cluster.now() + ANSWER_S
    try:
        with _refusals():
            place = await place_of_group(cluster, request.group_id, deadline)
            await _join(cluster, request, [place], deadline)
    except Refusal as refusal:
        return AddOffsetsToTxnResponse(error_code=_code_for(caller, refusal))
    return AddOffsetsToTxnResponse()


async def end_transaction(
    gateway: Gateway, caller: Caller, request: EndTxnRequest
) -> EndTxnResponse:
    """Commit or abort the latest transaction. A repeat with the same outcome succeeds."""
    cluster, name = gateway.cluster, request.transactional_id
    deadline = cluster.now() + ANSWER_S
    identity = _identity_of(request)
    try:
        with _refusals():
            state = await _own_state(cluster, name, identity, deadline)
            end = EndTransaction(name, *identity, request.committed, state.turn or 0)
            outcome = await ask_coordinator(cluster, end, deadline)
        if outcome.committed and request.committed:
            return EndTxnResponse()
        if outcome.follower != identity:
            raise Refusal(ErrorCode.INVALID_PRODUCER_EPOCH)
        if outcome.committed != request.committed:
            raise Refusal(ErrorCode.INVALID_TXN_STATE)
    except Refusal as refusal:
        return EndTxnResponse(error_code=_code_for(caller, refusal))
    return EndTxnResponse()


async def open_turn(
    gateway: Gateway, transactional_id: str, producer_id: int, epoch: int, group: str
) -> int:
    """Return the turn of the producer's open transaction, to which this group has been added.

    Raises `Refusal`.
    """
    cluster = gateway.cluster
    deadline = cluster.now() + ANSWER_S
    identity = Identity(ProducerId(producer_id), epoch)
    with _refusals():
        state = await _own_state(cluster, transactional_id, identity, deadline)
        place = await place_of_group(cluster, group, deadline)
    if state.phase is not Phase.OPEN or all(part.place != place for part in state.parts):
        raise Refusal(ErrorCode.INVALID_TXN_STATE)
    return state.turn or 0


async def _join_known(
    cluster: ClusterClient, request: Step, places: Collection[TopicPartition], deadline: float
) -> set[TopicPartition]:
    """Add the partitions, or return those that do not exist."""

    def unknown() -> set[TopicPartition]:
        return {place for place in places if not _exists(cluster, place)}

    if not unknown():
        try:
            await _join(cluster, request, places, deadline)
        except TopicNotFound:
            pass  # it was deleted since this gateway has last asked
        else:
            return set()
    names = {place.topic for place in places if is_topic_name(place.topic)}
    await cluster.refresh(sorted(names), deadline)
    missing = unknown()
    if not missing:
        await _join(cluster, request, places, deadline)
    return missing


def _exists(cluster: ClusterClient, place: TopicPartition) -> bool:
    info = None if is_internal_topic(place.topic) else cluster.metadata.topics.get(place.topic)
    return info is not None and 0 <= place.partition < len(info.partitions)


async def _join(
    cluster: ClusterClient, request: Step, places: Collection[TopicPartition], deadline: float
) -> None:
    name, identity = request.transactional_id, _identity_of(request)
    _check(name, identity)
    try:
        await transaction_calls.join(cluster, name, identity, places, deadline)
    except (ProducerFenced, TransactionAborted, NoOpenTransaction):
        await _own_state(cluster, name, identity, deadline)  # says so if the id has expired
        raise Refusal(ErrorCode.INVALID_PRODUCER_EPOCH) from None


async def _own_state(
    cluster: ClusterClient, name: str, identity: Identity, deadline: float
) -> TransactionState:
    """Return the state of a transactional id. Raises `Refusal` unless it is this producer's."""
    _check(name, identity)
    try:
        state = await transaction_calls.describe(cluster, name, deadline)
    except NoOpenTransaction:
        raise Refusal(ErrorCode.INVALID_PRODUCER_ID_MAPPING) from None
    if state.producer != identity.producer:
        raise Refusal(ErrorCode.INVALID_PRODUCER_ID_MAPPING)
    if state.epoch != identity.epoch or state.turn is None:
        raise Refusal(ErrorCode.INVALID_PRODUCER_EPOCH)
    return state


def _identity_of(request: Step) -> Identity:
    return Identity(ProducerId(request.producer_id), request.producer_epoch)


def _check(name: str, identity: Identity) -> None:
    if not is_valid_id(name):
        raise Refusal(ErrorCode.INVALID_REQUEST)
    if identity.producer < 0:
        raise Refusal(ErrorCode.INVALID_PRODUCER_ID_MAPPING)
    if identity.epoch < 0:
        raise Refusal(ErrorCode.INVALID_PRODUCER_EPOCH)


@contextmanager
def _refusals() -> Iterator[None]:
    """Raise the cluster's errors as `Refusal`."""
    try:
        yield
    except AegisError as error:
        raise Refusal(coordinator_code_of(error)) from error


HANDLERS: Final[dict[Any, Handler]] = {
    AddPartitionsToTxnRequest: add_partitions,
    AddOffsetsToTxnRequest: add_offsets,
    EndTxnRequest: end_transaction,
}
