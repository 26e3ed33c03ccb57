"""The partitions that one consumer reads, which stay with the gateway from fetch to fetch.

The idea: they are registered (*wanted*) in fetch sessions at the shards so a fetch touches only
those that have changed. While the consumer waits for more bytes, what has arrived is kept, and the
shard is asked for what follows it.

The rules it protects: no record is kept from one fetch to the next; its partition is asked for
again at the offset that the consumer names. A quick shard does not keep a slow one out.

The states of a cursor, by the collections of `ConsumerReads`:

    a new offset ──> `_due` ──asked──> waiting at its shard ──records or an error──> `_spent`
                       ^───────────────────────── the fetch ends ────────────────────────┘

`_due` overrides the others: answers for such a cursor are dropped. A waiting cursor is `_unheard`
while the fetch needs its answer, and a spent one is `_unfinished` while it has capacity for more.
Any cursor may be `changed`. Between fetches, only `_due` and `changed` have members.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster import limits
from aegis_cluster.basics.concurrency.waiting import is_set_within
from aegis_cluster.client.read.sessions import FetchSessions
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import RecordOffset
from aegis_cluster.kafka.errors import ErrorCode, fetch_code_of
from aegis_cluster.kafka.gateway import CloseConnection
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.kafka.memory_pool import MemoryPool
from aegis_cluster.kafka.offsets_topic import OFFSETS_TOPIC, code_of_fetch
from aegis_cluster.kafka.records.empty_batches import (
    aborted_among,
    marker_for,
    offset_after,
    with_records_from,
)
from aegis_cluster.kafka.security.access import GatewayAcls
from aegis_cluster.kafka.topic_ids import TopicNames, topic_id
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.messages.records import FetchItem, FetchResult
from aegis_cluster.wire.protocol import Isolation

if TYPE_CHECKING:
    from aegis_cluster.kafka.codec import Encoded
    from aegis_cluster.kafka.gateway import Gateway, Peer
    from aegis_cluster.kafka.leaders import Route
    from aegis_cluster.kafka.messages.records import FetchPartition, FetchRequest
    from aegis_cluster.kafka.security.access import Access
    from aegis_cluster.wire.protocol import WireBuffer

type Topic = str | bytes
"""A topic's name, or its id."""

READ_COMMITTED: Final = 1
SHARD_ANSWER_S: Final = 5.0
"""The time that a shard has for its reply, after the wait that was asked for."""
READ_ON_S: Final = 5.0
READ_ON_BYTES: Final = limits.MIB
"""The time for passing over batches that compaction has emptied, and the least size of a step."""
_RESOLUTION_S: Final = 0.001
"""Shards count whole milliseconds."""
_REFUSED: Final = ErrorCode.TOPIC_AUTHORIZATION_FAILED
_EMPTY: Final = FetchResult(0, 0, 0, 0)


@dataclass(slots=True, eq=False)
class PartitionCursor:
    """One partition: what the consumer asks for, and what has been read.

    rank: if not all records fit a response, those of the lowest ranks come first.
    """

    topic: Topic
    number: int
    offset: int
    bytes_max: int
    rank: int
    route: Route | None = None
    routed_in: int = 0
    """The number of the fetch that has found the route."""
    code: ErrorCode = ErrorCode.NONE
    result: FetchResult | None = None
    batches: list[memoryview] = field(default_factory=list)
    has_marker: bool = False
    """Whether the only batch is a marker that stands for emptied ones."""
    read_to: int = 0
    """The offset after the batches."""
    last_sent: tuple[int, ...] = ()
    """The code and the offsets that the consumer has got last."""
    row: Encoded | None = None
    """The partition's part of a response, while it has no records and does not change."""


def batches_in(frames: WireBuffer, result: FetchResult) -> list[memoryview]:
    """Return the batches in frames, as far as the list of aborts is complete."""
    batches = [
        frame_payload(frames, header, at)
        for at, header in iter_frames(frames)
        if header.kind is FrameKind.DATA
    ]
    end = result.aborted_to
    if end is None or not batches or batch_header(batches[-1]).base_offset < end:
        return batches
    return [batch for batch in batches if batch_header(batch).base_offset < end]


