"""Handles Produce: checks each batch, and forwards it to the leading shard.

Every write waits for a majority, whatever `acks` asks for.

The idea: a write whose routes (the leaders' addresses) and links (connections) are ready is sent as
soon as it is read, and answered as soon as the shard's reply is. A task and its turns of the loop
would cost more than all the rest.

The rule it protects: the batches of one connection are stored in the order of their requests, and
none behind one that has failed for a transient reason (`first_batches`, `plain_batches`).
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import astuple

from aegis_cluster import limits
from aegis_cluster.errors import (
    AegisError,
    NoOpenTransaction,
    NotReady,
    OutOfOrderSequence,
    UnknownProducer,
)
from aegis_cluster.kafka.errors import ErrorCode, Refusal, leader_code_of
from aegis_cluster.kafka.gateway import CloseConnection
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.kafka.messages.records import (
    BatchIndexAndErrorMessage,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceResponse,
)
from aegis_cluster.kafka.records.batch_checks import BadRecords, MisplacedKey, check
from aegis_cluster.kafka.records.plain_batches import PlainBatches
from aegis_cluster.kafka.records.write_rules import TopicRules
from aegis_cluster.kafka.security.access import GatewayAcls
from aegis_cluster.kafka.shards import results_of, sub_requests_of
from aegis_cluster.kafka.transactions.first_batches import FirstBatches, follows
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.layout import BATCH_HEADER_BYTES, batch_header
from aegis_cluster.wire.messages.records import Batch, Produce, Produced, WriteSequence
from aegis_cluster.wire.protocol import Acks

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Gateway, Peer
    from aegis_cluster.kafka.leaders import Route
    from aegis_cluster.kafka.security.access import Access
    from aegis_cluster.kafka.shards import SubRequest
    from aegis_cluster.wire.layout import BatchHeader
    from aegis_cluster.wire.protocol import Reply, WireBuffer

    Done = Callable[[ProduceResponse | CloseConnection | None], None]

_log = logging.getLogger(__name__)

_FIRST_WITH_BATCHES: Final = 3
"""Earlier versions of the request have records in Kafka's old formats."""
_ABORTABLE_SINCE: Final = 11
_JOINS_SINCE: Final = 12
_NO_ACKS: Final = 0
_ACKS: Final = (-1, _NO_ACKS, 1)
_QUORUM: Final = Acks.QUORUM
_REFUSED: Final = AegisError("The batch is rejected here.")
_BEHIND: Final = NotReady("An earlier batch for this partition is missing; send both again.")
_GROWN: Final = NotReady("The topic has more partitions now. Fetch its metadata.")
"""Without this, a client would hash by the old number for minutes."""
_WOULD_REORDER: Final = (
    "A write has failed, and later ones would overtake it. The client connects again; with"
    " enable.idempotence, it could stay."
)
_RETRIABLE: Final = frozenset(
    {
        ErrorCode.KAFKA_STORAGE_ERROR,
        ErrorCode.NOT_ENOUGH_REPLICAS,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.REQUEST_TIMED_OUT,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    }
)
"""The failures after which clients send a batch again."""
WAIT_MS_MIN: Final = 1_000
CHECKED_BYTES_MAX: Final = 16 * limits.MIB
"""Other connections go first when so many bytes of this one were checked without a pause."""


class Item(msgspec.Struct):
    """One batch of a request.

    given: as the client has sent it.
    batch: as its check has left it.
    response: its row, which is filled in when the outcome is known.
    ahead: its producer's batch before it that may be missing.
    """

    given: WireBuffer
    batch: WireBuffer
    response: PartitionProduceResponse
    header: BatchHeader | None = None
    is_stamped: bool = False
    ahead: BatchHeader | None = None


class Write(msgspec.Struct):
    """A request under way.

    partitions: topic and number of each item.
    routes: of the items that are checked.
    unanswered: the sub-requests without a reply.
    number: counts the writes of its connection.
    """

    version: int
    request: ProduceRequest
    response: ProduceResponse
    partitions: list[tuple[str, int]]
    items: list[Item]
    done: Done
    routes: list[Route | AegisError]
    unanswered: int = 0
    number: int = 0


