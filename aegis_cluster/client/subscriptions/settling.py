"""Sends acknowledgements and other decisions about messages to the coordinator.

The idea: one request is in flight at a time, and the next one has all decisions that were made
since. Requests are numbered, so a request without a reply is sent again with the same number, and
takes effect only once.

The rule it protects: a future ends when its messages are settled durably, or with the error.
"""

from __future__ import annotations

import asyncio
import logging
import math
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.basics.concurrency.tasks import DeadlineTimer
from aegis_cluster.errors import (
    AegisError,
    Forbidden,
    LockLost,
    OutcomeUnknown,
    SubscriptionNotFound,
    Throttled,
    TopicNotFound,
)
from aegis_cluster.ids import LogId
from aegis_cluster.limits import MIB, SUBSCRIPTION_IN_FLIGHT_MAX
from aegis_cluster.wire.messages.subscriptions import (
    CANCELLATION_SEEN,
    COMPACTED_AWAY,
    EXPIRED_REASON,
    LOST,
    SettleMessages,
    SettleRange,
)
from aegis_cluster.wire.messages.tasks import in_chunks
from aegis_cluster.wire.protocol import REQUEST_CONTROL_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.calls import ConsumerKey, SubscriptionCalls
    from aegis_cluster.client.subscriptions.holdings import MessageLock
    from aegis_cluster.wire.messages.subscriptions import Range

    Refused = set[tuple[int, int]]
    """Logs and offsets."""

SETTLE_TIMEOUT_S: Final = 60.0
"""A request without a reply is given up after this time."""

LINES_BYTES: Final = REQUEST_CONTROL_BYTES_MAX // 2
LINE_BYTES: Final = 50
"""The largest size of a line (a `SettleRange`: one range of offsets) in a request, without its
reason."""
RESULTS_BYTES: Final = MIB
"""The results of tasks in one request, unless one alone is larger."""

Result = tuple[LogId, int, bytes]
"""The log and offset of a task, and what its handler has returned."""

log = logging.getLogger(__name__)


class SettleDecision(NamedTuple):
    """A way to settle messages.

    kind: `"ack"`, `"nack"`, `"park"` (set aside for an operator), `"extend"`, or `"release"` for
        messages that the program has not got.
    delay_ms: deliver them again after this time.
    reason: why they are parked, or have failed.
    trace: the traceback of that.
    is_final: no further try.
    error_class: the path of the exception's class.
    key, digest: the hash and the digest of their key, if the coordinator lacks them.
    function: the one that these tasks call.
    """

    kind: str
    delay_ms: int = 0
    reason: str = ""
    trace: str = ""
    is_final: bool = False
    error_class: str = ""
    key: int | None = None
    digest: bytes = b""
    function: str = ""


ACK: Final = SettleDecision("ack")
EXTEND: Final = SettleDecision("extend")
RELEASE: Final = SettleDecision("release")
# The reasons: retention has removed it; compaction has replaced it; the task has expired; the
# worker has heard of a cancellation.
SKIP: Final = SettleDecision("ack", reason=LOST)
REPLACED: Final = SettleDecision("ack", reason=COMPACTED_AWAY)
EXPIRE: Final = SettleDecision("ack", reason=EXPIRED_REASON)
STOPPING: Final = SettleDecision("extend", reason=CANCELLATION_SEEN)

FATAL_ERRORS: Final = (SubscriptionNotFound, TopicNotFound, Forbidden)
"""The errors that end a consumer."""


@dataclass(slots=True, eq=False)
class PendingSettlement:
    """Messages to settle in the same way.

    future: ends when they are settled.
    is_automatic: whether the consumer does this itself, and not its program.
    """

    decision: SettleDecision
    locks: Sequence[MessageLock]
    deadline: float
    future: asyncio.Future[None]
    is_automatic: bool = False
    results: Sequence[Result] = ()


