"""The pytest fixture `aegis`: a broker in the test's process, which can skip time.

A part is a unit of background work, such as a worker. The `SandboxState` tracks the application's
clients, and the `Driver` waits until they are idle. A portal runs a blocking client's calls on its
event loop.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar
from unittest.mock import patch

from aegis_cluster import sync
from aegis_cluster.background import Background
from aegis_cluster.background.parts import flatten_runnables
from aegis_cluster.background.task_queue.handle import BlockingTaskHandle, TaskHandle
from aegis_cluster.basics import arguments
from aegis_cluster.client.location import BOOTSTRAP_VARIABLE, set_default_location
from aegis_cluster.client.portal import Blocking, portal_of
from aegis_cluster.client.publish.delayed import DeliveryTime
from aegis_cluster.client.session import ACTIVE_SANDBOXES, DEFAULT_ADDRESS_SESSIONS, SandboxState
from aegis_cluster.config import KafkaSettings
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals, system
from aegis_cluster.node.embedded_gateways import EmbeddedGateways
from aegis_cluster.node.in_process import InProcessNode
from aegis_cluster.sync.background import inner_parts
from aegis_cluster.sync.lazy_engine import disconnect_all
from aegis_cluster.testing.sandbox.driver import Driver
from aegis_cluster.testing.served_directory import served

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds

R = TypeVar("R")
Drive = Callable[[], Coroutine[Any, Any, list[BaseException]]]

TIMEOUT: Final = "60s"


class Sandbox:
    """An empty broker in this process, which `connect()` and `LazyEngine()` find while the block
    runs: `with Sandbox() as aegis:`. The pytest fixture `aegis` is one.

    bootstrap: its address, which is also in `AEGIS_BOOTSTRAP`.
    engine: a blocking engine for it.
    directory: where it keeps its files meanwhile; None: among the temporary files.
    """

    bootstrap: str
    engine: sync.StreamingEngine

    def __init__(self, *, directory: Path | None = None) -> None:
        self._directory = directory
        self._stack: ExitStack | None = None

    def __enter__(self) -> Self:
        if self._stack is not None:
            raise Misuse("This Sandbox runs already.")
        with ExitStack() as stack:
            # freezegun would stop the timers of the application's event loops, and all their work.
            stack.enter_context(patch("asyncio.BaseEventLoop.time", lambda _: system.monotonic()))
            self._start_node(stack)
            self._observer = SandboxState(
                self._node.call(lambda shard: shard.context.cluster_id).result()
            )
            ACTIVE_SANDBOXES.append(self._observer)
            stack.callback(ACTIVE_SANDBOXES.remove, self._observer)
            stack.callback(_point_to, os.environ.get(BOOTSTRAP_VARIABLE))
            _point_to(self.bootstrap)
            self._opened_before = [
                open_engine for open_engine in list(DEFAULT_ADDRESS_SESSIONS) if open_engine.is_open
            ]
            self.engine = stack.enter_context(sync.StreamingEngine.connect(self.bootstrap))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *raised: Any) -> None:
        stack = self._stack
        self._stack = None
        if stack is not None:
            stack.__exit__(*raised)

    def _start_node(self, stack: ExitStack) -> None:
        temporary = tempfile.TemporaryDirectory(prefix="aegis-", dir=self._directory)
        self.bootstrap = data = os.path.abspath(stack.enter_context(temporary))
        endpoints = stack.enter_context(closing(EmbeddedGateways(KafkaSettings()))).endpoints
        self._node = InProcessNode(
            Path(data),
            durability="memory",
            on_failed=lambda _: None,  # it logs the error, and calls then fail
            listens_also=endpoints,
        )
        stack.enter_context(closing(self._node)).start()
        stack.enter_context(served(data, endpoints))

    def run_until_idle(
        self, *parts: object, allow_failures: bool = False, timeout: Seconds = TIMEOUT
    ) -> list[BaseException]:
        """Wait until the background work of this process, in any thread, has nothing left to do.
        Delayed messages and retries that are not due yet stay; see `advance`.

        parts: further work, as for `Background`, which runs during this call.
        allow_failures: return the errors of jobs and parts, instead of raising the first one.

        Raises `RequestTimeout`, which names what is still busy.
        """
        return self.advance(0, *parts, allow_failures=allow_failures, timeout=timeout)

    def advance(
        self,
        time: Seconds,
        *parts: object,
        jump: bool = False,
        allow_failures: bool = False,
        timeout: Seconds = TIMEOUT,
    ) -> list[BaseException]:
        """Skip time for delayed messages, retries, sleeps, schedules and `PROCESSING_TIME`. It
        stops at each due time, and at both ends, for `run_until_idle`, whose arguments it takes.

        jump: make one step, as after an outage. `datetime.now()`, timestamps, retention, sessions,
            locks and leases keep real time.
        """
        return self._run(parts, self._prepared(time, jump, allow_failures, timeout))

    def run_with_crashes(
        self,
        task: BlockingTaskHandle[R],
        *parts: object,
        within: Seconds = "366d",
        allow_failures: bool = False,
        timeout: Seconds = TIMEOUT,
    ) -> R:
        """Run an enqueued workflow to its end, and return its result. Its worker crashes before
        and after each step is stored, so that each step's function runs twice, and the workflow
        starts from the top each time. So do its children. Send its signals before this call.

        within: the most time to skip for its sleeps and timeouts.

        Takes the further arguments of `run_until_idle`, and raises the errors of `result`.
        """
        self._run(parts, self._with_crashes(task, within, allow_failures, timeout))
        return task.result()

    async def run_with_crashes_async(
        self,
        task: TaskHandle[R],
        *parts: object,
        within: Seconds = "366d",
        allow_failures: bool = False,
        timeout: Seconds = TIMEOUT,
    ) -> R:
        """`run_with_crashes` for asyncio. The parts run on the caller's event loop."""
        await self._beside(parts, self._with_crashes(task, within, allow_failures, timeout))
        return await task.result()

    def _with_crashes(
        self, task: object, within: Seconds, allow_failures: bool, timeout: Seconds
    ) -> Drive:
        if not isinstance(task, BlockingTaskHandle | TaskHandle):
            raise Misuse(f"task is {task!r:.60}; give what enqueue_blocking() has returned.")
        arguments.seconds(within, "within")
        driver = self._driver(allow_failures, timeout)

        async def drive() -> list[BaseException]:
            async with StreamingEngine.connect(self.bootstrap) as engine:
                within_ms = DeliveryTime.of(within, None).delay_ms
                await driver.finish_with_crashes(engine.task(task.id), within_ms)
            return driver.failures

        return drive

    def _run(self, parts: tuple[object, ...], drive: Drive) -> list[BaseException]:
        for session in self._observer.sessions():
            is_here = (
                session.home is not None and session.home.loop is python_internals.running_loop()
            )
            if is_here and (session.work or session.users):
                raise Misuse(
                    "This call would block the application's event loop. Await"
                    " run_until_idle_async() or advance_async() instead."
                )
        for part in flatten_runnables(parts):
            if (
                isinstance(part, Blocking)
                and portal_of(part).loop is not portal_of(self.engine).loop
            ):
                return portal_of(part).run(self._beside(inner_parts(portal_of(part), parts), drive))
        with sync.Background(self.engine, *flatten_runnables(parts), grace=0):
            return portal_of(self.engine).run(drive())

    async def run_until_idle_async(
        self, *parts: object, allow_failures: bool = False, timeout: Seconds = TIMEOUT
    ) -> list[BaseException]:
        """`run_until_idle` for asyncio. The parts run on the caller's event loop."""
        return await self.advance_async(0, *parts, allow_failures=allow_failures, timeout=timeout)

    async def advance_async(
        self,
        time: Seconds,
        *parts: object,
        jump: bool = False,
        allow_failures: bool = False,
        timeout: Seconds = TIMEOUT,
    ) -> list[BaseException]:
        """`advance` for asyncio. The parts run on the caller's event loop."""
        return await self._beside(parts, self._prepared(time, jump, allow_failures, timeout))

    async def _beside(self, parts: Sequence[object], drive: Drive) -> list[BaseException]:
        """Drive while the parts run on this event loop."""
        async with AsyncExitStack() as stack:
            if parts:
                engine = await stack.enter_async_context(StreamingEngine.connect(self.bootstrap))
                await stack.enter_async_context(
                    Background(engine, *flatten_runnables(parts), grace=0)
                )
            return await drive()

    def _prepared(self, time: Seconds, jump: bool, allow_failures: bool, timeout: Seconds) -> Drive:
        driver = self._driver(allow_failures, timeout)
        arguments.seconds(time, "time")  # `DeliveryTime` would call it a delay
        return partial(driver.advance, DeliveryTime.of(time, None).delay_ms, jumps=jump)

    def _driver(self, allow_failures: bool, timeout: Seconds) -> Driver:
        if self._stack is None:
            raise Misuse("The sandbox is not running; use `with Sandbox() as aegis:`.")
        if any(session.is_open for session in self._opened_before):
            raise Misuse(
                "The application has called connect() before the sandbox started, so it uses its"
                " real data, and the sandbox sees none of its work. Start it afterwards: let its"
                " fixture take `aegis` as an argument, or use a LazyEngine."
            )
        return Driver(self._node, self._observer, arguments.seconds(timeout), allow_failures)


def _point_to(bootstrap: str | None) -> None:
    set_default_location(bootstrap)
    disconnect_all()