class ProduceWriter:
    """Carries out the writes of one connection."""

    def __init__(self, gateway: Gateway, peer: Peer) -> None:
        self._gateway = gateway
        self._peer = peer
        self._leaders = gateway.state(LeaderCache)
        self._rules = gateway.state(TopicRules)
        self._acl_rules = gateway.state(GatewayAcls)
        self._access: Access | None = None
        # These keep the order of batches with and without a producer id after a failure.
        self._firsts = FirstBatches()
        self._plain = PlainBatches(gateway.cluster.now)
        self._grown_to: dict[str, int] = {}
        self._writes = 0
        self._was_unknown = False
        """Whether a partition has not known a producer of this connection."""
        self._checked_bytes = 0
        self._waiting: deque[Write] = deque()
        """The writes that are not sent yet, in their order."""

    def write(self, version: int, request: ProduceRequest, done: Done) -> None:
        """Begin a write.

        done: gets the response, maybe at once; None: the client expects none.
        """
        write = _write_of(version, request, done)
        if refusal := _refusal(version, request):
            for item in write.items:
                _refuse(item, *refusal)
            _finish(write)
        else:
            self._waiting.append(write)
            if len(self._waiting) == 1:
                self._gateway.tasks.start(self._send_waiting())

    async def _send_waiting(self) -> None:
        while self._waiting:
            write = self._waiting[0]
            try:
                await self._acl_rules.ready()
                routes = await self._open(write.partitions)
                while not self._check(write, routes):
                    await asyncio.sleep(0)
                    self._checked_bytes = 0
                self._send(write)
            except CloseConnection as reason:
                write.done(reason)
                return  # it stays in the queue, so that no later write takes its place
            except Exception:  # noqa: BLE001 - the writes behind it would wait for ever
                _log.exception("A write could not be sent.")
                write.done(CloseConnection())
                return
            self._waiting.popleft()

    async def _open(self, partitions: Sequence[tuple[str, int]]) -> list[Route | AegisError]:
        """Return the routes, after their links have had the time to connect."""
        routes = await self._leaders.routes(partitions)
        await self._rules.renew(partitions)
        for sub in sub_requests_of(routes):
            try:
                await self._leaders.link(sub.endpoint, self._peer)
            except AegisError as error:
                for index, route in sub.routes.items():
                    routes[index] = error
                    self._leaders.invalidate(route, error)
        return routes

    def _check(self, write: Write, routes: Sequence[Route | AegisError]) -> bool:
        """Check further batches, until other connections have to go first. Returns whether all are
        checked."""
        access = self._access = self._access or self._acl_rules.of(self._peer, ProduceRequest)
        checks_acls = access.acls_apply
        if checks_acls and not write.routes:
            _check_transaction(access, write)
        while len(write.routes) < len(write.items):
            if self._checked_bytes >= CHECKED_BYTES_MAX:
                return False
            item = write.items[len(write.routes)]
            route = routes[len(write.routes)]
            topic, number = write.partitions[len(write.routes)]
            if checks_acls and not access.may(Kind.TOPIC, topic):
                _forbid(write, access.refusal(Kind.TOPIC, topic))
                continue
            write.routes.append(route)
            if isinstance(route, AegisError):
                _fail(item, route)
                continue
            if self._has_grown(topic) and self._retries(write, item):
                _fail(item, _GROWN)
                write.routes[-1] = _REFUSED
                continue
            rules = self._rules.of(route.topic)
            target = self._gateway.cluster.metadata.topics.get(topic, route.topic), number
            try:
                item.batch, item.header, unpacked = check(item.batch, rules, write.version, target)
                item.is_stamped = rules.stamps
                self._checked_bytes += unpacked
            except (AegisError, Refusal) as error:
                if isinstance(error, MisplacedKey):  # some clients show only the code
                    self._rules.refusals.warn(topic, f"A Kafka producer is refused. {error}")
                _fail(item, error)
                write.routes[-1] = _REFUSED
                self._checked_bytes += (
                    CHECKED_BYTES_MAX  # a few bytes may have taken long to unpack
                )
        return True

    def _has_grown(self, topic: str) -> bool:
        """Whether a topic has got more partitions since this connection last wrote to it."""
        info = self._gateway.cluster.metadata.topics.get(topic)
        count = len(info.partitions) if info is not None and info.growth.boundaries else 0
        before = self._grown_to.get(topic, count)
        self._grown_to[topic] = count
        return count > before

    def _retries(self, write: Write, item: Item) -> bool:
        """Whether the client is certain to fetch the metadata and retry after a refusal."""
        if write.request.acks == _NO_ACKS or len(item.given) < BATCH_HEADER_BYTES:
            return False
        return self._peer.is_librdkafka or batch_header(item.given).producer_id >= 0

    def _send(self, write: Write) -> None:
        self._writes = write.number = self._writes + 1
        for index, item in enumerate(write.items):
            self._line_up(write, index, item)
        subs = _firsts_apart(write) if self._was_unknown else sub_requests_of(write.routes)
        write.unanswered = len(subs)
        for sub in subs:
            self._forward(write, sub)
        if not subs:
            _finish(write)

    def _line_up(self, write: Write, index: int, item: Item) -> None:
        """Give a batch its place behind the earlier ones of its partition, also a refused one."""
        if item.header is None:
            if len(item.given) < BATCH_HEADER_BYTES:
                return
            item.header = batch_header(item.given)
        partition = write.partitions[index]
        route = write.routes[index]
        if item.header.producer_id >= 0:
            item.ahead = self._firsts.sending(partition, item.header)
        elif not isinstance(route, AegisError) and not self._plain.admit(partition, item.given):
            _fail(item, _BEHIND)
            write.routes[index] = _REFUSED
            if not self._leaders.is_elsewhere(route):  # else the client leaves by itself
                self._peer.refusal = _WOULD_REORDER
        if item.response.error_code:
            self._note_failure(partition, item, item.header)

    def _note_failure(self, partition: tuple[str, int], item: Item, header: BatchHeader) -> None:
        code = item.response.error_code
        if header.producer_id < 0:
            if code in _RETRIABLE:
                self._plain.failed(partition, item.given)
        elif code not in _RETRIABLE and code != ErrorCode.CORRUPT_MESSAGE and item.ahead is None:
            self._firsts.settled(partition, header)  # no client repeats it

    def _forward(self, write: Write, sub: SubRequest) -> None:
        named = []
        batches = []
        any_sequence = True
        sequence: WriteSequence | None = None
        for slot, (index, route) in enumerate(sub.routes.items()):
            item = write.items[index]
            partition = write.partitions[index]
            assert item.header is not None
            named.append(Batch(route.log, *partition))
            batches.append(item.batch)
            if item.ahead is not None:
                any_sequence = False
            elif item.header.producer_id < 0:
                sequence = sequence or WriteSequence(
                    self._peer.number, write.number, [0] * len(sub.routes)
                )
                sequence.ahead[slot] = self._plain.sending(partition, write.number)
        request = write.request
        joins = _joins(write)  # such a transaction begins with sequence 0 in each partition
        any_sequence = any_sequence and not joins
        forwarded = Produce(named, _QUORUM, request.transactional_id, any_sequence, joins, sequence)
        wait_ms = min(max(request.timeout_ms, WAIT_MS_MIN), limits.REQUEST_WAIT_MS_MAX)
        deadline = self._gateway.cluster.now() + wait_ms / 1_000
        done = partial(self._replied, write, sub)
        try:
            link = self._leaders.link_of(sub.endpoint, self._peer)
            link.begin(forwarded.api, astuple(forwarded), batches, deadline=deadline, done=done)
        except AegisError as error:
            done(error)

    def _replied(self, write: Write, sub: SubRequest, reply: Reply | AegisError) -> None:
        self._checked_bytes = 0
        try:
            results = iter(_results(sub, reply))
            for index, route in sub.routes.items():
                item = write.items[index]
                partition = write.partitions[index]
                result = next(results)
                assert item.header is not None
                if item.header.producer_id < 0:
                    self._plain.answered(partition, write.number)
                if isinstance(result, Produced):
                    item.response.base_offset = result.offset
                    if item.is_stamped:
                        item.response.log_append_time_ms = result.time_ms
                    self._firsts.settled(partition, item.header)
                else:
                    if isinstance(result, OutOfOrderSequence) and self._defers_gap(partition, item):
                        result = _BEHIND
                    _fail_as_shard(write, item, item.header, result)
                    self._was_unknown |= isinstance(result, UnknownProducer)
                    self._leaders.invalidate(route, result)
                    self._note_failure(partition, item, item.header)
            write.unanswered -= 1
            if not write.unanswered:
                _finish(write)
        except Exception:  # noqa: BLE001 - the link has replies for other connections, too
            _log.exception("A write could not be answered.")
            write.done(CloseConnection())

    def _defers_gap(self, partition: tuple[str, int], item: Item) -> bool:
        """Whether the client has to send a batch again before it is told of a gap.

        When the leader changes, librdkafka's thread for the new leader can send a later batch
        before the thread for the old leader has put a failed one back in the queue. Told of that
        gap, librdkafka would start a new epoch, and duplicate unacknowledged batches of its other
        partitions. A retry begins with the skipped batch.
        """
        assert item.header is not None
        if not self._peer.is_librdkafka or follows(item.header, item.ahead):
            return False
        return self._firsts.note_gap(partition, item.header)


