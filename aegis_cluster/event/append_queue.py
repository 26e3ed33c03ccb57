"""The append queue keeps the order of a client's appends to each stream, and sends them in groups.

A few appends are sent immediately. While more are in flight, others wait, and then share batches
and transactions. A group is stored whole or not at all. After a rejection, the appends that have
caused it are sent alone, so one append never fails because of another.

The rule it protects: an append is sent only with or after the end of all earlier ones to its
streams, including their retries.

A rejection names those appends' streams as its *obstacles*. A stream is *held* while an open
transaction locks it.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import DeadlineTimer, Tasks
from aegis_cluster.basics.concurrency.waiting import is_set_within
from aegis_cluster.errors import AegisError, OutcomeUnknown, RequestTimeout, StreamHeld
from aegis_cluster.event.append_group import AppendCall, AppendGroup
from aegis_cluster.event.link import CONFLICTING_STREAMS
from aegis_cluster.event.transactions import TIMEOUT_MS, EventTransactions

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.event.append_group import Write
    from aegis_cluster.event.link import EventStoreClient
    from aegis_cluster.event.model import Appended
    from aegis_cluster.event.outgoing import Encoded
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages import events

IN_FLIGHT: Final = 8
"""Appends wait while so many of their kind, with or without a transaction, are in flight."""
GATHER_S: Final = 0.25
"""A group that takes longer no longer makes others wait."""
UNSHARED_S: Final = 30.0
"""Transactions are not shared for so long after one has timed out, since one partition without a
leader would hold up the appends to all."""
FIRST_STAMPS_S: Final = 1.0


class AppendQueue:
    """The appends of one `StreamingEngine` to one topic; belongs to its event loop."""

    def __init__(self, session: Session, link: EventStoreClient) -> None:
        self.link = link
        self._cluster = session.cluster
        self._transactions = EventTransactions(session, link)
        self._loop = asyncio.get_running_loop()
        self._streams: dict[str, deque[AppendCall]] = {}
        """The unfinished appends to each stream, in the order of the calls."""
        self._ready: tuple[dict[AppendCall, None], ...] = ({}, {})
        """The appends that are the first of their streams: without and with a transaction."""
        self._in_flight: tuple[dict[AppendGroup, float], ...] = ({}, {})
        self._is_woken = False
        self._gathered = DeadlineTimer(self._loop, lambda _: self._wake())
        self._deadlines = DeadlineTimer(self._loop, self._expire)
        self._tasks = Tasks()
        self._unshared_until = -math.inf
        self._opening: asyncio.Event | None = None
        self._entering = 0
        self._has_stamps = False

    async def close(self) -> None:
        """Release what the cluster keeps for this queue."""
        await self._transactions.close()

    async def enter(
        self, find: Callable[[float], Awaitable[TopicInfo]], deadline: float
    ) -> TopicInfo:
        """Return the topic, to callers in their order. Before the first append, learn the stamps of
        all partitions, so that a restarted application continues after its own events."""
        if self._entering or not self._is_open:
            self._entering += 1
            try:
                await self._open(find, deadline)
            finally:
                self._entering -= 1
        return await find(deadline)

    @property
    def is_busy(self) -> bool:
        return bool(self._streams)

    @property
    def _is_open(self) -> bool:
        return self._has_stamps and self.link.topic in self._cluster.metadata.topics

    async def _open(self, find: Callable[[float], Awaitable[TopicInfo]], deadline: float) -> None:
        if self._opening is None and self._entering > 1:
            await asyncio.sleep(0)  # earlier callers are about to resume
        while self._opening is not None:
            if not await is_set_within(self._opening, deadline - self._loop.time()):
                raise self._too_late()
        if self._is_open:
            return
        self._opening = opened = asyncio.Event()
        try:
            partitions = len((await find(deadline)).partitions)
            now = self._loop.time()
            until = now + min(FIRST_STAMPS_S, (deadline - now) / 2)
            await self.link.learn_stamps(partitions, until)
            self._has_stamps = True
        finally:
            self._opening = None
            opened.set()

    async def append(
        self, writes: Sequence[Write], messages: Sequence[Encoded], partitions: int, deadline: float
    ) -> list[Appended]:
        """Store all events and messages, or none. Raises the errors of `EventStore.append`."""
        undelayed = deadline - self._cluster.delays.total_s
        call = AppendCall(writes, messages, partitions, undelayed, self._loop.create_future())
        for write in writes:
            self._streams.setdefault(write.append.stream, deque()).append(call)
        self._offer(call)
        try:
            return await call.future
        except asyncio.CancelledError:
            self._withdraw(call)
            raise

    def _deadline(self, call: AppendCall) -> float:
        """Deadlines stand still while a quota delays this client."""
        return call.deadline + self._cluster.delays.total_s

    # ---- waiting

    def _offer(self, call: AppendCall) -> None:
        """Have a call sent, once no earlier one has one of its streams."""
        self._deadlines.fire_by(self._deadline(call))
        for write in call.writes:
            if self._streams[write.append.stream][0] is not call:
                return
        self._ready[call.needs_transaction][call] = None
        self._wake()

    def _remove(self, call: AppendCall) -> None:
        self._ready[call.needs_transaction].pop(call, None)
        writes = call.writes
        call.writes = ()
        for write in writes:
            calls = self._streams[write.append.stream]
            calls.remove(call)
            if not calls:
                del self._streams[write.append.stream]
            elif calls[0].group is None:
                self._offer(calls[0])

    def _withdraw(self, call: AppendCall) -> None:
        group = call.group
        if group is None:
            self._remove(call)
        elif group.task is not None and all(other.future.done() for other in group.calls):
            group.task.cancel()

    def _expire(self, now: float) -> None:
        waiting = [call for calls in self._streams.values() for call in calls if call.group is None]
        for call in waiting:
            if (deadline := self._deadline(call)) > now:
                self._deadlines.fire_by(max(deadline, now + 0.01))
            else:
                _fail(call, self._too_late())
                self._remove(call)

    def _too_late(self) -> RequestTimeout:
        return RequestTimeout(
            f"An append to {self.link.topic} waited for earlier ones until its deadline."
            f"{self._cluster.unreachable_hint()}"
        )

    # ---- sending

    def _wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        now = self._loop.time()
        self._is_woken = False
        for ready, in_flight in zip(self._ready, self._in_flight, strict=True):
            if not ready:
                continue
            awaited = [group for group, until in in_flight.items() if until > now]
            if sum([len(group.calls) for group in awaited]) >= IN_FLIGHT:
                self._gathered.fire_by(in_flight[awaited[0]] + 0.001)
            else:
                self._start(list(ready))

    def _start(self, calls: Iterable[AppendCall]) -> None:
        now = self._loop.time()
        shared = dict[int, AppendGroup]()
        for call in calls:
            del self._ready[call.needs_transaction][call]
            if call.future.done():
                continue  # cancelled; its caller removes it
            if call.is_alone or (call.needs_transaction and now < self._unshared_until):
                self._new_group().add(call)
                continue
            key = -1 if call.needs_transaction else call.writes[0].partition
            group = shared.get(key)
            if group is None or not group.fits(call):
                group = shared[key] = self._new_group()
                if key not in self.link.unanswered_partitions:
                    self._in_flight[call.needs_transaction][group] = now + GATHER_S
            group.add(call)
            for following in islice(self._streams[call.writes[0].append.stream], 1, None):
                if following.future.done() or not group.chain(following):
                    break

    def _new_group(self) -> AppendGroup:
        group = AppendGroup()
        group.task = self._tasks.start_awaited(self._send(group))
        group.task.add_done_callback(partial(self._ended, group))
        return group

    async def _send(self, group: AppendGroup) -> None:
        """Give the calls their results. Those that get none are sent again."""
        deadline = min([call.deadline for call in group.calls]) + self._cluster.delays.total_s
        group.is_only = len(self._tasks) == 1
        try:
            answers = await self._store(group, deadline)
        except AegisError as error:
            self._failed(group, error)
            return
        # `known`: the leader had stored these events before.
        if group.has_chains and any(answer.known for answer in answers.values()):
            for call in group.calls:  # they need not have been stored side by side
                call.is_alone = call.may_be_stored = True
            return
        for call, result in zip(group.calls, group.results(answers), strict=True):
            if not call.future.done():
                call.future.set_result(result)

    async def _store(self, group: AppendGroup, deadline: float) -> Mapping[int, events.Appended]:
        if not group.calls[0].needs_transaction:
            (partition,) = group.parts
            return {partition: await self.link.append(group, partition, deadline)}
        limit = self._loop.time() + TIMEOUT_MS / 1000 if len(group.calls) > 1 else math.inf
        try:
            return await self._transactions.append(group, min(deadline, limit))
        except RequestTimeout:
            if len(group.calls) > 1:
                self._unshared_until = self._loop.time() + UNSHARED_S
            raise

    def _failed(self, group: AppendGroup, error: AegisError) -> None:
        obstacles = error.details.pop(CONFLICTING_STREAMS, None)
        for call in group.calls:
            call.may_be_stored |= isinstance(error, OutcomeUnknown)
            is_late = self._deadline(call) <= self._loop.time()
            if isinstance(error, RequestTimeout | OutcomeUnknown):
                if is_late or len(group.calls) == 1:
                    _fail(call, error)
            elif len(group.calls) == 1 and (call.is_alone or not isinstance(error, StreamHeld)):
                _fail(call, error)
            else:
                names = (write.append.stream for write in call.writes)
                call.is_alone = not obstacles or any(name in obstacles for name in names)

    def _ended(self, group: AppendGroup, task: asyncio.Task[None]) -> None:
        """Finish a group. This runs after the callers have resumed, so their next appends go
        together."""
        self._in_flight[group.calls[0].needs_transaction].pop(group, None)
        failure = None if task.cancelled() else task.exception()
        for call in group.calls:
            if task.cancelled():
                call.future.cancel()
            elif failure is not None:
                _fail(call, failure)
            call.group = None
            if call.future.done():
                self._remove(call)
            else:
                self._offer(call)
        group.task = None
        if any(self._ready):
            # Not with new appends, whose conflicts could reject these again and again.
            self._start(
                [call for call in group.calls if call in self._ready[call.needs_transaction]]
            )
            if self._tasks:
                self._wake()  # the callers of other groups may be about to resume
            else:
                self._flush()


def _fail(call: AppendCall, error: BaseException) -> None:
    if call.may_be_stored and isinstance(error, RequestTimeout | StreamHeld):
        error = OutcomeUnknown(f"An earlier attempt was not answered, and now: {error}")
    if not call.future.done():
        call.future.set_exception(error)
