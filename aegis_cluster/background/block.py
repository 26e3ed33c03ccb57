"""One block that starts, watches and stops all background work of an application.

A *part* is one item of that work, such as a worker or a schedule. Parts coordinate with their
instances in other processes by themselves, through groups, queues and leases. So every process of a
web server may run the same block.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, Self

from aegis_cluster.background.group import ServiceGroup
from aegis_cluster.background.parts import Runnables, checked_runnables
from aegis_cluster.basics import arguments
from aegis_cluster.client.connection.dry_run import end_dry_run_at
from aegis_cluster.client.health import Health
from aegis_cluster.errors import Misuse
from aegis_cluster.host import process_end

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.engine import StreamingEngine


class Background:
    """Runs an application's background work: `async with Background(engine, *parts):`.

    parts: `Worker`, `Schedule`, `StreamProcessor`, `ProjectionRunner`, `CDCEngine` with its
        `outbox()`, `apply_to()` and `debezium()`, async functions that take the engine or nothing,
        and lists of these. They start in this order, and stop in reverse. A function may return
        more. Entering waits for a function only if it is given as `Setup(function)`.
    restart: start a failed part again, with exponential backoff.
    grace: how long running jobs may take at the end of the block. Functions are cancelled.

    Entering raises the error of a part that cannot start. A later failure ends only that part. It
    is logged immediately and shows in `healthy`. The end of the block raises it, unless `wait` has,
    or the part has recovered.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        *parts: Runnables,
        restart: bool = False,
        grace: Seconds = "20s",
    ) -> None:
        self._engine = arguments.engine(engine, "Background")
        self._given = checked_runnables(parts)
        self._restarts = arguments.instance(restart, bool, "restart", "give True or False")
        if restart and any(map(inspect.iscoroutine, self._given)):
            raise Misuse("A coroutine cannot restart. Give its function: `work`, not `work()`.")
        self._group = ServiceGroup(engine, arguments.seconds(grace, "grace"))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self._given)} parts>"

    async def __aenter__(self) -> Self:
        if self._group.is_open:
            raise Misuse(f"This {type(self).__name__} runs already.")
        end_dry_run_at(*self._given)
        await self._group.__aenter__()
        try:
            for given in self._given:
                await self._group.add(given, restarts=self._restarts, must_start=True)
        except BaseException as error:
            await self.__aexit__(type(error))
            raise
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._group.__aexit__(kind)

    async def close(self) -> None:
        """Stop all parts. Closing the engine does so, too."""
        await self._group.close()

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether the engine and all parts can work now; `reason` names each one that cannot. A
        part that stands by for another process is healthy.

        timeout: default: 2 seconds.
        """
        if not self._group.is_open:
            return Health.of("The background work is not running.")
        return await self._group.healthy(timeout=timeout)

    async def wait(self) -> None:
        """Wait for `stop()` or SIGTERM. Without `restart`, raises the error of a failed part."""
        with process_end.stopped_by_sigterm(self.stop):
            await self._group.wait()

    def stop(self) -> None:
        """Let `wait` return. Any thread, handler or signal handler may call this."""
        self._group.stop()

    def running(self, part: object) -> Any:
        """Return the `Running` of a processor, or the `PersistentSubscription` of a worker; after
        a restart, a new one. Other parts are returned as they are. Raises `Misuse`."""
        if (service := self._group.service_of(part)) is None:
            raise Misuse(f"{part!r:.60} was not started by this Background.")
        return service.running or part
