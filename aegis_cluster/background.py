"""One block that starts, watches and stops all background work of an application.

Parts coordinate with their twins in other processes by themselves, through groups, queues and
leases. So every process of a web server may run the same block.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self

from aegis_cluster.basics import arguments, process_end
from aegis_cluster.basics.backoff import Backoff, Restarts
from aegis_cluster.basics.failure import Failure, end_block
from aegis_cluster.basics.tasks import Tasks, meanwhile, together
from aegis_cluster.basics.waiting import is_set_within
from aegis_cluster.client.health import Health
from aegis_cluster.client.session import FUNCTION, leaving_s
from aegis_cluster.client.started import Started
from aegis_cluster.client.subscriptions.handlers import is_async
from aegis_cluster.errors import Misuse
from aegis_cluster.scheduling.schedule import Schedule, check_distinct

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.engine import StreamingEngine

RESTARTS: Final = Backoff(0.5, 30.0)
RECOVERED_S: Final = 5.0
"""A part that has run for this time after a restart is healthy again."""
CLEANUP_S: Final = 5.0
"""The least time before a function is cancelled again."""

log = logging.getLogger(__name__)


class Background:
    """Runs an application's background work: `async with Background(engine, *parts):`.

    parts: `Worker`, `Schedule`, `StreamProcessor`, `ProjectionRunner`, `CDCEngine` with its
    `outbox()`, `apply_to()` and `debezium()`, async functions that take the engine or nothing, and
    lists of these. They start in this order, and stop in reverse. A function may return more.
    restart: start a failed part again, with exponential backoff.
    grace: how long running jobs may take at the end of the block. Functions are cancelled.

    Entering raises the error of a part that cannot start. A later failure ends only that part. It
    is logged immediately and shows in `healthy`. The end of the block raises it, unless `wait` has,
    or the part has recovered.
    """

    def __init__(
        self, engine: StreamingEngine, *parts: object, restart: bool = False, grace: Seconds = "20s"
    ) -> None:
        self._engine = arguments.engine(engine, "Background")
        self._given = list(map(_checked, flattened(parts)))
        check_distinct(part for part in self._given if isinstance(part, Schedule))
        self._restarts = arguments.instance(restart, bool, "restart", "give True or False")
        if restart and any(map(inspect.iscoroutine, self._given)):
            raise Misuse("A coroutine cannot restart. Give its function: `work`, not `work()`.")
        self._grace_s = arguments.seconds(grace, "grace")
        self._parts: list[_Part] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        self._over = asyncio.Event()

    def __repr__(self) -> str:
        return f"<Background of {len(self._given)} parts>"

    async def __aenter__(self) -> Self:
        if self._loop is not None:
            raise Misuse("This Background runs already.")
        self._loop, self._over, self._parts = asyncio.get_running_loop(), asyncio.Event(), []
        self._engine.session.users.add(self)
        try:
            for given in self._given:
                if (part := await self._add(given)).started is None:
                    part.failure.check()
        except BaseException as error:
            await self.__aexit__(type(error))
            raise
        return self

    async def _add(self, given: object) -> _Part:
        """Return a new part once it is ready, or has failed."""
        self._parts.append(part := _Part(self._engine, given, self._adopt, restarts=self._restarts))
        if not self._restarts:
            part.failure.on_change = lambda _: self._over.set()
        await part.start()
        return part

    async def _adopt(self, result: object) -> None:
        """Run the parts that a function has returned, as it may for `aegis worker`."""
        if any(hasattr(it, "_in_background") for it in flattened([result])):
            for given in list(map(_checked, flattened([result]))):
                if self._loop is not None:
                    await self._add(given)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._close(min(self._grace_s, leaving_s(kind) or self._grace_s))
        end_block(kind, *(part.failure for part in self._parts))

    async def close(self) -> None:
        """Stop all parts. Closing the engine does so, too."""
        await self._close(self._grace_s)

    async def _close(self, grace_s: float) -> None:
        self._engine.session.users.discard(self)
        self._loop = None
        deadline = asyncio.get_running_loop().time() + grace_s
        try:
            for part in self._parts:
                part.take_no_more()
            for part in reversed(self._parts):
                await part.stop(deadline)
        finally:
            self._over.set()
            await together(Tasks.close, [part.tasks for part in self._parts])

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether the engine and all parts can work now; `reason` names each one that cannot. A
        part that stands by for another process is healthy. timeout: default: 2 seconds."""
        if self._loop is None:
            return Health.of("The background work is not running.")
        checks = [self._engine.healthy, *(part.healthy for part in self._parts)]
        results = await together(lambda check: check(timeout=timeout), checks)
        return Health.of(*(result.reason for result in results))

    async def wait(self) -> None:
        """Wait for `stop()` or SIGTERM. Without `restart`, raises the error of a failed part."""
        with process_end.stopped_by_sigterm(self.stop):
            if self._loop is not None:
                await self._over.wait()
        for part in self._parts:
            part.failure.check()

    def stop(self) -> None:
        """Let `wait` return. Any thread, handler or signal handler may call this."""
        if (loop := self._loop) is not None:
            with suppress(RuntimeError):  # the event loop is closed
                loop.call_soon_threadsafe(self._over.set)

    def running(self, part: object) -> Any:
        """Return the `Running` of a processor, or the `PersistentSubscription` of a worker; after
        a restart, a new one. Other parts are returned as they are. Raises `Misuse`."""
        for known in self._parts:
            if known.given is part and known.started is not None:
                return known.started.value or part
        raise Misuse(f"{part!r:.60} was not started by this Background.")