class SettlementSender:
    """Collects and sends the decisions of one consumer. `run` has to run in a task of the same
    event loop.

    on_settled: called after each reply, with the refused messages.
    coming: returns messages that the program gets next, if the coordinator was not informed of that
        yet.
    """

    def __init__(
        self,
        calls: SubscriptionCalls,
        key: ConsumerKey,
        *,
        on_settled: Callable[[PendingSettlement, Refused], None],
        coming: Callable[[], Sequence[MessageLock]],
    ) -> None:
        self._calls = calls
        self._key = key
        self._on_settled = on_settled
        self._coming = coming
        self._loop = asyncio.get_running_loop()
        self._gathered: deque[PendingSettlement] = deque()
        self._under_way: list[PendingSettlement] = []
        """The contents of the request in flight."""
        self._number = 0
        self._news = asyncio.Event()
        self._failure: AegisError | None = None
        """The error that prevents further requests."""
        self._alarm = DeadlineTimer(self._loop, self._expire)

    # ---- for callers

    def settle(
        self,
        decision: SettleDecision,
        locks: Sequence[MessageLock],
        deadline: float,
        *,
        is_automatic: bool = False,
        results: Sequence[Result] = (),
    ) -> asyncio.Future[None]:
        """Settle messages. The returned future ends when the result is durable. Its error is
        `LockLost` if the lock of any message has ended, `Throttled` if too many messages are parked
        (the others are settled), or `OutcomeUnknown` if there is no reply in time."""
        future = self._future()
        if self._failure is not None:
            future.set_exception(self._failure)
            return future
        self._gathered.append(
            PendingSettlement(decision, locks, deadline, future, is_automatic, results)
        )
        self._alarm.fire_by(deadline)
        self._news.set()
        return future

    def _future(self) -> asyncio.Future[None]:
        """A future whose error is not logged if nothing awaits it."""
        future: asyncio.Future[None] = self._loop.create_future()
        future.add_done_callback(_seen)
        return future

    @property
    def pending(self) -> list[PendingSettlement]:
        """The messages without a result yet."""
        return [
            wanted for wanted in (*self._under_way, *self._gathered) if not wanted.future.done()
        ]

    async def run(self) -> None:
        """Send requests until cancelled. A new call continues where this one was."""
        while True:
            while self._under_way or self._gathered:
                await self._settle_some()
            self._news.clear()
            await self._news.wait()

    async def finish(self) -> None:
        """Wait for all results until their deadlines. `run` has to continue meanwhile.

        Log a warning with the number of messages that the program has settled without a
        confirmation.
        """
        pending = self.pending
        if pending:
            await asyncio.wait([wanted.future for wanted in pending])
        unsure = sum(
            len(wanted.locks)
            for wanted in pending
            if not wanted.is_automatic and isinstance(wanted.future.exception(), OutcomeUnknown)
        )
        if unsure:
            log.warning(
                "A consumer of the subscription %s of %s closes, and its coordinator has not"
                " confirmed %d acknowledgements. These messages may be delivered again.",
                self._calls.name,
                self._calls.topic,
                unsure,
            )

    def end(self, error: AegisError) -> None:
        """End all requests with this error, and refuse new ones."""
        self._failure = error
        self._alarm.cancel()
        for wanted in self.pending:
            wanted.future.set_exception(error)
        self._gathered.clear()
        self._under_way.clear()

    # ---- requests

    async def _settle_some(self) -> None:
        """Send one request, which contains no message twice."""
        if not self._under_way:
            self._under_way = self._next()
            self._number += 1
        decided = marks((wanted.decision, wanted.locks) for wanted in self._under_way)
        request = SettleMessages(*self._key, self._number, decided)
        results = [result for wanted in self._under_way for result in wanted.results]
        parts = in_chunks(msgspec.msgpack.encode(results)) if results else []
        try:
            reply = await self._calls.ask(
                request, self._loop.time() + SETTLE_TIMEOUT_S, parts=parts
            )
        except AegisError as error:
            for wanted in self._taken():
                self._on_settled(wanted, set())
                if not wanted.future.done():
                    wanted.future.set_exception(error)
            if isinstance(error, FATAL_ERRORS):
                raise
            return
        refused = _messages_in(reply.refused)
        crowded = _messages_in(reply.crowded)
        for wanted in self._taken():
            self._on_settled(wanted, refused)
            if not wanted.future.done():
                self._answer(wanted, refused, crowded)

    def _taken(self) -> list[PendingSettlement]:
        """Return the contents of the last request, and clear them."""
        taken = self._under_way
        self._under_way = []
        return taken

    def _next(self) -> list[PendingSettlement]:
        """Take as many messages as fit into one request."""
        taken: list[PendingSettlement] = []
        offsets: set[tuple[int, int]] = set()
        full = 0.0
        while self._gathered:
            wanted = self._gathered[0]
            full += len(wanted.locks) / most_at_once(wanted.decision)
            if wanted.results:
                full += sum([len(result[2]) for result in wanted.results]) / RESULTS_BYTES
            # The reply lists refused messages without their locks. So a message that is settled
            # twice needs two requests, and each caller gets its own result.
            named = {lock[:2] for lock in wanted.locks}
            if taken and (full > 1 or not offsets.isdisjoint(named)):
                break
            offsets |= named
            taken.append(self._gathered.popleft())
        goes_on = any(wanted.decision != EXTEND and not wanted.is_automatic for wanted in taken)
        if goes_on and full < 1 and (coming := self._coming()):
            taken.append(
                PendingSettlement(
                    EXTEND, coming, taken[0].deadline, self._future(), is_automatic=True
                )
            )
        return taken

    def _answer(self, wanted: PendingSettlement, refused: Refused, crowded: Refused) -> None:
        lost = [lock for lock in wanted.locks if lock[:2] in refused] if refused else []
        if not lost:
            wanted.future.set_result(None)
        elif all(lock[:2] in crowded for lock in lost):
            why = f"The subscription {self._calls.name} has too many parked messages; replay some."
            wanted.future.set_exception(Throttled(why))
        else:
            wanted.future.set_exception(_lock_lost(self._calls.topic, lost, wanted))

    def _expire(self, now: float) -> None:
        """End the messages whose deadline has passed as unknown."""
        for wanted in self.pending:
            if wanted.deadline <= now:
                why = (
                    "The subscription's coordinator did not answer in time."
                    f"{self._calls.unreachable_hint}"
                )
                wanted.future.set_exception(OutcomeUnknown(why))
        self._alarm.fire_by(min((wanted.deadline for wanted in self.pending), default=math.inf))


