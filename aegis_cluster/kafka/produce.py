"""Writes: each batch goes to its leader's shard as the client has packed it.

Every write waits for a majority, whatever `acks` asks for.

The idea: a write whose routes and links are ready is sent as soon as it is read, and answered as
soon as the shard's reply is. A task and its turns of the loop would cost more than all the rest.

The rule it protects: the batches of one connection reach a shard in the order of their requests.
"""

from __future__ import annotations

import logging
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import astuple

from aegis_cluster import limits
from aegis_cluster.errors import (
    AegisError,
    CorruptRecord,
    InvalidBatch,
    KeyRequired,
    MessageTooLarge,
    NoOpenTransaction,
    NotReady,
    UnknownProducer,
)
from aegis_cluster.kafka.errors import ErrorCode, leader_code_of
from aegis_cluster.kafka.gateway import HangUp
from aegis_cluster.kafka.leaders import Leaders
from aegis_cluster.kafka.messages.records import (
    BatchIndexAndErrorMessage,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceResponse,
)
from aegis_cluster.kafka.shards import legs_of, results_of
from aegis_cluster.kafka.transactions.first_batches import FirstBatches
from aegis_cluster.wire.batch import check_client_batch, decode_columns, with_producer
from aegis_cluster.wire.crc import crc32c
from aegis_cluster.wire.kafka_configs import stamps_append_time
from aegis_cluster.wire.layout import BATCH_HEADER_BYTES, BATCH_UNCOVERED_BYTES, MAGIC, batch_header
from aegis_cluster.wire.messages.records import Batch, Produce, Produced
from aegis_cluster.wire.protocol import Acks

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from aegis_cluster.kafka.gateway import Gateway, Peer
    from aegis_cluster.kafka.leaders import Route
    from aegis_cluster.kafka.shards import Leg
    from aegis_cluster.wire.layout import BatchHeader
    from aegis_cluster.wire.protocol import Part, Reply

    Done = Callable[[ProduceResponse | HangUp | None], None]

_log = logging.getLogger(__name__)

_FIRST_WITH_BATCHES: Final = 3
"""Earlier versions of the request have records in Kafka's old formats."""
_ABORTABLE_SINCE: Final = 11
_JOINS_SINCE: Final = 12
_NO_ACKS: Final = 0
_ACKS: Final = (-1, _NO_ACKS, 1)
_QUORUM: Final = Acks.QUORUM
WAIT_MS_MIN: Final = 1_000
NAMED_MAX: Final = 1_000
"""The most records that a refusal names as its reason (KIP-467)."""


class Item(msgspec.Struct):
    """One batch of a request. response: its row, which is filled in when the outcome is known."""

    batch: Part
    response: PartitionProduceResponse
    header: BatchHeader | None = None


class Write(msgspec.Struct):
    """A request under way. places: topic and partition of each item. legs: those without reply."""

    version: int
    request: ProduceRequest
    response: ProduceResponse
    places: list[tuple[str, int]]
    items: list[Item]
    done: Done
    legs: int = 0


class Writer:
    """Carries out the writes of one connection."""

    def __init__(self, gateway: Gateway, peer: Peer) -> None:
        self._gateway = gateway
        self._peer = peer
        self._leaders = gateway.state(Leaders)
        self._firsts = FirstBatches()
        self._waiting: deque[Write] = deque()
        """Writes that wait for a route or a link, and all that came after them."""

    def write(self, version: int, request: ProduceRequest, done: Done) -> None:
        """Begin a write. done: gets the response, maybe at once; None: the client expects none."""
        write = _write_of(version, request, done)
        if refusal := _refusal(version, request):
            for item in write.items:
                _refuse(item, *refusal)
            _finish(write)
        elif not self._waiting and (routes := self._leaders.open_routes(write.places, self._peer)):
            self._send(write, routes)
        else:
            self._waiting.append(write)
            if len(self._waiting) == 1:
                self._gateway.start(self._send_waiting())

    async def _send_waiting(self) -> None:
        while self._waiting:
            write = self._waiting[0]
            try:
                self._send(write, await self._open(write.places))
            except Exception:  # noqa: BLE001 - the writes behind it would wait for ever
                _log.exception("A write could not be sent.")
                write.done(HangUp())
            self._waiting.popleft()

    async def _open(self, places: Sequence[tuple[str, int]]) -> list[Route | AegisError]:
        """Return the routes, after their links have had the time to connect."""
        routes = await self._leaders.routes(places)
        for leg in legs_of(routes):
            try:
                await self._leaders.link(leg.endpoint, self._peer)
            except AegisError as error:
                for slot, route in leg.routes.items():
                    routes[slot] = error
                    self._leaders.doubt(route, error)
        return routes

    def _send(self, write: Write, routes: Sequence[Route | AegisError]) -> None:
        checked = list(routes)
        for slot, item in enumerate(write.items):
            route = routes[slot]
            if isinstance(route, AegisError):
                _fail(item, route)
                continue
            try:
                _prepare(item, needs_keys=route.topic.settings.compacts)
            except AegisError as error:
                checked[slot] = error
                _fail(item, error)
        legs = legs_of(checked)
        write.legs = len(legs)
        for leg in legs:
            self._send_leg(write, leg)
        if not legs:
            _finish(write)

    def _send_leg(self, write: Write, leg: Leg) -> None:
        named, batches, any_sequence = [], [], True
        for slot, route in leg.routes.items():
            item = write.items[slot]
            assert item.header is not None
            named.append(Batch(route.log, *write.places[slot]))
            batches.append(item.batch)
            if self._firsts.sending(route.log, item.header):
                any_sequence = False
        request = write.request
        joins = _joins(write)  # such a transaction begins with sequence 0 in each partition
        any_sequence = any_sequence and not joins
        forwarded = Produce(named, _QUORUM, request.transactional_id, any_sequence, joins)
        wait_ms = min(max(request.timeout_ms, WAIT_MS_MIN), limits.REQUEST_WAIT_MS_MAX)
        deadline = self._gateway.cluster.now() + wait_ms / 1_000
        done = partial(self._replied, write, leg)
        try:
            link = self._leaders.lane(leg.endpoint, self._peer)
            link.begin(forwarded.api, astuple(forwarded), batches, deadline=deadline, done=done)
        except AegisError as error:
            done(error)

    def _replied(self, write: Write, leg: Leg, reply: Reply | AegisError) -> None:
        try:
            results = iter(_results(leg, reply))
            for slot, route in leg.routes.items():
                item, result = write.items[slot], next(results)
                if isinstance(result, Produced):
                    assert item.header is not None
                    item.response.base_offset = result.offset
                    settings = route.topic.settings
                    if settings.kafka_configs and stamps_append_time(settings):
                        item.response.log_append_time_ms = result.time_ms
                    self._firsts.stored(route.log, item.header)
                elif isinstance(result, UnknownProducer) and _joins(write):
                    _refuse(item, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, str(result))
                elif isinstance(result, NoOpenTransaction) and write.version >= _ABORTABLE_SINCE:
                    _refuse(item, ErrorCode.TRANSACTION_ABORTABLE, str(result))
                elif isinstance(result, UnknownProducer):  # the client sends both again, in order
                    _fail(item, NotReady("An earlier batch of this producer is missing."))
                else:
                    _fail(item, result)
                    self._leaders.doubt(route, result)
            write.legs -= 1
            if not write.legs:
                _finish(write)
        except Exception:  # noqa: BLE001 - the link has replies for other connections, too
            _log.exception("A write could not be answered.")
            write.done(HangUp())


