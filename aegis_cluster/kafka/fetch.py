"""Reads: the batches in the frames of a shard's reply are passed on as they are.

There are no fetch sessions, so every request names all its partitions, and all are answered.
"""

from __future__ import annotations

import asyncio
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from aegis_cluster import limits
from aegis_cluster.errors import AegisError, OffsetOutOfRange, TopicNotFound
from aegis_cluster.ids import RecordOffset
from aegis_cluster.kafka.emptied import aborted_among, marker_for, offset_after, with_records_from
from aegis_cluster.kafka.errors import ErrorCode, fetch_code_of
from aegis_cluster.kafka.gateway import HangUp
from aegis_cluster.kafka.leaders import Leaders
from aegis_cluster.kafka.messages.records import (
    AbortedTransaction,
    FetchableTopicResponse,
    FetchedById,
    FetchRequest,
    FetchResponse,
    FetchTopic,
    PartitionData,
)
from aegis_cluster.kafka.offsets_topic import take_from_fetch
from aegis_cluster.kafka.room import Room
from aegis_cluster.kafka.shards import SubRequest, results_of, sub_requests_of
from aegis_cluster.kafka.topic_ids import TopicNames, topic_id
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.messages.records import Fetch, FetchItem, FetchResult
from aegis_cluster.wire.protocol import NUMBER_MAX, Isolation

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers, Peer
    from aegis_cluster.kafka.messages.records import FetchPartition
    from aegis_cluster.wire.protocol import Part

READ_COMMITTED: Final = 1
SHARD_ANSWER_S: Final = 5.0
"""The time that a shard has for its reply, after the wait that was asked for."""
MORE_S: Final = 0.025
"""The pause before the next look, while there are records but fewer than the client wants."""
READ_ON_S: Final = 5.0
READ_ON_BYTES: Final = limits.MIB
"""The time for passing over batches that compaction has emptied, and the least size of a step."""


class Read(NamedTuple):
    """What a shard has returned for one partition."""

    result: FetchResult
    batches: list[memoryview]


def batches_in(frames: Part, result: FetchResult) -> list[memoryview]:
    """Return the batches in these frames, as far as the list of aborted records is complete."""
    batches = [
        frame_payload(frames, header, at)
        for at, header in iter_frames(frames)
        if header.kind is FrameKind.DATA
    ]
    end = result.aborted_to
    if end is None or not batches or batch_header(batches[-1]).base_offset < end:
        return batches
    return [batch for batch in batches if batch_header(batch).base_offset < end]


