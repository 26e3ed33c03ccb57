"""Collects appends to streams, and sends them to the leaders of their partitions.

The idea: a few appends are sent at once. While a shard has more to answer, others wait, and go
together in the next request. Those to one partition share a batch. The leader stores a batch
whole or refuses it whole. After a refusal, each append is sent again with a batch of its own, so
one append never fails because of another.

The rule it protects: appends to one stream are stored in the order of the calls. So an append that
shares a batch holds back later ones to its stream until it is answered.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.tasks import Alarm, Tasks
from aegis_cluster.client.connection.cluster import CONNECT_S
from aegis_cluster.errors import AegisError, NotLeader, OutcomeUnknown, PeerViolation, Unavailable
from aegis_cluster.limits import KIB, MIB, REQUEST_PARTS_MAX
from aegis_cluster.wire.batch import BatchBuilder
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.events import Append, Appended, AppendEvents
from aegis_cluster.wire.protocol import REQUEST_CONTROL_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.link import Link
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.protocol import Reply

IN_FLIGHT: Final = 8
"""Appends wait while a shard has this number to answer."""
REQUEST_BYTES: Final = 8 * MIB
"""The total size of the batches in one request. A larger batch is sent alone."""
NAMES_BYTES: Final = REQUEST_CONTROL_BYTES_MAX // 2
"""The total size of the stream names and event ids in one request, which precede the batches."""
NAME_BYTES: Final = 100
"""The largest size of what a request says about a stream, without its name and ids."""
SHARED_BYTES: Final = 32 * KIB
"""The size of a shared batch. A reader of one stream gets whole batches, so they stay small."""
SHARED_APPENDS: Final = 16


@dataclass(slots=True, eq=False)
class Item:
    """An append that waits for its answer.

    records: one for each event, or an encoded batch, which is never shared. is_alone: whether it
    needs a batch of its own.
    """

    append: Append
    records: Sequence[Row] | bytes
    deadline: float
    future: asyncio.Future[Appended]
    names: tuple[str, ...]
    is_alone: bool
    size: int
    is_sent: bool = False


@dataclass(slots=True, eq=False)
class _Request:
    """A request in flight. groups: the appends of each batch."""

    groups: list[list[Item]]

    @property
    def is_over(self) -> bool:
        """Whether nobody waits for its answer any more."""
        return all(item.future.done() for group in self.groups for item in group)


@dataclass(slots=True, eq=False)
class _Shard:
    alarm: Alarm
    waiting: list[Item] = field(default_factory=list)
    in_flight: list[_Request] = field(default_factory=list)
    is_due: bool = False
    """Whether `_flush` runs in this turn of the event loop."""
    is_connecting: bool = False
    """Whether a request waits for the connection. Later ones must not overtake it."""


class AppendQueue:
    """The appends to one topic; belongs to one event loop."""

    def __init__(self, cluster: ClusterClient) -> None:
        self._cluster = cluster
        self._shards: dict[ShardAddress, _Shard] = {}
        self._tasks = Tasks()

    def submit(
        self,
        address: ShardAddress,
        append: Append,
        records: Sequence[Row] | bytes,
        size: int,
        deadline: float,
    ) -> asyncio.Future[Appended]:
        """Send an append to the leader at this address. size: about that of its batch. The future
        raises the leader's refusal, `Unavailable` if nothing was sent, and `OutcomeUnknown`."""
        names = tuple([stream.stream for stream in append.streams])
        is_alone = len(names) > 1 or isinstance(records, bytes)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Appended] = loop.create_future()
        shard = self._shards.get(address)
        if shard is None:
            shard = self._shards[address] = _Shard(Alarm(loop, partial(self._expire, address)))
        shard.waiting.append(Item(append, records, deadline, future, names, is_alone, size))
        self._wake(address)
        shard.alarm.ring_by(deadline)
        return future

    def _expire(self, address: ShardAddress, now: float) -> None:
        """Give up the appends whose deadlines have passed."""
        shard, earliest = self._shards[address], math.inf
        sent = [item for request in shard.in_flight for group in request.groups for item in group]
        for item in sent + shard.waiting:
            if item.future.done():
                continue
            item.deadline = max(item.deadline, self._cluster.delays.until)
            if item.deadline > now:
                earliest = min(earliest, item.deadline)
            elif item.is_sent:
                _fail([item], OutcomeUnknown(f"No answer came from {address.endpoint} in time."))
            else:
                _fail([item], Unavailable(f"Nothing answers at {address.endpoint}."))
        shard.alarm.ring_by(earliest)
        self._wake(address)  # a request may be over now

    def _wake(self, address: ShardAddress) -> None:
        shard = self._shards[address]
        if not shard.is_due:
            shard.is_due = True
            asyncio.get_running_loop().call_soon(self._flush, address)

    def _flush(self, address: ShardAddress) -> None:
        """Send what waits for a shard, unless it has enough to do."""
        shard = self._shards[address]
        shard.is_due = False
        shard.in_flight = [request for request in shard.in_flight if not request.is_over]
        in_flight = [group for request in shard.in_flight for group in request.groups]
        if shard.is_connecting or sum(map(len, in_flight)) >= IN_FLIGHT:
            return
        shared = [group for group in in_flight if len(group) > 1]
        held = {name for group in shared for item in group for name in item.names}
        groups, shard.waiting = grouped(shard.waiting, held)
        for some in _requests(groups):
            request = _Request(some)
            shard.in_flight.append(request)
            try:
                link = self._cluster.link(address.endpoint)
                if link.is_ready:
                    self._send(link, address, request)
                else:
                    self._send_once_ready(link, address, request)
            except AegisError as error:
                self._answered(address, request, error)

    def _send_once_ready(self, link: Link, address: ShardAddress, request: _Request) -> None:
        shard = self._shards[address]
        shard.is_connecting = True

        async def wait() -> None:
            latest = max(item.deadline for group in request.groups for item in group)
            try:
                await link.ready(min(latest, self._cluster.now() + CONNECT_S))
                self._send(link, address, request)
            except AegisError as error:
                self._answered(address, request, error)
            finally:  # a program may cancel all tasks, and append again
                shard.is_connecting = False
            self._wake(address)

        self._tasks.start(wait())

    def _send(self, link: Link, address: ShardAddress, request: _Request) -> None:
        """Send the appends that still have a waiting caller. Raises `Unavailable` if nothing was
        sent."""
        live = [[item for item in group if not item.future.done()] for group in request.groups]
        request.groups = groups = [group for group in live if group]
        if not groups:
            return
        fields = AppendEvents(tuple(map(_joined, groups)))
        link.begin(
            fields.api,
            fields,
            list(map(_batch_of, groups)),
            deadline=max(item.deadline for group in groups for item in group),
            done=partial(self._answered, address, request),
        )
        for group in groups:
            for item in group:
                item.is_sent = True

    def _answered(
        self, address: ShardAddress, request: _Request, outcome: Reply | AegisError
    ) -> None:
        """Give each append its result, or the error of the whole request."""
        shard, again = self._shards[address], []
        shard.in_flight = [other for other in shard.in_flight if other is not request]
        for slot, group in enumerate(request.groups):
            if isinstance(outcome, AegisError):
                _fail(group, outcome)
                continue
            try:
                _settle(group, read_result(Appended, outcome.fields[0][slot]))
            except (TypeError, IndexError, PeerViolation) as error:
                _fail(group, OutcomeUnknown(f"A node's reply makes no sense: {error}"))
            except (NotLeader, OutcomeUnknown) as error:
                _fail(group, error)
            except AegisError as error:
                if len(group) == 1:
                    _fail(group, error)
                else:  # nothing was stored, perhaps because of only one of them
                    again += [item for item in group if not item.future.done()]
        for item in again:
            item.is_alone, item.is_sent = True, False
        shard.waiting[:0] = again  # before later appends to the same streams
        if shard.waiting:
            self._wake(address)


