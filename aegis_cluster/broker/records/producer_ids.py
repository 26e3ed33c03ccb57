"""Assigns producer ids to this shard's clients, from blocks that the controller grants.

A block belongs to one process for ever. When the process ends, the rest of its block is lost, so no
id is ever assigned twice.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.majority import missing_majority
from aegis_cluster.errors import AegisError, NotReady, Throttled
from aegis_cluster.ids import ProducerId
from aegis_cluster.limits import REQUESTS_WAITING_MAX
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.peers import ProducerIdBlock, TakeProducerIds
from aegis_cluster.wire.messages.records import FreshProducer, InitProducer

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.wire.protocol import Reply

GRANT_TIMEOUT_MS: Final = 2_000


class ProducerIds:
    """Assigns ids from the current block, and requests a new block when it is used up."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._next = 0
        self._end = 0
        self._asking = False
        self._waiting: list[tuple[int, Callable[[ProducerId | AegisError], None]]] = []
        env.registry.register(handlers={InitProducer: self.handle}, tick=self.tick)

    def take(self, deadline_ms: int, done: Callable[[ProducerId | AegisError], None]) -> None:
        """Pass a new id to `done`, or an error: `Throttled`, or `NotReady` after the deadline."""
        if len(self._waiting) >= REQUESTS_WAITING_MAX:
            done(Throttled("Too many clients wait here for a producer id; ask another node."))
            return
        self._waiting.append((deadline_ms, done))
        self._serve()

    def drop_below(self, first: int) -> None:
        """Assign no lower ids from the current block."""
        self._next = max(self._next, first)

    def handle(self, exchange: Exchange, _: InitProducer) -> None:
        """[] -> [producer id, epoch]"""

        def done(result: ProducerId | AegisError) -> None:
            if isinstance(result, AegisError):
                exchange.refuse(result)
            else:
                exchange.reply(FreshProducer(producer_id=result, epoch=0))

        self.take(self._env.now_ms + exchange.refusal_timeout_ms, done)

    def tick(self) -> None:
        """Refuse callers whose deadline has passed, and ask again for the others."""
        now_ms = self._env.now_ms
        late = [done for deadline_ms, done in self._waiting if deadline_ms <= now_ms]
        self._waiting = [waiting for waiting in self._waiting if waiting[0] > now_ms]
        for done in late:
            why = missing_majority(self._env) or "the cluster has no controller."
            done(NotReady(f"No producer id was available in time: {why}"))
        self._serve()

    def _serve(self) -> None:
        while self._waiting and self._next < self._end:
            _, done = self._waiting.pop(0)
            self._next += 1
            done(ProducerId(self._next - 1))
        if self._waiting and not self._asking:
            self._ask()

    def _ask(self) -> None:
        self._asking = True
        self._env.call_controller(TakeProducerIds(), self._granted, wait_ms=GRANT_TIMEOUT_MS)

    def _granted(self, reply: Reply | AegisError) -> None:
        self._asking = False
        if isinstance(reply, AegisError):
            return
        try:
            block = read(ProducerIdBlock, reply.fields)
        except AegisError:
            return
        self._next = block.first
        self._end = block.first + block.count
        self._serve()
