"""Charges ("books") a shard's bytes to a quota at the controller, which tracks all rates."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.errors import AegisError, PeerViolation
from aegis_cluster.ids import METADATA_LOG, NodeId
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.quotas import RESERVATION_TIMEOUT_MS, QuotaReserved, ReserveQuota

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.wire.messages.quotas import Budget
    from aegis_cluster.wire.protocol import Reply

    Done = Callable[[int | None, int], None]


class QuotaReservations:
    """Most shards have no replica of `__cluster`, and learn of its leader only from refusals."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._node = env.own_peer_key.node
        self._retries: list[Callable[[], None]] = []
        env.registry.register(tick=self._tick)

    def book(self, budget: Budget, size: int, done: Done) -> None:
        """Charge bytes to a user's quota. `done` gets the delay (None on failure) and the time."""
        self._ask(ReserveQuota(budget, size), self._env.now_ms + RESERVATION_TIMEOUT_MS, done)

    def _ask(self, request: ReserveQuota, until_ms: int, done: Done) -> None:
        env = self._env
        key = env.controller or env.shard_of(self._node, METADATA_LOG)

        def answered(reply: Reply | AegisError) -> None:
            wait_ms = _wait_ms(reply)
            if isinstance(reply, AegisError) and self._node == key.node:
                self._move_on(reply)
            if wait_ms is None and env.now_ms < until_ms:
                self._retries.append(partial(self._ask, request, until_ms, done))
            else:
                done(wait_ms, env.now_ms)

        env.call(key, request, answered, wait_ms=max(1, until_ms - env.now_ms))

    def _move_on(self, error: AegisError) -> None:
        nodes = sorted(self._env.metadata.nodes)
        named = error.details.get("leader")
        later = [node for node in nodes if node == named] or [n for n in nodes if n > self._node]
        self._node = NodeId((later or nodes or [self._node])[0])

    def _tick(self) -> None:
        retries = self._retries
        self._retries = []
        for retry in retries:
            retry()


def _wait_ms(reply: Reply | AegisError) -> int | None:
    try:
        return None if isinstance(reply, AegisError) else read(QuotaReserved, reply.fields).wait_ms
    except PeerViolation:
        return None
