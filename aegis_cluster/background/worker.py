"""Declares a worker without an engine, so that `aegis worker` can run it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import fields
from typing import TYPE_CHECKING, Any, Generic, Unpack

from aegis_cluster.basics import arguments
from aegis_cluster.basics.options import check_names
from aegis_cluster.basics.payload_types import NO_TYPE, ModelT
from aegis_cluster.basics.quantities import Seconds  # noqa: TC001 - editors resolve the keys
from aegis_cluster.client.connection.dry_run import end_dry_run_at
from aegis_cluster.client.service import BackgroundPart, Service
from aegis_cluster.client.subscriptions.definitions import DeclaredQueue, describe_type
from aegis_cluster.client.subscriptions.descriptions import (
    PersistentConfig,
    PersistentOptions,
    without_removed,
)
from aegis_cluster.client.subscriptions.handler_identity import declare
from aegis_cluster.client.subscriptions.handlers import check_handler
from aegis_cluster.client.subscriptions.job_terms import RunConfig
from aegis_cluster.client.subscriptions.persistent import _MessageInThread
from aegis_cluster.client.subscriptions.providing import OpenedQueues

if TYPE_CHECKING:
    from aegis_cluster.basics.payload_types import TypeOf
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.health import Health
    from aegis_cluster.client.plans import Planner
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage, PersistentSubscription
    from aegis_cluster.engine import StreamingEngine


class WorkerOptions(PersistentOptions, total=False):
    """Keywords of `Worker`: those of its queue, and those of `PersistentSubscription.run`."""

    concurrency: int
    time_limit: Seconds | None
    retry_delay: Seconds
    max_retry_delay: Seconds


class Worker(BackgroundPart, Generic[ModelT]):
    """A queue with its handler: `jobs = Worker("emails", "senders", send, concurrency=20)`.

    type: that of the payloads, as in `engine.subscribe`.
    options: those of `engine.persistent_subscription` and of its `run`.

    Raises `ConfigError` and `Misuse` for wrong options.
    """

    def __init__(
        self,
        topic: str,
        name: str,
        handler: Callable[[LeasedMessage[ModelT]], object],
        *,
        type: TypeOf[ModelT] = NO_TYPE,
        **options: Unpack[WorkerOptions],
    ) -> None:
        self.topic = arguments.name(topic)
        self.name = arguments.name(name, "name")
        check_handler(handler)
        self.handler = handler
        self._identity = declare(self.topic, self.name, handler)
        given: dict[str, Any] = without_removed(options)
        of_run = [item.name for item in fields(RunConfig)]
        check_names(given, [*of_run, "type", *(item.name for item in fields(PersistentConfig))])
        self._of_run = {name: given.pop(name) for name in of_run if name in given}
        self._of_queue: dict[str, Any] = given | {"type": type}
        RunConfig(**self._of_run)
        PersistentConfig(**given)

    def __repr__(self) -> str:
        return f"<Worker {self.name} of {self.topic}>"

    async def run(self, engine: StreamingEngine) -> None:
        """Open the queue, and handle its messages; see `PersistentSubscription.run`."""
        end_dry_run_at(self)
        async with AsyncExitStack() as block:
            handler = await self._prepare(arguments.engine(engine, "Worker"), block)
            jobs = await block.enter_async_context(self._queue(engine))
            await jobs.run(handler, **self._of_run)

    def _as_service(self) -> Service:
        """Return the object by which a `Background` runs this worker."""
        name = f"Worker {self.name} of {self.topic}"
        return _WorkerService(name, self._queue, self._prepare, RunConfig(**self._of_run))

    def _meet(self, others: Iterable[object]) -> None:
        """Learn of the parts that run in the same block."""
        workers = (it for it in others if isinstance(it, Worker) and it.topic == self.topic)
        beside = self._identity.beside | {it.name for it in workers if it.name != self.name}
        self._identity = self._identity._replace(beside=beside)

    def _planners(self) -> list[Planner]:
        """Return the object by which `aegis plan` checks the queue."""
        from aegis_cluster.client.subscriptions.planning import QueuePlanner

        return [QueuePlanner(self._declared(), self._of_queue["type"])]

    def _declared(self) -> DeclaredQueue:
        options = dict(self._of_queue)
        kind = options.pop("type")
        return DeclaredQueue(
            self.topic,
            self.name,
            PersistentConfig(**options),
            list(options),
            self._identity.name,
            "" if kind is None else describe_type(kind),
            identity=self._identity,
        )

    async def _prepare(
        self, engine: StreamingEngine, block: AsyncExitStack
    ) -> Callable[[Any], object]:
        """Return the handler, before the queue is opened.

        block: closed when the worker has ended.
        """
        return self.handler

    def _queue(self, engine: StreamingEngine) -> PersistentSubscription[ModelT]:
        queue: PersistentSubscription[ModelT]
        queue = engine.persistent_subscription(self.topic, self.name, **self._of_queue)
        queue._name_handler(self._identity)  # noqa: SLF001
        return queue


class _WorkerService(Service):
    finishes = True  # `stop` lets `wait` return, so `wait` is not cancelled
    running: PersistentSubscription[Any]

    def __init__(
        self,
        name: str,
        queue: Callable[[StreamingEngine], PersistentSubscription[Any]],
        prepare: Callable[[StreamingEngine, AsyncExitStack], Awaitable[Callable[[Any], object]]],
        config: RunConfig,
    ) -> None:
        super().__init__(name)
        self._queue = queue
        self._prepare = prepare
        self._config = config
        self._opened = OpenedQueues()

    async def start(self, engine: StreamingEngine) -> None:
        self._handler = await self._prepare(engine, self.block)
        jobs = self._queue(engine)
        jobs._check_concurrency(self._config)  # noqa: SLF001
        await self._opened.check(jobs, engine.deadline(None))
        self.running = await self.block.enter_async_context(jobs)
        await self._opened.add(jobs, engine.deadline(None))

    async def wait(self) -> None:
        # Not `run`, which would keep SIGTERM from the rest of the application.
        await self.running._run(self._handler, self._config, _MessageInThread)  # noqa: SLF001

    def stop(self) -> None:
        if self.running is not None:
            self.running.stop()

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        return await self.running.healthy(timeout=timeout)
