"""Finds offsets: the ends of partitions, and the first record of a time.

A route names the shard and Raft log of a partition; after an error, `invalidate` marks it for a new
lookup. Shards return frames.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import UNSET

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.errors import AegisError, CorruptRecord
from aegis_cluster.ids import RecordOffset
from aegis_cluster.kafka.errors import ErrorCode, fetch_code_of
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.kafka.messages.records import (
    EpochEndOffset,
    ListOffsetsPartitionResponse,
    ListOffsetsRequest,
    ListOffsetsResponse,
    ListOffsetsTopicResponse,
    OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse,
    OffsetForLeaderTopicResult,
)
from aegis_cluster.kafka.offsets_topic import is_offsets_partition
from aegis_cluster.kafka.records.reading import READ_COMMITTED, SHARD_ANSWER_S, batches_in
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.shards import SubRequest, results_of, sub_requests_of
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.batch import decode_columns
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.messages.records import (
    Fetch,
    FetchItem,
    FetchResult,
    FoundOffsets,
    ListOffsets,
)
from aegis_cluster.wire.protocol import NUMBER_MAX, Isolation, buffer_at

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers, Peer
    from aegis_cluster.kafka.leaders import Route
    from aegis_cluster.wire.protocol import WireBuffer

LATEST: Final = -1
EARLIEST: Final = -2
NEWEST_TIME: Final = -3
"""Asks for the record with the largest timestamp."""
EARLIEST_LOCAL: Final = -4
LATEST_TIERED: Final = -5
_STEP_BYTES: Final = 64 * 1024
_GROWTH: Final = 16
_MARKERS_MAX: Final = 16


class Timed(NamedTuple):
    """A record; -1 for what is not known."""

    time_ms: int = -1
    offset: int = -1


class Search:
    """Looks for offsets on behalf of one client."""

    def __init__(self, gateway: Gateway, peer: Peer) -> None:
        self._gateway = gateway
        self._leaders = gateway.state(LeaderCache)
        self._peer = peer

    async def ends(
        self, partitions: Sequence[tuple[str, int]]
    ) -> list[tuple[Route, FoundOffsets] | AegisError]:
        """Return the route and the ends of each partition, or why they are not known."""
        routes = await self._leaders.routes(partitions)
        by_index: dict[int, tuple[Route, FoundOffsets] | AegisError] = {
            index: why for index, why in enumerate(routes) if isinstance(why, AegisError)
        }
        for sub in sub_requests_of(routes):
            for (index, route), ends in zip(sub.routes.items(), await self._ask(sub), strict=True):
                by_index[index] = ends if isinstance(ends, AegisError) else (route, ends)
                if isinstance(ends, AegisError):
                    self._leaders.invalidate(route, ends)
        return [by_index[index] for index in range(len(partitions))]

    async def at(self, route: Route, time_ms: int, end: int) -> Timed:
        """Return the first record before `end` that has this time or a later one."""
        sub = SubRequest(route.endpoint, {0: route})
        offset = _raised((await self._ask(sub, time_ms))[0]).at_time
        while offset is not None and offset < end:
            first = offset
            offset = None
            for batch in await self.read(route, first, _STEP_BYTES):
                header = batch_header(batch)
                offset = header.base_offset + header.last_offset_delta + 1
                if header.is_control or header.max_timestamp < time_ms:
                    continue
                for record in _records_of(batch, first):
                    if record.time_ms >= time_ms and first <= record.offset < end:
                        return record
        return Timed()

    async def newest(self, route: Route, start: int, end: int) -> Timed:
        """Return the first record with the largest timestamp.

        That is usually the time of the last batch, so the search begins there, with growing steps.
        """
        guess = await self._last_time(route, start, end)
        best = await self.at(route, guess, end)
        too_late = NUMBER_MAX + 1
        step = 1
        if best.offset < 0 and guess:
            best = await self.at(route, 0, end)
            too_late = guess
        while best.offset >= 0 and best.time_ms + 1 < too_late:
            time_ms = min(best.time_ms + step, (best.time_ms + 1 + too_late) // 2)
            record = await self.at(route, time_ms, end)
            best, too_late = (best, time_ms) if record.offset < 0 else (record, too_late)
            step *= _GROWTH
        return best

    async def _last_time(self, route: Route, start: int, end: int) -> int:
        """Return the time of the last batch that is no transaction marker; 0 if none is near."""
        for offset in reversed(range(max(start, end - _MARKERS_MAX), end)):
            last = await self.read(route, offset, 1)
            if last and not (header := batch_header(last[0])).is_control:
                return max(0, header.max_timestamp)
        return 0

    async def read(self, route: Route, offset: int, most: int) -> list[memoryview]:
        """Return the batches from an offset on: up to `most` bytes, but at least one."""
        result, frames = await self.fetch(route, offset, most)
        return batches_in(frames, result)

    async def fetch(self, route: Route, offset: int, most: int) -> tuple[FetchResult, WireBuffer]:
        sub = SubRequest(route.endpoint, {0: route})
        fetch = Fetch(0, [FetchItem(route.log, RecordOffset(offset), most)], Isolation.UNCOMMITTED)
        link = await self._leaders.link(sub.endpoint, self._peer)
        reply = await link.request_while_receiving(
            fetch.api, fetch, answer_s=SHARD_ANSWER_S, wait_s=0
        )
        result: FetchResult = _raised(results_of(FetchResult, reply, sub)[0])
        return result, buffer_at(reply.parts, 0, "frames")

    async def _ask(
        self, sub: SubRequest, time_ms: int | None = None
    ) -> Sequence[FoundOffsets | AegisError]:
        logs = [route.log for route in sub.routes.values()]
        request = ListOffsets(logs, UNSET if time_ms is None else min(time_ms, NUMBER_MAX))
        try:
            link = await self._leaders.link(sub.endpoint, self._peer)
            deadline = self._gateway.cluster.now() + SHARD_ANSWER_S
            reply = await link.request(request.api, request, deadline=deadline)
            return results_of(FoundOffsets, reply, sub)
        except AegisError as error:
            return [error] * len(logs)


def _records_of(batch: memoryview, first: int) -> Iterable[Timed]:
    """A batch that release 0.2 has stored may be unreadable. It then counts as one record."""
    try:
        records = decode_columns(batch)
    except CorruptRecord:
        header = batch_header(batch)
        return [Timed(header.max_timestamp, max(first, header.base_offset))]
    return map(Timed, records.timestamps, records.offsets, strict=False)


def _raised(outcome: Any) -> Any:
    if isinstance(outcome, AegisError):
        raise outcome
    return outcome


async def _offset(
    search: Search, known: tuple[Route, FoundOffsets] | AegisError, time_ms: int, *, stable: bool
) -> Timed:
    route, ends = _raised(known)
    end = ends.last_stable_offset if stable else ends.high_watermark
    if time_ms == LATEST:
        return Timed(offset=end)
    if time_ms == NEWEST_TIME:
        return await search.newest(route, ends.log_start, end)
    if time_ms in (EARLIEST_LOCAL, LATEST_TIERED):
        tiers, _ = await search.fetch(route, ends.high_watermark, 0)
        if time_ms == LATEST_TIERED:
            return Timed(offset=tiers.remote_end - 1)
        return Timed(offset=max(tiers.log_start, tiers.local_start))
    if time_ms < 0:
        return Timed(offset=ends.log_start if time_ms == EARLIEST else -1)
    return await search.at(route, time_ms, end)


async def list_offsets(
    gateway: Gateway, caller: Caller, request: ListOffsetsRequest
) -> ListOffsetsResponse:
    search = Search(gateway, caller.connection)
    stable = request.isolation_level == READ_COMMITTED
    rows = [(topic.name, row) for topic in request.topics for row in topic.partitions]
    refused = access_of(gateway, caller, request).refused(Kind.TOPIC, (name for name, _ in rows))
    ends = await search.ends([(name, row.partition_index) for name, row in rows])

    async def answer(number: int) -> ListOffsetsPartitionResponse:
        (name, asked) = rows[number]
        code = ErrorCode.NONE
        record = Timed()
        try:
            if name in refused:
                code = ErrorCode.TOPIC_AUTHORIZATION_FAILED
            elif not is_offsets_partition(name, asked.partition_index):
                record = await _offset(search, ends[number], asked.timestamp, stable=stable)
            elif asked.timestamp in (EARLIEST, EARLIEST_LOCAL, LATEST):
                record = Timed(offset=0)
        except AegisError as error:
            code = fetch_code_of(error)
        return ListOffsetsPartitionResponse(asked.partition_index, code, *record)

    in_order = iter(await map_concurrently(answer, range(len(rows))))
    return ListOffsetsResponse(
        topics=[
            ListOffsetsTopicResponse(topic.name, [next(in_order) for _ in topic.partitions])
            for topic in request.topics
        ]
    )


async def offset_for_leader_epoch(
    gateway: Gateway, caller: Caller, request: OffsetForLeaderEpochRequest
) -> OffsetForLeaderEpochResponse:
    """A consumer asks whether a new leader lacks records that it has read. It reads only committed
    ones, which every leader has, so the end of the log is the right answer for any epoch."""
    partitions = [(t.topic, row.partition) for t in request.topics for row in t.partitions]
    refused = access_of(gateway, caller, request).refused(
        Kind.TOPIC, (t.topic for t in request.topics)
    )
    in_order = iter(await Search(gateway, caller.connection).ends(partitions))

    def answer(topic: str, partition: int, epoch: int) -> EpochEndOffset:
        known = next(in_order)
        if topic in refused:
            return EpochEndOffset(ErrorCode.TOPIC_AUTHORIZATION_FAILED, partition)
        if is_offsets_partition(topic, partition):
            return EpochEndOffset(ErrorCode.NONE, partition, epoch, 0)
        if isinstance(known, AegisError):
            return EpochEndOffset(fetch_code_of(known), partition)
        return EpochEndOffset(ErrorCode.NONE, partition, epoch, known[1].high_watermark)

    return OffsetForLeaderEpochResponse(
        topics=[
            OffsetForLeaderTopicResult(
                topic.topic,
                [answer(topic.topic, row.partition, row.leader_epoch) for row in topic.partitions],
            )
            for topic in request.topics
        ]
    )


HANDLERS: Final[Handlers] = {
    ListOffsetsRequest: list_offsets,
    OffsetForLeaderEpochRequest: offset_for_leader_epoch,
}