class Reads:
    """The reads of a gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._leaders = gateway.state(Leaders)
        self._room = gateway.state(Room)
        self._watches: WeakKeyDictionary[Peer, dict[Any, asyncio.Task[Any]]] = WeakKeyDictionary()
        """Fetches that wait in shards for a client that reads from several, by what they ask."""

    async def ask(self, peer: Peer, sub: SubRequest, fetch: Fetch) -> Sequence[Read | AegisError]:
        """Send a fetch to its shard, and return the outcome of each partition."""
        try:
            link = await self._leaders.link(sub.endpoint, peer)
            reply = await link.request_patiently(
                fetch.api, fetch, answer_s=SHARD_ANSWER_S, wait_s=fetch.wait_ms / 1_000
            )
            return [
                result
                if isinstance(result, AegisError)
                else Read(result, batches_in(frames, result))
                for result, frames in zip(
                    results_of(FetchResult, reply, sub), reply.parts, strict=True
                )
            ]
        except AegisError as error:
            return [error] * len(sub.routes)

    async def _records(
        self, peer: Peer, sub: SubRequest, fetch: Fetch
    ) -> Sequence[Read | AegisError]:
        """Like `ask`, but read on where compaction has left no record."""
        now = self._gateway.cluster.now
        outcomes = dict(zip(sub.routes, await self.ask(peer, sub, fetch), strict=True))
        items = dict(zip(sub.routes, fetch.items, strict=True))
        deadline = now() + READ_ON_S
        while True:
            following: dict[int, FetchItem] = {}
            for index, item in items.items():
                outcomes[index], offset = _shown(outcomes[index], item.offset)
                if offset is not None and now() < deadline:
                    size = max(item.bytes_max, READ_ON_BYTES)
                    following[index] = FetchItem(item.log_id, offset, size)
            if not following:
                return list(outcomes.values())
            items = following
            rest = SubRequest(sub.endpoint, {index: sub.routes[index] for index in items})
            more = await self.ask(peer, rest, Fetch(0, list(items.values()), fetch.isolation))
            outcomes.update(zip(items, more, strict=True))

    async def read(
        self, peer: Peer, request: FetchRequest, ids: Mapping[str, bytes]
    ) -> list[PartitionData]:
        """Return the data of each partition, once there is enough of it or the wait is over.

        ids: those that the topics must have, if the client has named them so.
        """
        now = self._gateway.cluster.now
        deadline = now() + min(request.max_wait_ms, limits.FETCH_WAIT_MS_MAX) / 1_000
        asked = [(topic.topic, row) for topic in request.topics for row in topic.partitions]
        partitions = [row for _, row in asked]
        keys = [(name, row.partition) for name, row in asked]
        if len(set(keys)) < len(keys):  # a small request could take any amount of memory
            raise HangUp("A fetch names a partition twice.")
        if not self._room.for_records():
            await self._room.wait_for_records(deadline - now())
        request.max_bytes = min(request.max_bytes, self._room.for_records())
        routes = await self._leaders.routes(keys)
        for index, route in enumerate(routes if ids else ()):
            if not isinstance(route, AegisError) and topic_id(route.topic) != ids[keys[index][0]]:
                routes[index] = TopicNotFound("Another topic has this name.")
        for index, partition in enumerate(partitions):
            if not 0 <= partition.fetch_offset <= NUMBER_MAX:
                routes[index] = OffsetOutOfRange(f"There is no offset {partition.fetch_offset}.")
        refused = {index: why for index, why in enumerate(routes) if isinstance(why, AegisError)}
        subs = sub_requests_of(routes)
        may_wait = request.min_bytes > 0 and not refused
        while True:
            # Several shards cannot wait in their fetches: the slowest would hold up all records.
            wait_s = deadline - now() if may_wait and len(subs) == 1 else 0
            by_index = await self._once(peer, request, partitions, subs, wait_s) | refused
            outcomes = [by_index[index] for index in range(len(asked))]
            size = _size_if_incomplete(outcomes, request)
            if not may_wait or size is None or now() >= deadline - 0.001:
                return _within(self._room.for_records(), request, partitions, outcomes)
            if size or not subs:
                await asyncio.sleep(min(MORE_S, deadline - now()))
            elif len(subs) > 1:
                await self._watch(peer, request, partitions, subs, deadline - now())

    async def _once(
        self,
        peer: Peer,
        request: FetchRequest,
        partitions: Sequence[FetchPartition],
        subs: Sequence[SubRequest],
        wait_s: float,
    ) -> dict[int, Read | AegisError]:
        asks = [
            self._records(peer, sub, _forwarded(request, partitions, sub, wait_s)) for sub in subs
        ]
        # A single shard needs no task.
        answers = [await asks[0]] if len(asks) == 1 else await asyncio.gather(*asks)
        by_index: dict[int, Read | AegisError] = {}
        for sub, outcomes in zip(subs, answers, strict=True):
            for (index, route), outcome in zip(sub.routes.items(), outcomes, strict=True):
                by_index[index] = outcome
                if isinstance(outcome, AegisError):
                    self._leaders.doubt(route, outcome)
        return by_index

    async def _watch(
        self,
        peer: Peer,
        request: FetchRequest,
        partitions: Sequence[FetchPartition],
        subs: Sequence[SubRequest],
        wait_s: float,
    ) -> None:
        """Wait until one of several shards has something. A fetch cannot be taken back, so those
        that still wait at the other shards serve the client's next request, too."""
        earlier, watches = self._watches.get(peer, {}), {}
        for sub in subs:
            fetch = _forwarded(request, partitions, sub, wait_s)
            fetch.items = [FetchItem(item.log_id, item.offset, 1) for item in fetch.items]
            key = frozenset((item.log_id, item.offset) for item in fetch.items)
            watch = earlier.get(key)
            if watch is None or watch.done():
                watch = self._gateway.tasks.start(self.ask(peer, sub, fetch))
            watches[key] = watch
        self._watches[peer] = watches
        await asyncio.wait(watches.values(), timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)


def _shown(
    outcome: Read | AegisError, offset: int
) -> tuple[Read | AegisError, RecordOffset | None]:
    """Return what a client gets of a read at `offset`, and where to read on if it has no record."""
    if isinstance(outcome, AegisError):
        return outcome, None
    result, batches = outcome.result, with_records_from(offset, outcome.batches)
    if len(batches) == len(outcome.batches):
        return outcome, None
    result = replace(result, aborted=aborted_among(batches, result.aborted))
    if batches:
        return Read(result, batches), None
    last = outcome.batches[-1]
    following = RecordOffset(offset_after(last))
    is_end = following >= result.last_stable_offset
    return Read(result, [marker_for(last)]), None if is_end else following


def _forwarded(
    request: FetchRequest, partitions: Sequence[FetchPartition], sub: SubRequest, wait_s: float
) -> Fetch:
    most = min(request.max_bytes, limits.FETCH_BYTES_MAX)
    items = [
        FetchItem(
            route.log,
            RecordOffset(partitions[index].fetch_offset),
            max(1, min(partitions[index].partition_max_bytes, most)),
        )
        for index, route in sub.routes.items()
    ]
    committed = request.isolation_level == READ_COMMITTED
    isolation = Isolation.COMMITTED if committed else Isolation.UNCOMMITTED
    return Fetch(max(0, round(wait_s * 1_000)), items, isolation)


