"""Answers Fetch requests with the record batches that the brokers return, unchanged.

Every consumer has a session (`fetch_sessions`), whether it knows that or not. One that knows names
only what has changed, and gets only that. librdkafka names everything (`repeated_fetch`), but
needs only the changes. All others get a row for each partition.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec.structs import replace

from aegis_cluster import limits
from aegis_cluster.errors import PeerViolation
from aegis_cluster.kafka import codec
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.gateway import CloseConnection
from aegis_cluster.kafka.memory_pool import MemoryPool
from aegis_cluster.kafka.messages.records import (
    AbortedTransaction,
    FetchableTopicResponse,
    FetchedById,
    FetchRequest,
    FetchResponse,
    PartitionData,
)
from aegis_cluster.kafka.records.fetch_sessions import (
    FIRST_EPOCH,
    NO_EPOCH,
    NO_SESSION,
    FetchSessionCache,
)
from aegis_cluster.kafka.records.reading import READ_COMMITTED
from aegis_cluster.kafka.records.repeated_fetch import BY_ID_SINCE, COMPARED_SINCE, RepeatedFetch
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.security.throttling import GatewayThrottle

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.messages.records import FetchPartition
    from aegis_cluster.kafka.records.fetch_sessions import KafkaFetchSession
    from aegis_cluster.kafka.records.reading import ConsumerReads, PartitionCursor, Topic
    from aegis_cluster.kafka.security.access import Access

ALL_ROWS_S: Final = 1.0
"""librdkafka gets all rows this often. It reports the end of a partition again after a seek or a
pause, which its requests need not show."""
REPEATED_ERROR_S: Final = 0.02
"""The delay of a response that only repeats errors, because aiokafka retries without a pause."""


async def fetch(gateway: Gateway, caller: Caller, request: FetchRequest) -> FetchResponse:
    sessions = gateway.state(FetchSessionCache)
    try:
        session, request = _session_for(sessions, caller, request)
    except Refusal as refusal:
        return FetchResponse(error_code=refusal.code)
    request.max_bytes = gateway.state(GatewayThrottle).fetch_bytes(caller, request.max_bytes)
    reading = session.reading
    now = gateway.cluster.now
    try:
        answers = await _read(gateway, access_of(gateway, caller, request), reading, request)
    except BaseException:
        reading.close()
        raise
    updated = _changed_among(answers)
    listed: Iterable[PartitionCursor] = reading.cursors.values()
    if request.session_epoch not in (FIRST_EPOCH, NO_EPOCH):
        listed = updated
    elif session.repeated is not None:
        if session.all_sent_at is None or now() >= session.all_sent_at + ALL_ROWS_S:
            session.all_sent_at = now()
        else:
            listed = answers
    response = _response(listed, answers, caller.version, request)
    for cursor, answer in answers.items():
        if answer.records:
            cursor.rank = next(reading.ranks)  # the others come first next time
    reading.end()
    response.session_id = sessions.keep(session)
    return response


# ---- the request


def _session_for(
    sessions: FetchSessionCache, caller: Caller, request: FetchRequest
) -> tuple[KafkaFetchSession, FetchRequest]:
    """Return the session with the request's partitions in it, and the request, which is decoded
    here if it has come as `caller.body`. Raises `Refusal`, `CloseConnection`."""
    connection_session = sessions.of_connection(caller)
    body = caller.body
    if body is not None:
        if (
            connection_session
            and connection_session.repeated
            and (changes := connection_session.repeated.changes(caller.version, body))
        ):
            for topic, asked in changes[1]:
                connection_session.reading.put(topic, asked)
            return connection_session, changes[0]
        request = _decoded(caller.version, body)
    if request.session_epoch in (FIRST_EPOCH, NO_EPOCH):
        session = sessions.for_all(caller, request, connection_session)
        session.reading.put_all(_topics_of(request))
        session.name_bytes = 0
    else:
        session = sessions.for_changes(caller, request)
        _change(session.reading, request)
    session.reading.isolate(request.isolation_level)
    lengths = (len(topic.topic) for topic in request.topics)
    session.name_bytes += sum(size for size in lengths if size > limits.TOPIC_NAME_CHARS_MAX)
    is_sessionless = (request.session_id, request.session_epoch) == (NO_SESSION, NO_EPOCH)
    if body is not None and is_sessionless and caller.version >= COMPARED_SINCE:
        with contextlib.suppress(PeerViolation):
            session.repeated = RepeatedFetch(caller.version, body, request)
    return session, request


def _decoded(version: int, body: bytes) -> FetchRequest:
    try:
        return codec.decode(FetchRequest, version, body, tags=FetchRequest.api.is_flexible(version))
    except PeerViolation as error:
        raise CloseConnection(str(error)) from error


def _topics_of(request: FetchRequest) -> list[tuple[Topic, Sequence[FetchPartition]]]:
    return [
        *((topic.topic, topic.partitions) for topic in request.topics),
        *((topic.topic_id, topic.partitions) for topic in request.topics_by_id),
    ]


def _change(reading: ConsumerReads, request: FetchRequest) -> None:
    for topic, partitions in _topics_of(request):
        for asked in partitions:
            reading.put(topic, asked)
    for forgotten in request.forgotten_topics_data:
        for number in forgotten.partitions:
            reading.remove(forgotten.topic or forgotten.topic_id, number)


# ---- the response


async def _read(
    gateway: Gateway, access: Access, reading: ConsumerReads, request: FetchRequest
) -> dict[PartitionCursor, PartitionData]:
    """Return the answers for the changed partitions, with as many records as memory allows."""
    pool = gateway.state(MemoryPool)
    now = gateway.cluster.now
    deadline = now() + min(request.max_wait_ms, limits.FETCH_WAIT_MS_MAX) / 1_000
    if not pool.available_for_fetches():
        await pool.wait_for_records(deadline - now())
    request.max_bytes = min(request.max_bytes, pool.available_for_fetches())
    await reading.read(request, deadline, access)
    if _only_repeats_errors(reading.changed):
        await asyncio.sleep(min(REPEATED_ERROR_S, deadline - now()))
    cursors = sorted(reading.changed, key=attrgetter("rank"))
    most = pool.available_for_fetches()
    if sum(len(batch) for cursor in cursors for batch in cursor.batches) <= most:
        return _answers(request, cursors)
    answers = _answers(replace(request, max_bytes=min(request.max_bytes, most)), cursors)
    for answer in answers.values():  # a view would keep all that was read in memory
        batches = cast("Sequence[memoryview]", answer.records or ())
        answer.records = b"".join(batches) if most else b""
    return answers


def _only_repeats_errors(cursors: Collection[PartitionCursor]) -> bool:
    if any(cursor.batches for cursor in cursors):
        return False
    return any(cursor.code and cursor.last_sent and cursor.last_sent[0] for cursor in cursors)


def _answers(
    request: FetchRequest, cursors: Iterable[PartitionCursor]
) -> dict[PartitionCursor, PartitionData]:
    """Keep within the client's limits, except for the first batch: else it could never go on."""
    answers = {}
    sent = 0
    for cursor in cursors:
        result = cursor.result
        if cursor.code or result is None:
            code = cursor.code or ErrorCode.NOT_LEADER_OR_FOLLOWER
            answers[cursor] = PartitionData(cursor.number, code, -1)
            continue
        limit = min(request.max_bytes, sent + cursor.bytes_max)
        batches = []
        for batch in cursor.batches:
            if sent and sent + len(batch) > limit:
                break
            batches.append(batch)
            sent += len(batch)
        aborted = None
        if request.isolation_level == READ_COMMITTED:
            ranges = (AbortedTransaction(producer, first) for producer, first, _ in result.aborted)
            aborted = sorted(ranges, key=attrgetter("first_offset"))
        answers[cursor] = PartitionData(
            partition_index=cursor.number,
            high_watermark=result.high_watermark,
            last_stable_offset=result.last_stable_offset,
            log_start_offset=result.log_start,
            aborted_transactions=aborted,
            records=batches,
        )
    return answers


