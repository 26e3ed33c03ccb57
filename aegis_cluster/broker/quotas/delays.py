"""Keeps a shard's clients within their quotas.

A write is carried out at once, and its answer waits until its bytes are paid for. So does the
answer to a single read. A long poll gets no records until there is capacity for them, so it holds
no memory, and may end empty. A transaction must end within its timeout and holds up readers, so its
writes do not wait, and the answer to its end waits until they are paid for.

The rule it protects: a quota causes no error. A client is notified while its answers wait, and
stops its deadlines.

A `Budget` identifies one quota. The `RateLimiter` pays for bytes by booking them at the controller,
and a `ThrottledTransfer` is a callback that waits in its queue.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits
from aegis_cluster.broker.quotas.bookings import QuotaReservations
from aegis_cluster.errors import Throttled
from aegis_cluster.network.pacing import RateLimiter, ThrottledTransfer
from aegis_cluster.wire.layout import BATCH_HEADER_BYTES, TRANSACTIONAL_BIT, batch_header
from aegis_cluster.wire.messages.quotas import (
    NOTICE,
    NOTICE_EVERY_MS,
    Budget,
    Direction,
    ThrottleNotice,
    budget_of,
    is_budget_current,
)
from aegis_cluster.wire.protocol import Api, decode_reply, encode_reply

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.clients import Client, Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.wire.protocol import WireBuffer

WRITES: Final = frozenset({Api.PRODUCE, Api.EVENT_APPEND, Api.FEED_APPEND, Api.TRANSACTION_END})
READS: Final = frozenset({Api.FETCH, Api.EVENT_READ, Api.EVENT_READ_MANY, Api.EVENT_READ_PREFIX})
HELD_BYTES_MAX: Final = 2 * limits.REQUEST_BYTES_MAX
"""A connection that goes on without waiting for its answers is refused beyond this."""
DEBT_BYTES_MAX: Final = 64 * limits.MIB
TRANSACTIONAL_MS: Final = 500
"""Writes in transactions wait this long once a user owes a shard `DEBT_BYTES_MAX`."""
ANSWER_BYTES_MIN: Final = 4 * limits.KIB


class QuotaThrottle:
    """The quotas of one shard."""

    def __init__(self, env: Environment, clients: Clients) -> None:
        self._env = env
        self._clients = clients
        self.pacer: RateLimiter[Budget] = RateLimiter(QuotaReservations(env).book)
        self._held: dict[Client, _DelayedAnswers] = {}
        self._index = 0
        env.registry.register(tick=self._tick, on_metadata=self._quotas_changed)

    def budget(self, client: Client, direction: Direction) -> Budget | None:
        quotas = self._env.metadata.quotas
        if not quotas or client.caller.is_trusted:
            return None
        return budget_of(quotas, client.caller.user, None, direction)

    def arrive(self, api: Api, exchange: Exchange) -> None:
        """Have the answer to a request delayed, if a quota applies. Raises `Throttled`."""
        if api not in WRITES and api not in READS:
            return
        budget = self.budget(exchange.client, Direction.WRITE if api in WRITES else Direction.READ)
        if budget is None:
            return
        held = self._held.get(exchange.client)
        if held is not None and held.size >= HELD_BYTES_MAX:
            raise Throttled("A quota holds back many answers to this client. Wait for them.")
        exchange.send_later = partial(self._answer, budget)

    def _answer(self, budget: Budget, exchange: Exchange, message: list[WireBuffer]) -> None:
        env = self._env
        client = exchange.client
        is_read = budget.direction is Direction.READ
        size = sum(map(len, message[1:] if is_read else exchange.parts))
        is_end = exchange.request.api == Api.TRANSACTION_END
        is_free = not is_budget_current(env.metadata.quotas, budget)
        if not is_free and not is_end:
            is_free = not size or self.pacer.take(budget, size, env.now_ms)
        is_free = is_free or _stores_nothing(exchange.request.api, message)
        pays_at_end = any(map(_is_transactional, exchange.parts))
        if is_free or (pays_at_end and self.pacer.borrow(budget, size, DEBT_BYTES_MAX, env.now_ms)):
            env.transport.reply(client.listener, client.origin, message)
            return
        number = exchange.request.correlation
        kept = size if is_read else 0
        held = self._held.setdefault(client, _DelayedAnswers())
        held.requests.append(number)
        held.size += max(size, ANSWER_BYTES_MIN)
        self._clients.set_aside(client, kept)

        def go(_: int) -> None:
            self._clients.set_aside(client, -kept)
            held.requests.remove(number)
            held.size -= max(size, ANSWER_BYTES_MIN)
            if not held.requests:
                del self._held[client]
            env.transport.reply(client.listener, client.origin, message)

        if is_end:
            self.pacer.wait_for_all(budget, ThrottledTransfer(0, go), env.now_ms)
        elif pays_at_end:
            turn = ThrottledTransfer(size, go, env.now_ms + TRANSACTIONAL_MS, math.inf)
            self.pacer.wait(budget, turn, env.now_ms)
        else:
            self.pacer.wait(budget, ThrottledTransfer(size, go), env.now_ms)

    def notify(self, client: Client, requests: list[int]) -> None:
        """Notify a client that the answers to these requests wait; none: its long polls do."""
        fields = ThrottleNotice(requests[: limits.REQUEST_PARTS_MAX])
        notice = encode_reply(Api.QUOTA_LIST, fields, correlation=NOTICE)
        self._env.transport.reply(client.listener, client.origin, notice)

    def _tick(self) -> None:
        now_ms = self._env.now_ms
        self.pacer.tick(now_ms)
        for client, held in self._held.items():
            if now_ms >= held.notice_ms:
                held.notice_ms = now_ms + NOTICE_EVERY_MS
                self.notify(client, held.requests)

    def _quotas_changed(self) -> None:
        table = self._env.metadata
        if table.quotas_index != self._index:
            self._index = table.quotas_index
            self.pacer.keep_only(partial(is_budget_current, table.quotas))


class _DelayedAnswers:
    """The answers to one connection that wait.

    notice_ms: when the client is notified next.
    """

    def __init__(self) -> None:
        self.requests: list[int] = []
        self.size = 0
        self.notice_ms = 0


def _stores_nothing(api: int, message: list[WireBuffer]) -> bool:
    """Whether all batches of a write are refused. Its client should find their leader at once."""
    has_results = api in (Api.PRODUCE, Api.EVENT_APPEND)
    return has_results and all(result[0] != 0 for result in decode_reply(message).fields[0])


def _is_transactional(batch: WireBuffer) -> bool:
    has_header = len(batch) >= BATCH_HEADER_BYTES
    return has_header and bool(batch_header(batch).attributes & TRANSACTIONAL_BIT)