class ConsumerReads:
    """The cursors of one consumer. For each fetch: change its partitions, `read`, answer with those
    in `changed`, and `end`."""

    def __init__(self, gateway: Gateway, peer: Peer, isolation_level: int) -> None:
        self.cursors: dict[tuple[Topic, int], PartitionCursor] = {}
        self.changed: dict[PartitionCursor, None] = {}
        """The cursors about which there may be something new to report."""
        self.ranks = itertools.count()
        self.isolation_level = isolation_level
        self._gateway = gateway
        self._peer = peer
        self._leaders = gateway.state(LeaderCache)
        self._pool = gateway.state(MemoryPool)
        self._rules = gateway.state(GatewayAcls)
        self._sessions = self._new_sessions()
        self._due: dict[PartitionCursor, None] = {}
        """The cursors to ask for at the consumer's offset. What the shards say of them is
        outdated."""
        self._unheard: set[PartitionCursor] = set()
        """The cursors for whose answer the fetch waits, even if it has enough."""
        self._unfinished: dict[PartitionCursor, None] = {}
        """The cursors to ask for after their batches, if the fetch waits for more."""
        self._spent: dict[PartitionCursor, None] = {}
        """The cursors that are due once the fetch has ended."""
        self._news = asyncio.Event()
        self._access: Access | None = None
        self._view: object = None
        """The permissions by which the partitions were asked for."""
        self._fetches = 0
        self._is_fetching = False
        self._size = 0
        self._bytes_max = 0
        self._must_end = False
        """Whether waiting is of no use, after an error or a limit in bytes."""
        self._read_on_until = 0.0

    def _new_sessions(self) -> FetchSessions[PartitionCursor]:
        committed = self.isolation_level == READ_COMMITTED
        isolation = Isolation.COMMITTED if committed else Isolation.UNCOMMITTED
        link_to = partial(self._leaders.link_of, peer=self._peer)
        return FetchSessions(self, link_to, self._gateway.tasks, isolation, SHARD_ANSWER_S)

    def close(self) -> None:
        self._sessions.close()

    # ---- what the consumer asks for

    def isolate(self, level: int) -> None:
        """Read with this isolation level from now on."""
        if level != self.isolation_level:
            self.close()
            self.isolation_level = level
            self._sessions = self._new_sessions()
            for cursor in self.cursors.values():
                self._ask_anew(cursor)

    def put(self, topic: Topic, asked: FetchPartition) -> PartitionCursor:
        """Add a partition, or change it."""
        offset = asked.fetch_offset
        bytes_max = asked.partition_max_bytes
        cursor = self.cursors.get((topic, asked.partition))
        if cursor is None:
            cursor = PartitionCursor(topic, asked.partition, offset, bytes_max, next(self.ranks))
            self.cursors[topic, asked.partition] = cursor
        elif cursor.offset == offset and cursor.bytes_max == bytes_max:
            return cursor
        cursor.offset = offset
        cursor.bytes_max = bytes_max
        self._due[cursor] = None
        return cursor

    def put_all(self, topics: Iterable[tuple[Topic, Sequence[FetchPartition]]]) -> None:
        """Read just these partitions, in this order. Raises `CloseConnection`."""
        cursors: dict[tuple[Topic, int], PartitionCursor] = {}
        ranks = self.ranks
        count = 0
        for topic, partitions in topics:
            count += len(partitions)
            for asked in partitions:
                cursor = cursors[topic, asked.partition] = self.put(topic, asked)
                cursor.rank = next(ranks)
        if len(cursors) < count:
            raise CloseConnection("A fetch names a partition twice.")
        if len(cursors) < len(self.cursors):
            for key in [key for key in self.cursors if key not in cursors]:
                self.remove(*key)
        self.cursors = cursors

    def remove(self, topic: Topic, number: int) -> None:
        """Stop reading a partition, if it is read."""
        cursor = self.cursors.pop((topic, number), None)
        if cursor is not None:
            self._leave_route(cursor)
            self._due.pop(cursor, None)
            self.changed.pop(cursor, None)

    # ---- one fetch

    async def read(self, request: FetchRequest, deadline: float, access: Access) -> None:
        """Return once there is as much as the consumer wants, or at the deadline."""
        now = self._gateway.cluster.now
        self._fetches += 1
        self._access = access
        self._is_fetching = True
        self._must_end = False
        self._size = 0
        self._bytes_max = max(1, min(request.max_bytes, limits.FETCH_BYTES_MAX))
        self._read_on_until = max(deadline, now()) + READ_ON_S
        asked = await self._ask_for_due()
        if sum(bool(session.named) for session in self._sessions) > 1:
            self._unheard.update(asked)
        waits = request.min_bytes > 0 and not self._must_end and deadline > now()
        deadline = deadline if waits else now()
        is_first = True
        while True:
            left_s = deadline - now()
            is_late = left_s <= _RESOLUTION_S
            is_enough = waits and self._has_enough(request.min_bytes)
            if is_enough and not self._unheard:
                return
            if not is_late and not is_enough:
                self._ask_for_more()
            self._poll(max(left_s, 0.0), renews=is_first or not is_late)
            is_first = False
            is_polling = any(session.is_polling for session in self._sessions)
            if is_late and not is_polling:
                return
            await self._wait(None if is_polling else left_s)
            await self._ask_for_due()

    def end(self) -> None:
        """Drop what was read for a fetch that is answered."""
        self._is_fetching = False
        for cursor in self._spent:
            cursor.batches = []
            cursor.has_marker = False
            if cursor.code:
                cursor.code = ErrorCode.NONE
                cursor.result = None
            elif cursor.result is not None and cursor.result.aborted:
                cursor.result = replace(cursor.result, aborted=())
        self._due |= self._spent
        self.changed = {}
        self._spent = {}
        self._unfinished = {}
        self._unheard = set()

    def _has_enough(self, min_bytes: int) -> bool:
        size = self._size
        if self._must_end or size >= min(min_bytes, self._bytes_max):
            return True
        return size > 0 and not self._pool.may_gather(size)

    def _poll(self, wait_s: float, *, renews: bool) -> None:
        """Send the changes to the shards, and see that none waits longer than the fetch does."""
        ends_at = self._gateway.cluster.now() + wait_s + _RESOLUTION_S
        # Frames are larger than their batches, and a read from disk is counted at its limit.
        size = min(2 * self._bytes_max + limits.MIB, limits.FETCH_BYTES_MAX)
        for session in self._sessions:
            if session.named:
                session.poll(0.0 if self._unheard else wait_s, size)
            elif session.ends_at > ends_at if session.is_polling else renews and session.is_due:
                session.poll(wait_s, size)

    async def _wait(self, seconds: float | None) -> None:
        """Wait for the end of a request to a shard, for a change of ACLs, or for this time."""
        held = self._size
        self._pool.count(held, held)
        self._news.clear()
        self._rules.waiting[self._news] = None
        try:
            await (self._news.wait() if seconds is None else is_set_within(self._news, seconds))
        finally:
            self._pool.count(-held, -held)
            del self._rules.waiting[self._news]

    # ---- asking the shards

    async def _ask_for_due(self) -> list[PartitionCursor]:
        """Want the partitions that are due. Returns those that have a route."""
        asked: list[PartitionCursor] = []
        while self._has_other_acls() or self._due:
            cursors = sorted(self._due, key=attrgetter("rank"))
            for cursor, route in zip(cursors, await self._routes_of(cursors), strict=True):
                del self._due[cursor]
                self._note_change(cursor)
                cursor.read_to = cursor.offset
                cursor.routed_in = self._fetches
                if isinstance(route, ErrorCode):
                    self._leave_route(cursor)
                    self._settle(cursor, route)
                    continue
                if cursor.route is not None and cursor.route.log != route.log:
                    self._leave_route(cursor)
                    cursor.result = None
                cursor.route = route
                if cursor.result is None:
                    self._unheard.add(cursor)
                self._want(cursor, cursor.bytes_max)
                asked.append(cursor)
        return asked

    def _has_other_acls(self) -> bool:
        """If the user's permissions have changed, drop what was read, and ask for everything
        anew."""
        assert self._access is not None
        before = self._view
        self._view = self._access.view
        if self._view == before:
            return False
        for cursor in self.cursors.values():
            self._ask_anew(cursor)
        return True

    async def _routes_of(self, cursors: Sequence[PartitionCursor]) -> list[Route | ErrorCode]:
        """Return where each partition is read, or else its code."""
        names: dict[Topic, str] = {c.topic: c.topic for c in cursors if isinstance(c.topic, str)}
        unknown = ErrorCode.UNKNOWN_TOPIC_ID
        if ids := list(dict.fromkeys(c.topic for c in cursors if isinstance(c.topic, bytes))):
            try:
                names.update((await self._gateway.state(TopicNames).of(self._peer, ids)).items())
            except AegisError as error:
                unknown = fetch_code_of(error)
        assert self._access is not None
        refused = self._access.refused(Kind.TOPIC, names.values())
        codes = {topic: _REFUSED for topic, name in names.items() if name in refused}
        names = {topic: name for topic, name in names.items() if name not in refused}
        keys = [(names[c.topic], c.number) for c in cursors if c.topic in names]
        routes = iter(await self._leaders.routes(keys))
        return [
            _checked(cursor, names[cursor.topic], next(routes))
            if cursor.topic in names
            else codes.get(cursor.topic, unknown)
            for cursor in cursors
        ]

    def _ask_for_more(self) -> None:
        for cursor in self._unfinished:
            self._want(cursor, cursor.bytes_max)
        self._unfinished = {}

    def _want(self, cursor: PartitionCursor, size: int) -> None:
        assert cursor.route is not None
        size = max(1, min(size, self._bytes_max))
        item = FetchItem(cursor.route.log, RecordOffset(cursor.read_to), size)
        self._sessions.want(cursor.route.endpoint, item, cursor)

    def _leave_route(self, cursor: PartitionCursor) -> None:
        if cursor.route is not None:
            self._sessions.forget(cursor.route.log)
            cursor.route = None

    def _settle(self, cursor: PartitionCursor, code: ErrorCode) -> None:
        """Give a partition the answer that it has without any records."""
        cursor.code = code
        cursor.result = _EMPTY
        cursor.batches = []
        if code:
            self._spent[cursor] = None
            self._must_end = True

    def _note_change(self, cursor: PartitionCursor) -> None:
        self.changed[cursor] = None
        cursor.row = None

    def _ask_anew(self, cursor: PartitionCursor) -> None:
        """Forget what was read of a partition."""
        self._size -= sum(map(len, cursor.batches))
        cursor.result = None
        cursor.batches = []
        cursor.has_marker = False
        self._due[cursor] = None

    # ---- answers of the shards; see `client.read.sessions.SessionReader`

    def answered(
        self, cursor: PartitionCursor, outcome: FetchResult | AegisError, frames: WireBuffer | None
    ) -> None:
        if cursor in self._due:
            return
        self._unheard.discard(cursor)
        self._note_change(cursor)
        if isinstance(outcome, AegisError):
            self._refused(cursor, outcome)
            return
        aborted = cursor.result.aborted if cursor.batches and cursor.result else ()
        cursor.result = replace(outcome, aborted=aborted)
        if frames is None and cursor.read_to >= outcome.last_stable_offset:
            return
        if not self._is_fetching:
            self._due[cursor] = None
            return
        self._spent[cursor] = None
        if frames is not None:
            try:
                self._take(cursor, outcome, batches_in(frames, outcome))
            except AegisError as error:
                self._refused(cursor, error)

    def unanswered(self, cursors: Sequence[PartitionCursor], error: AegisError) -> None:
        for cursor in cursors:
            self.answered(cursor, error, b"")

    def polled(self) -> None:
        self._news.set()

    def _refused(self, cursor: PartitionCursor, error: AegisError) -> None:
        assert cursor.route is not None
        self._leaders.invalidate(cursor.route, error)
        if self._is_fetching and cursor.routed_in == self._fetches:
            self._settle(cursor, fetch_code_of(error))
        else:  # the route is that of an earlier fetch, and there may be a better one
            self._ask_anew(cursor)

    def _take(
        self, cursor: PartitionCursor, result: FetchResult, read: Sequence[memoryview]
    ) -> None:
        """Keep the batches that a client may get, and read on where compaction has left none."""
        if not read:
            self._unfinished[cursor] = None
            return
        batches = with_records_from(cursor.read_to, read)
        aborted = result.aborted
        if len(batches) < len(read):
            aborted = aborted_among(batches, aborted)
        cursor.read_to = offset_after(read[-1])
        self._size -= sum(map(len, cursor.batches))
        earlier = [] if cursor.has_marker else cursor.batches
        cursor.has_marker = not earlier and not batches
        cursor.batches = [marker_for(read[-1])] if cursor.has_marker else earlier + batches
        size = sum(map(len, cursor.batches))
        self._size += size
        if earlier and cursor.result is not None:
            aborted = tuple(dict.fromkeys((*cursor.result.aborted, *aborted)))
        cursor.result = replace(result, aborted=aborted)
        is_end = cursor.read_to >= result.last_stable_offset
        if is_end and size < cursor.bytes_max:
            self._unfinished[cursor] = None
        elif not is_end and cursor.has_marker and self._gateway.cluster.now() < self._read_on_until:
            self._unheard.add(cursor)
            self._want(cursor, max(cursor.bytes_max, READ_ON_BYTES))
        else:
            self._must_end = True


def _checked(cursor: PartitionCursor, name: str, route: Route | AegisError) -> Route | ErrorCode:
    """Return the route if the partition can be read there, or else its code."""
    if name == OFFSETS_TOPIC:
        return code_of_fetch(cursor.number, cursor.offset)
    if cursor.offset < 0:
        return ErrorCode.OFFSET_OUT_OF_RANGE
    if isinstance(route, AegisError):
        return fetch_code_of(route)
    if isinstance(cursor.topic, bytes) and topic_id(route.topic) != cursor.topic:
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    return route
