"""A cache of engines: one for each recent user of the HTTP gateway."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.config import StreamingConfig
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import Throttled

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.security.acl.model import Caller

CLUSTER_S: Final = 10.0
IDLE_S: Final = 60.0
ENGINES_MAX: Final = 64
"""Each engine has connections to the brokers, and so needs files and threads."""


@dataclass(slots=True)
class _CachedEngine:
    engine: StreamingEngine
    used_at: float = 0.0


class Engines:
    """The engines by user.

    connect: returns a client of the cluster that acts for a user.
    """

    def __init__(self, connect: Callable[[Caller], ClusterClient]) -> None:
        self._connect = connect
        self._kept: dict[Caller, _CachedEngine] = {}
        self._using: Counter[Caller] = Counter()
        self._tasks = Tasks()
        self._closing = Tasks()

    @contextmanager
    def of(self, caller: Caller, reserve: int) -> Iterator[StreamingEngine]:
        """The engine of a user, which stays open during the block.

        reserve: how far it may exceed the limit.

        Raises `Throttled`.
        """
        kept = self._kept.get(caller) or self._open(caller, reserve)
        self._using[caller] += 1
        try:
            yield kept.engine
        finally:
            self._using -= Counter([caller])
            kept.used_at = asyncio.get_running_loop().time()

    def _open(self, caller: Caller, reserve: int) -> _CachedEngine:
        if len(self._kept) >= ENGINES_MAX:
            idle = self._idle()
            if idle:
                self._close(min(idle, key=idle.__getitem__))
            elif len(self._kept) >= ENGINES_MAX + reserve:
                raise Throttled(f"This listener serves {ENGINES_MAX} users at a time; try again.")
        engine = StreamingEngine(config=StreamingConfig(), request_timeout=CLUSTER_S)
        engine.session.use(self._connect(caller), partial(self._connect, caller))
        kept = self._kept[caller] = _CachedEngine(engine)
        self._tasks.once("idle", self._close_idle)
        return kept

    def _idle(self) -> dict[Caller, float]:
        return {who: kept.used_at for who, kept in self._kept.items() if who not in self._using}

    async def _close_idle(self) -> None:
        while self._kept:
            await asyncio.sleep(IDLE_S)
            for caller, used_at in self._idle().items():
                if used_at + IDLE_S <= asyncio.get_running_loop().time():
                    self._close(caller)

    def _close(self, caller: Caller) -> None:
        self._closing.start(self._kept.pop(caller).engine.session.close())

    async def close(self) -> None:
        await self._tasks.close()
        for caller in list(self._kept):
            self._close(caller)
        await self._closing.wait()
