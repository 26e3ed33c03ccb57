"""Requests of the event store to the leaders of partitions: appends, reads and stamps.

Leaders recognise repeated events by their ids, so an append without a reply is sent again until the
deadline. Each append names the highest stamp that this client has seen, and gets a higher one.

The rule it protects: an append succeeds, or is refused and certainly not stored, or ends as unknown
if the deadline passes after it was sent.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from aegis_cluster.basics.concurrency.tasks import Tasks, map_concurrently
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.cluster import CONNECT_S
from aegis_cluster.client.connection.failures import is_node_reply
from aegis_cluster.client.connection.leaders import ask_leader
from aegis_cluster.client.connection.link import reply_to
from aegis_cluster.client.connection.retries import HELD_S, retry_transient
from aegis_cluster.client.read.single_fetch import fetch_once
from aegis_cluster.errors import (
    AegisError,
    OffsetOutOfRange,
    OutcomeUnknown,
    RequestTimeout,
    StreamHeld,
    TopicNotFound,
)
from aegis_cluster.event.pages import Decoded, FrameDecoder, StreamPage, batches_from, page_from
from aegis_cluster.event.shared_requests import SharedRequests
from aegis_cluster.ids import LogId, RecordOffset
from aegis_cluster.limits import KIB, MIB, STREAM_NAME_CHARS_MAX
from aegis_cluster.wire.batch import BatchBuilder
from aegis_cluster.wire.event_frames import read_annotation
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from aegis_cluster.wire.messages.base import Message, read
from aegis_cluster.wire.messages.events import (
    READS_MAX,
    Append,
    Appended,
    AppendEvents,
    AskStamps,
    ListStreams,
    PartitionReads,
    PrefixRead,
    ReadPrefix,
    ReadStream,
    ReadStreams,
    Reservation,
    ReserveStamps,
    Seal,
    Stamped,
    StreamRead,
    StreamsListed,
    StreamsRead,
)
from aegis_cluster.wire.messages.records import FetchItem, FetchResult

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.client.read.checkpoint import Point
    from aegis_cluster.event.append_group import AppendGroup
    from aegis_cluster.event.names import Filter
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.base import Request
    from aegis_cluster.wire.messages.transactions import ProducerIdAndEpoch
    from aegis_cluster.wire.records import RecordColumns

T = TypeVar("T")
R = TypeVar("R", bound=Message)

TRY_S: Final = 3.0
"""Seconds to wait for the reply of one leader before the next attempt."""
READ_BYTES: Final = 1 * MIB
"""The size of the frames in one reply."""
NAME_BYTES: Final = 100 + 4 * STREAM_NAME_CHARS_MAX
"""The most that a request says about a stream, without its ids."""
CONFLICTING_STREAMS: Final = "obstacles"
"""The detail of a rejected group with the streams that have caused it."""

log_ = logging.getLogger(__name__)


class AppendTransaction(NamedTuple):
    """The transaction of an append.

    reserved: the stamps that its partitions have reserved.
    """

    name: str
    identity: ProducerIdAndEpoch
    reserved: dict[int, int]


class _SharedRead(NamedTuple):
    """A read that waits for a shared request. Its result is None if it has to be sent alone."""

    request: ReadStream
    deadline: float
    future: asyncio.Future[tuple[StreamRead, Decoded] | None]


class EventStoreClient:
    """Sends the appends and reads of one topic; belongs to one event loop."""

    def __init__(self, cluster: ClusterClient, topic: str) -> None:
        self._cluster = cluster
        self.topic = topic
        self.unanswered_partitions: set[int] = set()
        """The partitions whose leader has failed to answer the last append."""
        self._appends = SharedRequests(cluster, AppendEvents, Appended)
        self._reads = SharedRequests(cluster, ReadStreams, StreamsRead)
        self._stamps = SharedRequests(cluster, AskStamps, Stamped)
        self._reservations = SharedRequests(cluster, ReserveStamps, Stamped)
        self._waiting_reads: dict[int, list[_SharedRead]] = {}
        self._frames = FrameDecoder()
        self._tasks = Tasks()
        self._warning = RepeatedWarning(log_)

    # ---- appends

    async def append(
        self,
        group: AppendGroup,
        partition: int,
        deadline: float,
        txn: AppendTransaction | None = None,
    ) -> Appended:
        """Append a group's events of one partition, all of them or none. Raises
        `WrongExpectedVersion`, `StreamDeleted`, …; `RequestTimeout`, `OutcomeUnknown`."""
        while self._cluster.held_topics and self._cluster.is_held(self.topic):  # noqa: ASYNC110
            await asyncio.sleep(HELD_S)
        part = group.parts[partition]
        builder = BatchBuilder()
        builder.append_rows(part.records)
        # Ranks keep the order of the streams within an append to several.
        ranks = tuple(part.ranks) if group.has_ranks else ()
        append = Append(LogId(0), tuple(part.streams), None, self._seen, ranks)
        if txn is None:
            batch = builder.build()
        else:
            batch = builder.build(*txn.identity, 0, attributes=TRANSACTIONAL_BIT)
            append.transactional_id = txn.name
            if txn.reserved.get(partition):
                append.after = max(txn.reserved.values())
                append.reserved = txn.reserved[partition]
        size = NAME_BYTES * len(part.streams) + 16 * len(part.records)
        # While an open transaction locks a stream, only an append that is sent alone retries.
        waits = group.calls[0].is_alone and len(group.parts) == 1

        async def ask(leader: ShardAddress, log: LogId, until: float) -> Appended | StreamHeld:
            append.log = log
            try:
                at_once = group.is_only and txn is None
                result, _ = await self._appends.ask(leader, append, until, batch, size, at_once)
                return result
            except AegisError as error:
                self._note_refusal(error, append)
                if isinstance(error, StreamHeld) and not waits:
                    return error
                raise

        def failed(error: AegisError) -> None:
            if not isinstance(error, StreamHeld):
                self.unanswered_partitions.add(partition)
            for call in group.calls:
                call.may_be_stored |= txn is None and isinstance(error, OutcomeUnknown)

        count = group.calls[0].partitions
        answer = await self._ask_leader(partition, ask, deadline, count, failed)
        self.unanswered_partitions.discard(partition)
        if isinstance(answer, StreamHeld):
            raise answer
        self._note(answer.stamp)
        return answer

    def _note_refusal(self, error: AegisError, append: Append) -> None:
        """An application that gets a conflict has learned of the other event."""
        if isinstance(stamp := error.details.pop("stamp", None), int):
            self._note(stamp)
        if isinstance(numbers := error.details.pop(CONFLICTING_STREAMS, None), list):
            streams = enumerate(append.streams)
            error.details[CONFLICTING_STREAMS] = {
                stream.stream for n, stream in streams if n in numbers
            }

    # ---- stamps

    @property
    def _seen(self) -> int:
        return self._cluster.event_stamps.get(self.topic, 0)

    def _note(self, stamp: int) -> None:
        self._cluster.note_stamp(self.topic, stamp)

    async def stamp_of(self, partition: int, deadline: float, seal: int = 0) -> Stamped:
        """The highest stamp of a partition, and its end."""

        async def ask(leader: ShardAddress, log: LogId, until: float) -> Stamped:
            return (await self._stamps.ask(leader, Seal(log, seal), until))[0]

        stamped = await self._ask_leader(partition, ask, deadline)
        self._note(stamped.stamp)
        return stamped

    async def stamps(self, partitions: int, deadline: float) -> list[Stamped]:
        ask = partial(self.stamp_of, deadline=deadline)
        return await map_concurrently(ask, range(partitions), partitions)

    async def learn_stamps(self, partitions: int, deadline: float) -> None:
        """Note the stamps of those partitions that answer in time."""

        async def learn(partition: int) -> None:
            with suppress(AegisError):
                await self.stamp_of(partition, deadline)

        await map_concurrently(learn, range(partitions), partitions)

    async def seal(self, partitions: Sequence[int], stamp: int) -> dict[int, int]:
        """The offsets before which everything lies that will ever have a stamp up to this one.
        Waits through outages."""

        async def end_of(partition: int) -> int:
            try:
                return (await self.stamp_of(partition, self._cluster.now() + 3 * TRY_S, stamp)).end
            except RequestTimeout as error:
                text = f"Reading {self.topic} in the global order waits for a partition. {error}"
                self._warning.warn("seal", text)
                raise

        ends = await map_concurrently(
            lambda p: retry_transient(partial(end_of, p)), partitions, len(partitions)
        )
        return dict(zip(partitions, ends, strict=True))

    async def reserve(self, partition: int, hold_ms: int, deadline: float) -> int:
        """Reserve a stamp."""

        async def ask(leader: ShardAddress, log: LogId, until: float) -> int:
            reservation = Reservation(log, self._seen, hold_ms)
            return (await self._reservations.ask(leader, reservation, until))[0].stamp

        return await self._ask_leader(partition, ask, deadline)

    # ---- reads

    async def read(
        self,
        partition: int,
        stream: str,
        start: int | None,
        limit: int | None,
        deadline: float,
        *,
        backwards: bool = False,
        unless_settings: bool = False,
    ) -> StreamPage:
        """The next page of a stream's present events. Raises `RequestTimeout`, `Corruption`, …."""
        request = ReadStream(LogId(0), stream, start, limit, backwards, READ_BYTES, unless_settings)
        waiting = _SharedRead(request, deadline, asyncio.get_running_loop().create_future())
        reads = self._waiting_reads.get(partition)
        if reads is None or len(reads) == READS_MAX:
            reads = self._waiting_reads[partition] = []
            task = self._tasks.start(self._read_together(partition, reads))
            task.add_done_callback(partial(self._leave_alone, partition, reads))
        reads.append(waiting)
        found = await waiting.future
        head, decoded = found or await self._read_alone(partition, request, deadline)
        self._note(head.stamp)
        return page_from(head, decoded, start, limit, backwards=backwards)

    async def _read_together(self, partition: int, reads: list[_SharedRead]) -> None:
        """Make one attempt for all. Errors and retries are left to each read by itself."""
        self._waiting_reads.pop(partition, None)
        metadata = self._cluster.metadata
        now = self._cluster.now()
        info = metadata.topics.get(self.topic)
        if info is None or partition >= len(info.partitions):
            return
        if (leader := metadata.address_of(info, partition)) is None:
            return
        log = info.partitions[partition].log_id
        asked = PartitionReads(log, tuple([waiting.request for waiting in reads]), READ_BYTES)
        until = now + min(TRY_S, (min([waiting.deadline for waiting in reads]) - now) / 2)
        try:
            answer, frames = await self._reads.ask(
                leader, asked, until, None, NAME_BYTES * len(reads)
            )
            decoded = self._frames.decode(frames)
            for waiting, fields in zip(reads, answer.results, strict=False):
                if fields[:1] == [0] and not waiting.future.done():
                    head = read(StreamRead, fields[1:])
                    if head.spans or head.following is None:  # else others have filled the reply
                        waiting.future.set_result((head, decoded))
        except AegisError as error:
            # Without a reply, the leader may have changed.
            if not is_node_reply(error):
                metadata.forget_leader(log)

    def _leave_alone(self, partition: int, reads: list[_SharedRead], _: object) -> None:
        if self._waiting_reads.get(partition) is reads:  # its task was cancelled before its start
            del self._waiting_reads[partition]
        for waiting in reads:
            if not waiting.future.done():
                waiting.future.set_result(None)

    async def _read_alone(
        self, partition: int, request: ReadStream, deadline: float
    ) -> tuple[StreamRead, Decoded]:
        async def ask(leader: ShardAddress, log: LogId, until: float) -> tuple[StreamRead, bytes]:
            request.log = log
            return await self._request(leader, request, until)

        head, frames = await self._ask_leader(partition, ask, deadline)
        return head, self._frames.decode(frames)

    async def read_prefix(
        self, partition: int, chosen: Filter, start: Point, frames: Sequence[int], bytes_max: int
    ) -> tuple[PrefixRead | None, list[RecordColumns]]:
        """The next batches with some streams; see `ReadPrefix`. None: only the log has the
        answer."""

        async def ask(leader: ShardAddress, log: LogId, until: float) -> tuple[PrefixRead, bytes]:
            request = ReadPrefix(
                log, chosen.name or chosen.prefix, chosen.name is not None,
                RecordOffset(start.offset), start.fingerprint,
                min(READ_BYTES, max(bytes_max, 64 * KIB)), tuple(frames),
            )  # fmt: skip
            return await self._request(leader, request, until)

        try:
            found, data = await self._ask_leader(partition, ask, self._cluster.now() + 3 * TRY_S)
        except OffsetOutOfRange, RequestTimeout:
            return None, []
        return found, self._noted(batches_from(data, start.offset, FetchResult(0, 0, 0))[0])

    async def list_streams(
        self, partition: int, prefix: str, after: str, limit: int, deadline: float
    ) -> StreamsListed:
        async def ask(leader: ShardAddress, log: LogId, until: float) -> StreamsListed:
            return (await self._request(leader, ListStreams(log, prefix, after, limit), until))[0]

        listed = await self._ask_leader(partition, ask, deadline)
        self._note(listed.stamp)
        return listed

    async def scan(
        self, partition: int, offset: int, bytes_max: int, deadline: float, *, wait_ms: int = 0
    ) -> list[RecordColumns]:
        """The batches of a partition from an offset on, with their annotations.

        At the end of the partition, wait for new batches for up to `wait_ms`; the list may be
        empty. Raises `RequestTimeout`, `Corruption`, …."""

        async def ask(
            leader: ShardAddress, log: LogId, until: float
        ) -> tuple[list[RecordColumns], int]:
            item = FetchItem(log, RecordOffset(offset), bytes_max)
            fetched, frames = await fetch_once(self._cluster, leader, item, until, wait_ms=wait_ms)
            return batches_from(frames, offset, fetched)

        with suppress(OffsetOutOfRange):
            while True:
                batches, following = await self._ask_leader(partition, ask, deadline)
                if batches or following == offset:
                    return self._noted(batches)
                offset = following  # only markers and aborted batches were there
        return []

    def _noted(self, batches: list[RecordColumns]) -> list[RecordColumns]:
        for batch in batches[-1:]:
            self._note(read_annotation(batch.annotation, batch.appended_ms or 0).stamp)
        return batches

    # ---- finding the leader

    async def _request(
        self, leader: ShardAddress, request: Request[R], deadline: float
    ) -> tuple[R, bytes]:
        link = self._cluster.link(leader.endpoint)
        await link.ready(min(deadline, self._cluster.now() + CONNECT_S))
        reply = await link.request(request.api, request, deadline=deadline)
        return reply_to(request, reply), b"".join(reply.parts)

    async def _ask_leader(
        self,
        partition: int,
        ask: Callable[[ShardAddress, LogId, float], Awaitable[T]],
        deadline: float,
        count: int = 0,
        append_failed: Callable[[AegisError], None] | None = None,
    ) -> T:
        """Send a request to the leader of a partition; see `ask_leader`.

        count: the number of partitions that the caller has assumed.
        """

        async def find() -> TopicInfo:
            nonlocal count
            try:
                info = await self._cluster.topic(self.topic, deadline)
            except TopicNotFound:  # "create it" would give a plain topic
                raise TopicNotFound(
                    f"The event store {self.topic!r} was deleted. Call again to begin a new one.",
                    topic=self.topic,
                ) from None
            if count not in (0, len(info.partitions)):
                raise TopicNotFound(
                    f"Topic {self.topic!r} was deleted and created again with"
                    f" {len(info.partitions)} partitions, not {count}, so its streams are"
                    " elsewhere. Call again.",
                    topic=self.topic,
                )
            count = len(info.partitions)
            return info

        return await ask_leader(
            self._cluster,
            find,
            partition,
            ask,
            deadline,
            try_s=TRY_S,
            is_read=append_failed is None,
            on_failure=append_failed,
        )