def _write_of(version: int, request: ProduceRequest, done: Done) -> Write:
    topics, places, items = [], [], []
    for topic in request.topic_data:
        rows = []
        for one in topic.partition_data:
            row = PartitionProduceResponse(one.index)
            rows.append(row)
            places.append((topic.name, one.index))
            items.append(Item(one.records or b"", row))
        topics.append(TopicProduceResponse(topic.name, rows))
    return Write(version, request, ProduceResponse(topics), places, items, done)


def _joins(write: Write) -> bool:
    """Whether a write adds its partitions to its transaction (KIP-890)."""
    return write.version >= _JOINS_SINCE and write.request.transactional_id is not None


def _results(leg: Leg, reply: Reply | AegisError) -> Sequence[Produced | AegisError]:
    if isinstance(reply, AegisError):
        return [reply] * len(leg.routes)
    try:
        return results_of(Produced, reply, leg)
    except AegisError as error:
        return [error] * len(leg.routes)


def _finish(write: Write) -> None:
    if write.request.acks != _NO_ACKS:
        write.done(write.response)
        return
    # As in Kafka: only a closed connection makes such a client look for the leader again.
    failed = next((item.response for item in write.items if item.response.error_code), None)
    if failed is None:
        write.done(None)
    else:
        write.done(HangUp(f"A write with acks=0 has failed: {failed.error_message}"))


def _prepare(item: Item, *, needs_keys: bool) -> None:
    """Do what our own producer does before it sends a batch; the shard checks the rest."""
    batch = item.batch
    if len(batch) > limits.BATCH_BYTES_MAX:
        raise MessageTooLarge(
            f"A batch has {len(batch)} bytes; at most {limits.BATCH_BYTES_MAX} are possible."
        )
    if len(batch) < BATCH_HEADER_BYTES:
        raise InvalidBatch(f"{len(batch)} bytes are too short for a batch.")
    header = item.header = batch_header(batch)
    # Kafka ignores epoch and sequence without a producer id, and some clients send 0 there.
    is_odd = header.producer_id < 0 and (header.producer_epoch, header.base_sequence) != (-1, -1)
    if is_odd and header.magic == MAGIC and not _is_damaged(batch):
        batch = with_producer(batch, producer_id=-1, producer_epoch=-1, base_sequence=-1)
        item.batch, item.header = batch, batch_header(batch)
    if needs_keys:
        check_client_batch(batch)
        try:
            keys = decode_columns(batch).keys
        except CorruptRecord as error:
            raise InvalidBatch(f"The records of a batch cannot be read: {error}.") from error
        if None in keys:
            keyless = [number for number, key in enumerate(keys) if key is None][:NAMED_MAX]
            raise KeyRequired("This topic is compacted, so every record needs a key.", at=keyless)


def _is_damaged(batch: Part) -> bool:
    """Whether this is one batch that fails its checksum."""
    if len(batch) < BATCH_HEADER_BYTES:
        return False
    header = batch_header(batch)
    is_whole = header.magic == MAGIC and header.size == len(batch)
    return is_whole and crc32c(memoryview(batch)[BATCH_UNCOVERED_BYTES:]) != header.crc


def _fail(item: Item, error: AegisError) -> None:
    is_damaged = isinstance(error, InvalidBatch) and _is_damaged(item.batch)
    _refuse(item, ErrorCode.CORRUPT_MESSAGE if is_damaged else leader_code_of(error), str(error))
    if isinstance(error, KeyRequired):
        keyless = error.details.get("at", ())
        item.response.record_errors = [BatchIndexAndErrorMessage(at, "No key.") for at in keyless]


def _refuse(item: Item, code: ErrorCode, why: str) -> None:
    row = item.response
    row.error_code, row.base_offset, row.error_message = code, -1, why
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
