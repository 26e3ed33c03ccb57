"""The services of a `Background`, or of one process of a long-running command."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Self

from aegis_cluster.background.parts import Function, Runnable, Setup, parts_after
from aegis_cluster.background.supervisor import Supervisor
from aegis_cluster.basics.concurrency.failure import raise_unreported
from aegis_cluster.basics.concurrency.tasks import Tasks, map_concurrently
from aegis_cluster.client.health import Health
from aegis_cluster.client.service import BackgroundPart, Service
from aegis_cluster.client.session import close_timeout_s

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.engine import StreamingEngine


class ServiceGroup:
    """Starts services in order, and stops them in reverse; an async context manager.

    grace_s: how long their running work may take at the end.
    """

    def __init__(self, engine: StreamingEngine, grace_s: float) -> None:
        self._engine = engine
        self._grace_s = grace_s
        self._parts: dict[Supervisor, Runnable] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._over = asyncio.Event()

    @property
    def is_open(self) -> bool:
        return self._loop is not None

    @property
    def supervisors(self) -> list[Supervisor]:
        return list(self._parts)

    async def __aenter__(self) -> Self:
        self._loop = asyncio.get_running_loop()
        self._over = asyncio.Event()
        self._parts = {}
        self._engine.session.users.add(self)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._close(min(self._grace_s, close_timeout_s(kind) or self._grace_s))
        raise_unreported(kind, *(supervisor.failure for supervisor in self._parts))

    async def add(self, given: Runnable, *, restarts: bool, must_start: bool) -> None:
        """Start a part, and return once it is ready or has failed.

        restarts: start it again after a failure. Otherwise its failure ends `wait`.
        must_start: raise the error of its first start.
        """
        if isinstance(given, Setup) and must_start:
            for part in await parts_after(given, self._engine):
                await self.add(part, restarts=restarts, must_start=True)
            return
        if isinstance(given, Setup):  # nobody waits for its error, so it is supervised
            given = given.function
        if isinstance(given, BackgroundPart):
            given._meet(self._parts.values())  # noqa: SLF001
            service = given._as_service()  # noqa: SLF001
        else:
            service = Function(given, partial(self._adopt, restarts=restarts))
        supervisor = Supervisor(self._engine, service, restarts=restarts)
        if not restarts:
            supervisor.failure.on_change = lambda _: self._over.set()
        self._parts[supervisor] = given
        await supervisor.start(must_start=must_start)

    async def _adopt(self, parts: list[Runnable], *, restarts: bool) -> None:
        for given in parts:
            if self.is_open:
                await self.add(given, restarts=restarts, must_start=False)

    def service_of(self, part: object) -> Service | None:
        """Return the service of a part, once that has started."""
        for supervisor, given in self._parts.items():
            if given is part and supervisor.has_started:
                return supervisor.service
        return None

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether the engine and all services can work now."""
        checks = [self._engine.healthy, *(supervisor.healthy for supervisor in self._parts)]
        results = await map_concurrently(lambda check: check(timeout=timeout), checks)
        return Health.of(*(result.reason for result in results))

    async def wait(self) -> None:
        """Wait for `stop`, or raise the failure of a service that does not restart."""
        if self.is_open:
            await self._over.wait()
        for supervisor in self._parts:
            supervisor.failure.check()

    def stop(self) -> None:
        """Let `wait` return. Any thread or signal handler may call this."""
        if (loop := self._loop) is not None:
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(self._over.set)

    async def close(self) -> None:
        await self._close(self._grace_s)

    async def _close(self, grace_s: float) -> None:
        self._engine.session.users.discard(self)
        self._loop = None
        deadline = asyncio.get_running_loop().time() + grace_s
        supervisors = self.supervisors
        try:
            for supervisor in supervisors:
                supervisor.service.stop()
            for supervisor in reversed(supervisors):
                await supervisor.stop(deadline)
        finally:
            self._over.set()
            await map_concurrently(Tasks.close, [supervisor.tasks for supervisor in supervisors])