def _changed_among(answers: Mapping[PartitionCursor, PartitionData]) -> list[PartitionCursor]:
    """Return the partitions with records, an error, or other offsets than in their last
    response."""
    updated = []
    for cursor, row in answers.items():
        offsets_now = (
            row.error_code,
            row.high_watermark,
            row.last_stable_offset,
            row.log_start_offset,
        )
        if row.records or row.error_code or offsets_now != cursor.last_sent:
            cursor.last_sent = offsets_now
            updated.append(cursor)
    return updated


def _response(
    listed: Iterable[PartitionCursor],
    answers: Mapping[PartitionCursor, PartitionData],
    version: int,
    request: FetchRequest,
) -> FetchResponse:
    def row_of(cursor: PartitionCursor) -> PartitionData | codec.Encoded:
        if cursor in answers:
            return answers[cursor]
        cursor.row = codec.encode_row(_answers(request, [cursor])[cursor], FetchResponse, version)
        return cursor.row

    topics: list[tuple[Any, Any]] = [
        (topic, [cursor.row or row_of(cursor) for cursor in cursors])
        for topic, cursors in groupby(listed, attrgetter("topic"))
    ]
    if version >= BY_ID_SINCE:
        return FetchResponse(responses_by_id=[FetchedById(*topic) for topic in topics])
    return FetchResponse(responses=[FetchableTopicResponse(*topic) for topic in topics])


HANDLERS: Final[Handlers] = {FetchRequest: fetch}
