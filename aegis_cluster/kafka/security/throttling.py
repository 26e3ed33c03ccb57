"""Keeps Kafka clients within their quotas, which they share with those of the other listeners.

A response waits until its bytes are paid for, but never so long that its client gives up. What is
still owed then is in its `throttle_time_ms`, and delays the connection's next write or fetch.

The rule it protects: a quota causes no error, and closes no connection.

A budget is a quota's rate together with the clients that share it. The `RateLimiter` books
(reserves) bytes of a budget at the controller, and a `ThrottledTransfer` is one entry in its queue.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sized
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.gateway import CloseConnection
from aegis_cluster.kafka.memory_pool import MemoryPool
from aegis_cluster.kafka.messages.records import FetchRequest, FetchResponse, ProduceRequest
from aegis_cluster.kafka.messages.share import ShareFetchRequest, ShareFetchResponse
from aegis_cluster.network.pacing import BURST_MS, RateLimiter, ThrottledTransfer
from aegis_cluster.security.acl.model import ANONYMOUS
from aegis_cluster.wire.messages.quotas import (
    RESERVATION_TIMEOUT_MS,
    AskQuotas,
    Budget,
    Direction,
    ReserveQuota,
    budget_of,
    is_budget_current,
)

if TYPE_CHECKING:
    from aegis_cluster.kafka.connection import KafkaCall
    from aegis_cluster.kafka.gateway import Caller, Gateway
    from aegis_cluster.wire.messages.quotas import Entity, Quota

End = Callable[["KafkaCall", Any], None]

HOLD_MS_MAX: Final = 5_000
PAUSE_MS_MAX: Final = 15_000
"""Both limits together stay below the 30 s after which clients give up a request."""
OWED_MS_MAX: Final = 60_000
TICK_S: Final = 0.02
FOLLOW_S: Final = 1.0
DIRECTIONS: Final[dict[type, Direction]] = {
    ProduceRequest: Direction.WRITE,
    FetchRequest: Direction.READ,
    ShareFetchRequest: Direction.READ,
}


class GatewayThrottle:
    """A gateway's copy of the quotas, and its share of their rates."""

    def __init__(self, gateway: Gateway) -> None:
        self.quotas: dict[Entity, Quota] = {}
        self.pacer: RateLimiter[Budget] = RateLimiter(self._book)
        self.pool = gateway.state(MemoryPool)
        self._cluster = gateway.cluster
        self._tasks = gateway.tasks
        self._index: int | None = None

    @property
    def now_ms(self) -> int:
        return int(self._cluster.now() * 1_000)

    def budget(self, caller: Caller, direction: Direction) -> Budget | None:
        return budget_of(self.quotas, caller.user or ANONYMOUS, caller.client_id, direction)

    def fetch_bytes(self, caller: Caller, asked: int) -> int:
        """The most bytes for one fetch, so that its response does not wait for long."""
        budget = self.budget(caller, Direction.READ) if self.quotas else None
        return asked if budget is None else min(asked, max(1, budget.rate // 4))

    def follow(self, clients: Sized) -> None:
        """Keep the copy up to date for as long as there are clients."""
        self._tasks.once((self, "follow"), partial(self._follow, clients))

    async def _follow(self, clients: Sized) -> None:
        cluster = self._cluster
        while clients:
            with contextlib.suppress(AegisError):
                if not cluster.metadata.nodes:
                    await cluster.refresh([], cluster.now() + FOLLOW_S)
                reply = await cluster.ask_any(AskQuotas(self._index), cluster.now() + FOLLOW_S)
                if reply.quotas is not None and reply.index >= (self._index or 0):
                    self._index = reply.index
                    self.quotas = {q.entity: q for q in reply.quotas}
                    self.pacer.keep_only(partial(is_budget_current, self.quotas))
            self.pacer.tick(self.now_ms)
            await asyncio.sleep(FOLLOW_S)

    def keep_ticking(self) -> None:
        self._tasks.once((self, "tick"), self._tick)

    async def _tick(self) -> None:
        while self.pacer.is_busy:
            await asyncio.sleep(TICK_S)
            self.pacer.tick(self.now_ms)

    def _book(self, budget: Budget, size: int, done: Callable[[int | None, int], None]) -> None:
        async def ask() -> None:
            wait_ms = None
            deadline = self._cluster.now() + RESERVATION_TIMEOUT_MS / 1_000
            with contextlib.suppress(AegisError):
                booked = await self._cluster.ask_controller(ReserveQuota(budget, size), deadline)
                wait_ms = booked.wait_ms
            done(wait_ms, self.now_ms)

        self._tasks.start(ask())
        self.keep_ticking()


class ThrottledCalls:
    """The calls of one connection.

    start: carries one out.
    end: sends its response.
    """

    def __init__(
        self, pacing: GatewayThrottle, start: Callable[[KafkaCall, End], None], end: End
    ) -> None:
        self._pacing = pacing
        self._start = start
        self._end = end
        self._paused_until_ms = 0

    def begin(self, call: KafkaCall) -> None:
        pacing = self._pacing
        direction = DIRECTIONS.get(type(call.request))
        budget = None if direction is None else pacing.budget(call.caller, direction)
        if budget is None:
            self._start(call, self._end)
            return
        if isinstance(call.request, ShareFetchRequest):
            call.request.max_bytes = pacing.fetch_bytes(call.caller, call.request.max_bytes)
        pause_ms = self._paused_until_ms - pacing.now_ms
        end = partial(self._answer, budget)
        # Writes that overlapped this one would all wait, and their client's time would run.
        call.is_alone = pause_ms > 0 or call.size > pacing.pacer.capacity(budget, pacing.now_ms)
        if pause_ms > 0:
            asyncio.get_running_loop().call_later(pause_ms / 1_000, self._start, call, end)
        else:
            self._start(call, end)

    def _answer(self, budget: Budget, call: KafkaCall, response: Any) -> None:
        pacing = self._pacing
        request = call.request
        since_ms = self._pacing.now_ms
        kept = _records_bytes(response)
        size = kept
        hold_ms = HOLD_MS_MAX
        if isinstance(request, ProduceRequest) and _has_stored(response):
            size = call.size
            hold_ms = min(hold_ms, max(request.timeout_ms, 1_000) // 2)
        is_free = not size or not is_budget_current(pacing.quotas, budget)
        if is_free or pacing.pacer.take(budget, size, since_ms):
            self._end(call, response)
            return

        def go(owed_ms: int) -> None:
            pacing.pool.count(-kept, -kept)
            pause_ms = min(owed_ms, PAUSE_MS_MAX)
            self._paused_until_ms = max(self._paused_until_ms, pacing.now_ms + pause_ms)
            if response is not None:
                # Clients pause for this time, so of the past delay it has only what is made up for.
                waited_ms = min(pacing.now_ms - since_ms, BURST_MS // 2)
                response.throttle_time_ms = max(pause_ms, waited_ms)
            self._end(call, response)

        # The delayed records count as held and as unsent bytes in the gateway's memory pool.
        pacing.pool.count(kept, kept)
        pacing.pacer.wait(
            budget, ThrottledTransfer(size, go, since_ms + hold_ms, OWED_MS_MAX), since_ms
        )
        pacing.keep_ticking()


def _records_bytes(response: Any) -> int:
    if not isinstance(response, FetchResponse | ShareFetchResponse):
        return 0
    size = 0
    topics = response.responses or getattr(response, "responses_by_id", ())
    for row in [row for topic in topics for row in topic.partitions]:
        records = getattr(row, "records", None) or ()  # an encoded row has none
        size += sum(map(len, records)) if isinstance(records, list) else len(records)
    return size


def _has_stored(response: Any) -> bool:
    """Whether a request has stored any records.

    response: None for a client that expects none.
    """
    if response is None or isinstance(response, CloseConnection):
        return response is None
    return any(not row.error_code for t in response.responses for row in t.partition_responses)
