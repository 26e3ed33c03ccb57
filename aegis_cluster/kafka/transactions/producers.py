"""Gives out producer ids and epochs.

An idempotent producer gets a new id each time, and raises its epoch by itself. A transactional one
takes over its transactional id, or names its last identity to continue with the next epoch after an
error (KIP-360).
"""

from __future__ import annotations

import logging
import uuid
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.errors import AegisError, ProducerFenced
from aegis_cluster.ids import ProducerId
from aegis_cluster.kafka.errors import ErrorCode, coordinator_code_of
from aegis_cluster.kafka.messages.transactions import InitProducerIdRequest, InitProducerIdResponse
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.transactions.steps import TRANSACTION_STEP_S, is_valid_id
from aegis_cluster.limits import (
    GROUP_NAME_CHARS_MAX,
    TRANSACTION_TIMEOUT_MS_MAX,
    TRANSACTION_TIMEOUT_MS_MIN,
)
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.wire.messages.transactions import BeginProducer, ProducerIdAndEpoch

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers

FENCED_SINCE: Final = 4
"""The first version whose clients know PRODUCER_FENCED."""

_log = logging.getLogger(__name__)


async def init_producer_id(
    gateway: Gateway, caller: Caller, request: InitProducerIdRequest
) -> InitProducerIdResponse:
    """Give a producer its id and epoch."""
    cluster = gateway.cluster
    name = request.transactional_id
    deadline = cluster.now() + TRANSACTION_STEP_S
    access = access_of(gateway, caller, request)
    if name is not None and not access.may(Kind.TRANSACTIONAL_ID, name):
        return _refused(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    if name is None:
        if not access.may_some(Operation.WRITE, Kind.TOPIC):
            return _refused(ErrorCode.CLUSTER_AUTHORIZATION_FAILED)
        try:
            return InitProducerIdResponse(producer_id=await cluster.new_producer_id(deadline))
        except AegisError:
            return _refused(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)
    if not is_valid_id(name) or (request.producer_id < 0) != (request.producer_epoch < 0):
        return _refused(ErrorCode.INVALID_REQUEST)
    if not 0 < request.transaction_timeout_ms <= TRANSACTION_TIMEOUT_MS_MAX:
        return _refused(ErrorCode.INVALID_TRANSACTION_TIMEOUT)
    try:
        begun = await ask_coordinator(cluster, _begin(name, caller, request), deadline)
    except ProducerFenced:
        if request.producer_id < 0:  # overtaken, perhaps by its own attempt at another gateway
            return _refused(ErrorCode.CONCURRENT_TRANSACTIONS)
        is_new = caller.version >= FENCED_SINCE
        return _refused(ErrorCode.PRODUCER_FENCED if is_new else ErrorCode.INVALID_PRODUCER_EPOCH)
    except AegisError as error:
        return _refused(coordinator_code_of(error))
    return InitProducerIdResponse(producer_id=begun.producer, producer_epoch=begun.epoch)


def _begin(name: str, caller: Caller, request: InitProducerIdRequest) -> BeginProducer:
    known = None
    token = uuid.uuid4().hex
    if request.producer_id >= 0:
        known = ProducerIdAndEpoch(ProducerId(request.producer_id), request.producer_epoch)
        token = f"after {known.producer}/{known.epoch}"  # a repeat may come to any gateway
    timeout_ms = max(request.transaction_timeout_ms, TRANSACTION_TIMEOUT_MS_MIN)
    client = f"{caller.client_id} at {caller.host}"[-GROUP_NAME_CHARS_MAX:]
    # Unlike native producers, Kafka's may keep one epoch over many transactions.
    return BeginProducer(name, timeout_ms, client, token, known, keeps_epoch=True)


def _refused(code: ErrorCode) -> InitProducerIdResponse:
    return InitProducerIdResponse(error_code=code, producer_epoch=-1)


HANDLERS: Final[Handlers] = {InitProducerIdRequest: init_producer_id}