def _write_of(version: int, request: ProduceRequest, done: Done) -> Write:
    topics = []
    partitions = []
    items = []
    for topic in request.topic_data:
        rows = []
        for partition in topic.partition_data:
            row = PartitionProduceResponse(partition.index)
            rows.append(row)
            partitions.append((topic.name, partition.index))
            batch = partition.records or b""
            items.append(Item(batch, batch, row))
        topics.append(TopicProduceResponse(topic.name, rows))
    return Write(version, request, ProduceResponse(topics), partitions, items, done, [])


def _check_transaction(access: Access, write: Write) -> None:
    """Refuse all batches if one is of a transaction for whose id the user lacks the right."""
    batches = (item.batch for item in write.items if len(item.batch) >= BATCH_HEADER_BYTES)
    if any(batch_header(batch).is_transactional for batch in batches):
        name = write.request.transactional_id or ""
        if not access.may(Kind.TRANSACTIONAL_ID, name):
            refusal = access.refusal(Kind.TRANSACTIONAL_ID, name)
            for _ in write.items:
                _forbid(write, refusal)


def _forbid(write: Write, refusal: Refusal) -> None:
    """Refuse the next batch that is not checked yet."""
    item = write.items[len(write.routes)]
    _fail(item, refusal)
    item.response.log_start_offset = -1
    write.routes.append(_REFUSED)


