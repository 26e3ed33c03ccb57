"""The life cycle of background work, which `Background` and the long-running commands follow."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, Self

from aegis_cluster.basics.concurrency.failure import FirstError, raise_unreported
from aegis_cluster.basics.concurrency.tasks import Tasks, background_tasks
from aegis_cluster.client.health import Health
from aegis_cluster.client.session import BackgroundActivity

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.plans import Planner
    from aegis_cluster.ids import TopicPartition

Engine = Any
"""A `StreamingEngine`, which belongs to a higher layer."""


class BackgroundPart(ABC):
    """Work that can run in a `Background`."""

    @abstractmethod
    def _as_service(self) -> Service:
        """Return the object by which a `Background` runs this part."""

    def _planners(self) -> Sequence[Planner]:
        """Return an object for each stored state of this part, by which `aegis plan` checks it."""
        return ()

    def _meet(self, others: Iterable[object]) -> None:  # noqa: B027 - most kinds need not know
        """Learn of the parts that run in the same block."""

    @classmethod  # noqa: B027 - most kinds have nothing to check
    def _check_together(cls, parts: Sequence[Self]) -> None:
        """Raise `Misuse` if these parts of one kind cannot run in the same block."""


class Service(BackgroundPart):
    """A part at work.

    name: what logs, probes and errors call it.
    own_engine: the engine with which the part was made; None if it takes the block's.
    block: what `start` has opened. It is closed when `wait` has ended.
    running: the object for `Background.running`, once it has started.
    finishes: whether `stop` lets `wait` return. Otherwise `wait` is cancelled.
    """

    finishes = False

    def __init__(self, name: str, own_engine: Engine | None = None) -> None:
        self.name = name
        self.own_engine = own_engine
        self.block = AsyncExitStack()
        self.running: object = None

    def _as_service(self) -> Service:
        return self

    async def start(self, engine: Engine) -> None:
        """Return once it is ready, or raise why it cannot start."""

    @abstractmethod
    async def wait(self) -> None:
        """Do or await its work, and raise its failure."""

    def stop(self) -> None:
        """Take on no further work."""

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether it can work now."""
        return Health.of()

    async def _is_idle(self, ends: Mapping[TopicPartition, int]) -> bool:
        """Whether nothing is left to do up to these end offsets; tests wait for this."""
        return True


class ScopedTask(BackgroundPart, BackgroundActivity):
    """Work that runs in a task of its own, while its `async with` block lasts."""

    def __init__(self, engine: Engine, failure: FirstError) -> None:
        self._own_engine = engine
        self._failure = failure
        self._tasks = Tasks(failure.report)
        self._running: asyncio.Task[None] | None = None

    @property
    def label(self) -> str:
        """The name in logs and errors."""
        return self._failure.name

    @abstractmethod
    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        await self.close()
        # Raise a failure that nobody has seen, unless the block raises an error of its own.
        raise_unreported(kind, *self._failures())

    async def close(self) -> None:
        """Stop the work. What is committed stays."""
        self._running = None
        await self._tasks.close()

    async def stopped(self) -> None:
        """Wait until the work has stopped in this process. Raises the error that stopped it."""
        if self._running is not None:
            await asyncio.wait([self._running])
        self._failure.check()

    wait = stopped

    @abstractmethod
    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether it works, or stands by for another process."""

    def _as_service(self) -> Service:
        return _BlockService(self, self._own_engine)

    def _failures(self) -> list[FirstError]:
        """The service's own failure, and those of tasks that only a restart brings back."""
        return [self._failure]


class _BlockService(Service):
    def __init__(self, work: ScopedTask, own_engine: Engine) -> None:
        super().__init__(work.label, own_engine)
        self._work = work

    async def start(self, engine: Engine) -> None:
        await self.block.enter_async_context(self._work)

    async def wait(self) -> None:
        failures = self._work._failures()  # noqa: SLF001
        crashes = (failure.happened.wait() for failure in failures)
        async with background_tasks(self._work.stopped(), *crashes) as tasks:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for failure in failures:
            failure.check()

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        return await self._work.healthy(timeout=timeout)