def _size_if_incomplete(outcomes: Sequence[Read | AegisError], request: FetchRequest) -> int | None:
    """Return the bytes that were read if waiting may bring more and the client wants more."""
    reads = [outcome for outcome in outcomes if isinstance(outcome, Read)]
    size = sum(len(batch) for read in reads for batch in read.batches)
    if size >= request.min_bytes or len(reads) < len(outcomes):
        return None
    for result, batches in reads:
        if batches:
            last = batch_header(batches[-1])
            if last.base_offset + last.last_offset_delta + 1 < result.last_stable_offset:
                return None  # a limit in bytes has ended the read
    return size


def _within(
    room: int,
    request: FetchRequest,
    partitions: Sequence[FetchPartition],
    outcomes: Sequence[Read | AegisError],
) -> list[PartitionData]:
    """Return the answers that the gateway's memory has room for."""
    read = sum(len(batch) for got in outcomes if isinstance(got, Read) for batch in got.batches)
    if read <= room:
        return _answers(request, partitions, outcomes)
    answers = _answers(
        replace(request, max_bytes=min(request.max_bytes, room)), partitions, outcomes
    )
    for answer in answers:  # a view would keep all that was read in memory
        batches = cast("Sequence[memoryview]", answer.records or ())
        answer.records = b"".join(batches) if room else b""
    return answers


def _answers(
    request: FetchRequest,
    partitions: Sequence[FetchPartition],
    outcomes: Sequence[Read | AegisError],
) -> list[PartitionData]:
    """Keep within the client's limits, except for the first batch: else it could never go on."""
    answers, sent = [], 0
    for asked, outcome in zip(partitions, outcomes, strict=True):
        if isinstance(outcome, AegisError):
            answers.append(PartitionData(asked.partition, fetch_code_of(outcome), -1))
            continue
        limit = min(request.max_bytes, sent + asked.partition_max_bytes)
        batches = []
        for batch in outcome.batches:
            if sent and sent + len(batch) > limit:
                break
            batches.append(batch)
            sent += len(batch)
        result, aborted = outcome.result, None
        if request.isolation_level == READ_COMMITTED:
            ranges = (AbortedTransaction(producer, first) for producer, first, _ in result.aborted)
            aborted = sorted(ranges, key=attrgetter("first_offset"))
        answers.append(
            PartitionData(
                partition_index=asked.partition,
                high_watermark=result.high_watermark,
                last_stable_offset=result.last_stable_offset,
                log_start_offset=result.log_start,
                aborted_transactions=aborted,
                records=batches,
            )
        )
    return answers


async def fetch(gateway: Gateway, caller: Caller, request: FetchRequest) -> FetchResponse:
    if request.session_epoch > 0:
        return FetchResponse(error_code=ErrorCode.FETCH_SESSION_ID_NOT_FOUND)
    if request.topics_by_id:
        return FetchResponse(responses_by_id=await _by_id(gateway, caller, request))
    return FetchResponse(responses=await _by_name(gateway, caller, request, {}))


async def _by_name(
    gateway: Gateway, caller: Caller, request: FetchRequest, ids: Mapping[str, bytes]
) -> list[FetchableTopicResponse]:
    empty = take_from_fetch(request)
    in_order = iter(await gateway.state(Reads).read(caller.connection, request, ids))
    responses = [
        FetchableTopicResponse(topic.topic, [next(in_order) for _ in topic.partitions])
        for topic in request.topics
    ]
    return responses + empty


async def _by_id(gateway: Gateway, caller: Caller, request: FetchRequest) -> list[FetchedById]:
    asked, code = request.topics_by_id, ErrorCode.UNKNOWN_TOPIC_ID
    try:
        names = await gateway.state(TopicNames).of(
            caller.connection, [topic.topic_id for topic in asked]
        )
    except AegisError as error:
        names, code = {}, fetch_code_of(error)
    known = [topic for topic in asked if topic.topic_id in names]
    unknown = [
        FetchedById(
            topic.topic_id, [PartitionData(row.partition, code, -1) for row in topic.partitions]
        )
        for topic in asked
        if topic.topic_id not in names
    ]
    ids = {names[topic.topic_id]: topic.topic_id for topic in known}
    request.topics = [FetchTopic(names[topic.topic_id], topic.partitions) for topic in known]
    request.min_bytes = 0 if unknown else request.min_bytes
    responses = await _by_name(gateway, caller, request, ids)
    return [FetchedById(ids[read.topic], read.partitions) for read in responses] + unknown


HANDLERS: Final[Handlers] = {FetchRequest: fetch}