def _firsts_apart(write: Write) -> list[SubRequest]:
    """Return the sub-requests, so that a first batch shares none with a later one of another
    partition. It could not begin its sequence there, for as long as that partition is busy."""
    pairs = list(zip(write.items, write.routes, strict=True))
    firsts = [route if item.ahead is None else _REFUSED for item, route in pairs]
    others = [_REFUSED if item.ahead is None else route for item, route in pairs]
    return sub_requests_of(firsts) + sub_requests_of(others)


def _joins(write: Write) -> bool:
    """Whether a write adds its partitions to its transaction (KIP-890)."""
    return write.version >= _JOINS_SINCE and write.request.transactional_id is not None


def _results(sub: SubRequest, reply: Reply | AegisError) -> Sequence[Produced | AegisError]:
    if isinstance(reply, AegisError):
        return [reply] * len(sub.routes)
    try:
        return results_of(Produced, reply, sub)
    except AegisError as error:
        return [error] * len(sub.routes)


def _finish(write: Write) -> None:
    if write.request.acks != _NO_ACKS:
        write.done(write.response)
        return
    # As in Kafka: only a closed connection makes such a client look for the leader again.
    failed = next((item.response for item in write.items if item.response.error_code), None)
    if failed is None:
        write.done(None)
    else:
        write.done(CloseConnection(f"A write with acks=0 has failed: {failed.error_message}"))


def _fail_as_shard(write: Write, item: Item, header: BatchHeader, error: AegisError) -> None:
    """Pass a shard's refusal on, as the code at which clients do the right thing."""
    if isinstance(error, OutOfOrderSequence | UnknownProducer) and follows(header, item.ahead):
        _fail(item, _BEHIND)
    elif isinstance(error, UnknownProducer) and _joins(write):
        _refuse(item, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, str(error))
    elif isinstance(error, UnknownProducer):
        _fail(item, _BEHIND)
    elif isinstance(error, NoOpenTransaction) and write.version >= _ABORTABLE_SINCE:
        _refuse(item, ErrorCode.TRANSACTION_ABORTABLE, str(error))
    else:
        _fail(item, error)


def _fail(item: Item, error: AegisError | Refusal) -> None:
    _refuse(item, leader_code_of(error), str(error))
    if isinstance(error, BadRecords):
        named = error.reasons.items()
        item.response.record_errors = [BatchIndexAndErrorMessage(at, why) for at, why in named]


def _refuse(item: Item, code: ErrorCode, why: str) -> None:
    row = item.response
    row.error_code = code
    row.base_offset = -1
    row.error_message = why
    # Without a start of the log, Java's producer repeats a batch of an unknown producer for ever.
    row.log_start_offset = 0


def _refusal(version: int, request: ProduceRequest) -> tuple[ErrorCode, str] | None:
    if version < _FIRST_WITH_BATCHES:
        return ErrorCode.UNSUPPORTED_VERSION, "Records must be in the format of Kafka 0.11."
    if request.acks not in _ACKS:
        return ErrorCode.INVALID_REQUIRED_ACKS, f"acks is {request.acks}; use -1, 0 or 1."
    if len(request.transactional_id or "") > limits.KAFKA_NAME_BYTES_MAX:
        return ErrorCode.INVALID_REQUEST, "The transactional id is too long."
    return None