def grouped(waiting: Sequence[Item], held: set[str]) -> tuple[list[list[Item]], list[Item]]:
    """Return the appends of each batch, in the order in which to send them, and those that have to
    wait.

    held: the streams whose last append may be sent again, so that others have to wait. Appends to
    one stream do not share batches: if one of these were refused, they would change their order.
    """
    times = Counter(chain.from_iterable([item.names for item in waiting]))
    groups: list[list[Item]] = []
    left: list[Item] = []
    open_groups: dict[LogId, list[Item]] = {}
    for item in waiting:
        if not held.isdisjoint(item.names):
            held.update(item.names)
            left.append(item)
            continue
        if item.is_alone or times[item.names[0]] > 1:
            groups.append([item])
            continue
        log = item.append.log
        group = open_groups.get(log)
        if group is not None and _fits(group, item):
            group.append(item)
        else:
            open_groups[log] = group = [item]
            groups.append(group)
    return groups, left


def _fits(group: list[Item], item: Item) -> bool:
    size = item.size + sum([other.size for other in group])
    return len(group) < SHARED_APPENDS and size <= SHARED_BYTES


def _joined(group: list[Item]) -> Append:
    """The append of one batch."""
    first = group[0].append
    if len(group) == 1:
        return first
    return Append(first.log, tuple([item.append.streams[0] for item in group]))


def _batch_of(group: list[Item]) -> bytes:
    builder = BatchBuilder()
    for item in group:
        if isinstance(item.records, bytes):
            return item.records
        builder.append_rows(item.records)
    return builder.build()


def _requests(groups: list[list[Item]]) -> Iterator[list[list[Item]]]:
    """Split appends into requests of limited size."""
    chosen: list[list[Item]] = []
    size = names = 0
    for group in groups:
        more = sum([item.size for item in group])
        more_names = sum(map(_names_bytes, group))
        is_full = size + more > REQUEST_BYTES or names + more_names > NAMES_BYTES
        if chosen and (len(chosen) == REQUEST_PARTS_MAX or is_full):
            yield chosen
            chosen, size, names = [], 0, 0
        chosen.append(group)
        size += more
        names += more_names
    if chosen:
        yield chosen


def _names_bytes(item: Item) -> int:
    """The most bytes that the names and ids of an append take. A character has up to four."""
    return sum([NAME_BYTES + 4 * len(part.stream) + len(part.ids) for part in item.append.streams])


def _settle(group: list[Item], appended: Appended) -> None:
    """Give each append its part of the result."""
    for index, item in enumerate(group):
        if item.future.done():
            continue
        own = appended
        if len(group) > 1:
            offsets, versions = own.offsets[index : index + 1], own.versions[index : index + 1]
            own = Appended(own.code, offsets, own.time_ms, versions, own.known)
        item.future.set_result(own)


def _fail(group: list[Item], error: AegisError) -> None:
    for item in group:
        if not item.future.done():
            item.future.set_exception(error)