async def settle_without_consumer(
    calls: SubscriptionCalls,
    token: str,
    decision: SettleDecision,
    locks: Sequence[MessageLock],
    timeout_s: float,
) -> None:
    """Settle messages in the name of no consumer. A lock that is extended in this way lasts for an
    `ack_timeout`, even if its consumer leaves or dies."""
    deadline = calls.cluster.now() + timeout_s
    at_once = most_at_once(decision)
    for start in range(0, len(locks), at_once):
        decided = marks([(decision, locks[start : start + at_once])])
        await calls.ask(SettleMessages(*calls.key, token, uuid.uuid4().hex, 1, decided), deadline)


def most_at_once(decision: SettleDecision) -> int:
    """The number of messages that one request may settle if each needs a line of its own."""
    chars = (
        len(decision.reason)
        + len(decision.trace)
        + len(decision.error_class)
        + len(decision.function)
    )
    size = LINE_BYTES + 4 * chars + len(decision.digest)
    return min(SUBSCRIPTION_IN_FLIGHT_MAX, LINES_BYTES // size)


def marks(
    decided: Iterable[tuple[SettleDecision, Iterable[MessageLock]]],
) -> tuple[SettleRange, ...]:
    """Encode decisions for a request, with one range for consecutive messages with the same
    decision."""
    encoded: list[SettleRange] = []
    last = SettleRange("", LogId(0), 0, -1, 0, 0, "")
    before: SettleDecision | None = None
    for decision, locks in decided:
        is_alike = decision == before
        kind, *rest = decision
        for log, offset, count, _ in locks:
            if is_alike and last.end == offset and last.log == log and last.count == count:
                last.end = offset + 1
            else:
                last = SettleRange(kind, log, offset, offset + 1, count, *rest)  # type: ignore[arg-type]
                encoded.append(last)
                before = decision
                is_alike = True
    return tuple(encoded)


def _messages_in(ranges: Iterable[Range]) -> Refused:
    """The single messages in these ranges."""
    return {(run.log, offset) for run in ranges for offset in range(run.first, run.end)}


def _lock_lost(topic: str, lost: Sequence[MessageLock], wanted: PendingSettlement) -> LockLost:
    first = lost[0]
    which = f"Offset {first.offset} of {topic}"
    if len(lost) > 1:
        which = f"{len(lost)} of {len(wanted.locks)} messages of {topic}, offset {first.offset}"
    return LockLost(
        f"{which} can no longer be settled here: the lock has ended (`ack_timeout`), or the message"
        " was settled before. This call changed nothing; the next consumer that gets the message"
        " settles it.",
        offset=first.offset,
        delivery_count=first.deliveries,
        lost=len(lost),
    )


def _seen(future: asyncio.Future[None]) -> None:
    """Mark the error of a future as seen, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()