class _Part:
    """Runs one part in a task of its own."""

    def __init__(
        self,
        engine: StreamingEngine,
        given: Any,
        adopt: Callable[[object], Awaitable[None]],
        *,
        restarts: bool,
    ) -> None:
        self.given = given
        self.started: Started | None = None
        self.failure = Failure(_name_of(given), log, engine.session.failures)
        self.tasks = Tasks(self.failure.report)
        self._engine, self._adopt, self._restarts = engine, adopt, restarts
        self._is_ready, self._stopping = asyncio.Event(), asyncio.Event()
        self.is_starting = True
        self.call: object = None
        """The coroutine of a function."""
        self._deadline = 0.0

    async def start(self) -> None:
        task = self.tasks.start(self._keep_running(), name=self.failure.name)
        task.add_done_callback(lambda _: self._is_ready.set())
        await self._is_ready.wait()

    def take_no_more(self) -> None:
        if self.started is not None and self.started.stop is not None:
            self.started.stop()

    async def stop(self, deadline: float) -> None:
        self._deadline = deadline
        self._stopping.set()
        await (self.tasks.close() if self.is_starting else self.tasks.wait())

    async def healthy(self, *, timeout: Timeout) -> Health:
        if self.failure.reason or self.started is None or self.started.healthy is None:
            return Health.of(self.failure.reason)
        reason, name = (await self.started.healthy(timeout=timeout)).reason, self.failure.name
        return Health.of(reason if not reason or name in reason else f"{name}: {reason}")

    async def _keep_running(self) -> None:
        restarts, now = Restarts(RESTARTS, RECOVERED_S), asyncio.get_running_loop().time
        while True:
            begun = now()
            try:
                async with self._opened() as self.started:
                    self.is_starting = False
                    self._is_ready.set()
                    return await self._run(self.started)
            except Exception as error:
                if not self._restarts:
                    raise
                self.failure.clear()
                self.failure.report(error)
            self.is_starting = True
            self._is_ready.set()
            if await is_set_within(self._stopping, restarts.pause_s(now() - begun)):
                return None

    def _opened(self) -> AbstractAsyncContextManager[Started]:
        if hasattr(self.given, "_in_background"):
            return self.given._in_background(self._engine)  # type: ignore[no-any-return]
        return nullcontext(Started(self._call))

    async def _call(self) -> None:
        FUNCTION.set(self.failure.name)
        work = self.given
        if not inspect.iscoroutine(work):
            work = work() if _takes(work) else work(self._engine)
        self.call = work
        await self._adopt(await work)

    async def _run(self, started: Started) -> None:
        """Work until the stop, or the part's own end. Raises its failure."""
        async with meanwhile(started.run(), self._stopping.wait()) as tasks:
            until_end = partial(asyncio.wait, tasks, return_when=asyncio.FIRST_COMPLETED)
            work, _ = tasks
            if self.failure.reason and not (await until_end(timeout=RECOVERED_S))[0]:
                log.info("%s runs again.", self.failure.name)
                self.failure.clear()
            await until_end()
            if work.cancelled():
                raise Misuse("It was cancelled, or has awaited a task that was.")
            if started.stop is not None and not work.done():
                started.stop()
                await asyncio.wait([work], timeout=self._deadline - work.get_loop().time())
            elif self.call is not None:
                await self._cancel(work)
        if not work.cancelled():
            work.result()
            if self.failure.reason and self.call is not None:  # a function has succeeded
                self.failure.clear()

    async def _cancel(self, work: asyncio.Task[object]) -> None:
        """End a function, also one that has swallowed a cancellation."""
        while work.cancel():
            left_s = self._deadline - work.get_loop().time()
            if not (await asyncio.wait([work], timeout=max(left_s, CLEANUP_S)))[0]:
                log.warning("%s goes on although it was cancelled.", self.failure.name)


def flattened(parts: Iterable[object]) -> Iterator[Any]:
    for part in parts:
        yield from flattened(part) if isinstance(part, list | tuple) else [part]


def _checked(part: object) -> object:
    is_function = is_async(part) and (_takes(part) or _takes(part, "engine"))
    is_ours = hasattr(type(part), "_in_background")
    if is_ours or is_function or inspect.iscoroutine(part):
        return part
    raise Misuse(
        f"{part!r:.60} cannot run in this Background. Give a Worker, Schedule, StreamProcessor,"
        " ProjectionRunner, CDCEngine, outbox or mirror that is not started yet, or an async"
        " function that takes the engine or nothing. Blocking objects need"
        " aegis_cluster.sync.Background."
    )


def _takes(function: Any, *given: object) -> bool:
    try:
        inspect.signature(function).bind(*given)
    except TypeError:
        return False
    return True


def _name_of(part: object) -> str:
    name = getattr(part.func if isinstance(part, partial) else part, "__name__", None)
    return f"{name}()" if name else repr(part).strip("<>")
