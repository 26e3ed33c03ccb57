"""Answers ShareFetch and ShareAcknowledge, the requests of a session.

`RecordAcquirer` locks records for the member, and returns each partition's batches as a load.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits
from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.messages.share import (
    AcquiredRecords,
    ShareAcknowledgedPartition,
    ShareAcknowledgedTopic,
    ShareAcknowledgeRequest,
    ShareAcknowledgeResponse,
    ShareFetchedPartition,
    ShareFetchedTopic,
    ShareFetchRequest,
    ShareFetchResponse,
)
from aegis_cluster.kafka.names import fits
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.share.acknowledging import acknowledge, batches_of
from aegis_cluster.kafka.share.acquiring import RecordAcquirer
from aegis_cluster.kafka.share.queues import check_group
from aegis_cluster.kafka.share.sessions import CLOSE_EPOCH, OPEN_EPOCH, ShareSessionCache
from aegis_cluster.kafka.share.settings import DELIVERIES_MAX
from aegis_cluster.security.acl.model import Kind

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.share.sessions import Partition, ShareSession


async def share_fetch(
    gateway: Gateway, caller: Caller, request: ShareFetchRequest
) -> ShareFetchResponse:
    now = gateway.cluster.now
    batches = batches_of(request.topics)
    deadline = now() + min(request.max_wait_ms, limits.FETCH_WAIT_MS_MAX) / 1_000
    acknowledgements = {partition: some for partition, some in batches.items() if some}
    access = access_of(gateway, caller, request)
    try:
        access.require(Kind.GROUP, request.group_id or "")
        session = await _session_of_fetch(
            gateway, caller, request, acknowledges=bool(acknowledgements)
        )
        if request.share_session_epoch != CLOSE_EPOCH:
            _change_partitions(session, request)
    except Refusal as refusal:
        if refusal.code == ErrorCode.SHARE_SESSION_LIMIT_REACHED:
            await asyncio.sleep(deadline - now())  # clients ask again at once
        return ShareFetchResponse(error_code=refusal.code, error_message=str(refusal))
    acquiring = RecordAcquirer(session, request)
    async with session.busy:
        session.access = access
        session.renew_configs()
        codes = await acknowledge(session, acknowledgements, renews=request.is_renew_ack)
        if session.partitions and request.max_records > 0 and request.max_bytes > 0:
            await acquiring.run(deadline)
    if request.share_session_epoch == CLOSE_EPOCH:
        await session.end()
    elif acquiring.loads:
        gateway.tasks.once((session, "alive"), session.keep_alive)
    rows = _by_topic(_fetched(session, acquiring, codes))
    topics = [ShareFetchedTopic(*row) for row in rows.items()]
    return ShareFetchResponse(acquisition_lock_timeout_ms=session.lock_ms, responses=topics)


async def share_acknowledge(
    gateway: Gateway, caller: Caller, request: ShareAcknowledgeRequest
) -> ShareAcknowledgeResponse:
    access = access_of(gateway, caller, request)
    try:
        access.require(Kind.GROUP, request.group_id or "")
        names = await _names_in(gateway, request)
        session = gateway.state(ShareSessionCache).go_on(*names, request.share_session_epoch)
    except Refusal as refusal:
        return ShareAcknowledgeResponse(error_code=refusal.code, error_message=str(refusal))
    async with session.busy:
        session.access = access
        codes = await acknowledge(session, batches_of(request.topics), renews=request.is_renew_ack)
    if request.share_session_epoch == CLOSE_EPOCH:
        await session.end()
    rows = _by_topic({key: ShareAcknowledgedPartition(key[1], code) for key, code in codes.items()})
    topics = [ShareAcknowledgedTopic(*row) for row in rows.items()]
    return ShareAcknowledgeResponse(acquisition_lock_timeout_ms=session.lock_ms, responses=topics)


async def _names_in(
    gateway: Gateway, request: ShareFetchRequest | ShareAcknowledgeRequest
) -> tuple[str, str]:
    """Return the group and the member. Raises `Refusal`."""
    group = request.group_id
    member = request.member_id
    if not (group and member and fits(member)):
        raise Refusal(ErrorCode.INVALID_REQUEST, "The request lacks a valid group or member.")
    try:
        check_group(group)
    except AegisError as error:
        raise Refusal(ErrorCode.SHARE_SESSION_NOT_FOUND, str(error)) from error
    return group, member


async def _session_of_fetch(
    gateway: Gateway, caller: Caller, request: ShareFetchRequest, *, acknowledges: bool
) -> ShareSession:
    names = await _names_in(gateway, request)
    sessions = gateway.state(ShareSessionCache)
    sizes = request.max_wait_ms, request.min_bytes, request.max_bytes, request.max_records
    if request.is_renew_ack and any(sizes):
        raise Refusal(
            ErrorCode.INVALID_REQUEST,
            "Cannot renew locks and fetch records in one request. Set its limits and its"
            " wait to 0.",
        )
    if request.share_session_epoch != OPEN_EPOCH:
        return sessions.go_on(*names, request.share_session_epoch)
    if acknowledges:
        raise Refusal(ErrorCode.INVALID_REQUEST, "The first fetch cannot acknowledge records.")
    return sessions.open(*names, caller)


def _change_partitions(session: ShareSession, request: ShareFetchRequest) -> None:
    for topic in request.topics:
        for row in topic.partitions:
            session.partitions.setdefault((topic.topic_id, row.partition_index))
    for forgotten in request.forgotten_topics_data:
        for number in forgotten.partitions:
            session.partitions.pop((forgotten.topic_id, number), None)
    if len(session.partitions) > limits.KAFKA_SHARE_PARTITIONS_MAX:
        session.partitions = {}
        why = f"A session has at most {limits.KAFKA_SHARE_PARTITIONS_MAX} partitions."
        raise Refusal(ErrorCode.INVALID_REQUEST, why)


def _fetched(
    session: ShareSession, acquiring: RecordAcquirer, acknowledged: Mapping[Partition, ErrorCode]
) -> dict[Partition, ShareFetchedPartition]:
    """Return a row for each partition with records or acknowledgements, or with a changed code."""
    rows = {}
    for key, last_code in (
        dict.fromkeys((*acknowledged, *acquiring.loads)) | session.partitions
    ).items():
        code = acquiring.codes.get(key, ErrorCode.NONE)
        load = acquiring.loads.get(key)
        if key in session.partitions:
            session.partitions[key] = code
        if load is None and not code and last_code == code and key not in acknowledged:
            continue
        row = rows[key] = ShareFetchedPartition(
            key[1], code, acquiring.reasons.get(key), acknowledged.get(key, ErrorCode.NONE)
        )
        if load is not None:
            row.records = load.batches
            row.acquired_records = [
                AcquiredRecords(run.first, run.end - 1, min(run.deliveries, DELIVERIES_MAX))
                for run in load.read
            ]
    return rows


def _by_topic[T](rows: Mapping[Partition, T]) -> dict[bytes, list[T]]:
    topics: dict[bytes, list[T]] = {}
    for (topic, _), row in rows.items():
        topics.setdefault(topic, []).append(row)
    return topics


HANDLERS: Final[Handlers] = {
    ShareFetchRequest: share_fetch,
    ShareAcknowledgeRequest: share_acknowledge,
}
