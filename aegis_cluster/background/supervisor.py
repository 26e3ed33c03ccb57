"""Runs one service, and starts it again after a failure. No other loop restarts failed work."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RestartBackoff
from aegis_cluster.basics.concurrency.failure import FirstError
from aegis_cluster.basics.concurrency.tasks import Tasks, background_tasks
from aegis_cluster.basics.concurrency.waiting import is_set_within
from aegis_cluster.client.connection.in_flight import stop_counting
from aegis_cluster.client.health import Health
from aegis_cluster.client.session import CURRENT_FUNCTION_NAME, BackgroundActivity
from aegis_cluster.errors import Misuse

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.service import Service
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition

RESTARTS: Final = Backoff(0.5, 30.0)
RECOVERED_S: Final = 5.0
"""A service that has run for this time after a restart is healthy again."""
CLEANUP_S: Final = 5.0
"""The least time before a service is cancelled again."""

log = logging.getLogger(__name__)


class Supervisor(BackgroundActivity):
    """Runs one service in a task of its own."""

    def __init__(self, engine: StreamingEngine, service: Service, *, restarts: bool) -> None:
        self.service = service
        self.restarts = restarts
        self.has_started = False
        self.failure = FirstError(service.name, log, engine.session.failures)
        self.tasks = Tasks(self.failure.report)
        self._engine = engine
        self._is_starting = True
        self._must_start = False
        self._refusal: Exception | None = None
        """Why the first start has failed, if `start` is to raise that."""
        self._was_tried = asyncio.Event()
        self._stopping = asyncio.Event()
        self._deadline = 0.0

    @property
    def label(self) -> str:
        return self.service.name

    async def start(self, *, must_start: bool) -> None:
        """Return once the service is ready, or has failed.

        must_start: raise its error then.
        """
        self._must_start = must_start
        task = self.tasks.start(self._supervise(), name=self.label)
        task.add_done_callback(lambda _: self._was_tried.set())
        await self._was_tried.wait()
        if self._refusal is not None:
            raise self._refusal

    async def stop(self, deadline: float) -> None:
        """End the service. Its running work may take until the deadline."""
        self._deadline = deadline
        self._stopping.set()
        if self._is_starting:
            await self.tasks.close()
        else:
            await self.tasks.wait()

    async def healthy(self, *, timeout: Timeout) -> Health:
        if self.failure.reason or not self.has_started:
            return Health.of(self.failure.reason)
        reason = (await self.service.healthy(timeout=timeout)).reason
        if reason and self.label not in reason:
            reason = f"{self.label}: {reason}"
        return Health.of(reason)

    async def _is_idle(self, ends: Mapping[TopicPartition, int]) -> bool:
        if self._is_starting:
            return bool(self.failure.reason)
        return await self.service._is_idle(ends)  # noqa: SLF001

    async def _supervise(self) -> None:
        CURRENT_FUNCTION_NAME.set("")  # a function may have returned this part
        stop_counting()  # this task's requests, such as long polls, do not count as in flight
        with self._engine.session.work.having(self):
            await self._keep_running()

    async def _keep_running(self) -> None:
        now = asyncio.get_running_loop().time
        restarts = RestartBackoff(RESTARTS, RECOVERED_S)
        while True:
            begun = now()
            try:
                return await self._run_once()
            except Exception as error:
                if self._must_start and not self.has_started:
                    self._refusal = error
                    return None
                if not self.restarts:
                    raise
                self.failure.clear()
                self.failure.report(error)
            self._is_starting = True
            self._was_tried.set()
            if await is_set_within(self._stopping, restarts.pause_s(now() - begun)):
                return None

    async def _run_once(self) -> None:
        async with self.service.block:
            await self.service.start(self._engine)
            self.has_started = True
            self._is_starting = False
            self._was_tried.set()
            await self._work()

    async def _work(self) -> None:
        """Work until the stop, or the service's own end. Raises its failure."""
        async with background_tasks(self.service.wait(), self._stopping.wait()) as tasks:
            until_end = partial(asyncio.wait, tasks, return_when=asyncio.FIRST_COMPLETED)
            work, _ = tasks
            if self.failure.reason:
                ended, _ = await until_end(timeout=RECOVERED_S)
                if not ended:
                    log.info("%s runs again.", self.label)
                    self.failure.clear()
            await until_end()
            if work.cancelled():
                raise Misuse("It was cancelled, or has awaited a task that was.")
            is_complete = work.done()
            await self._end(work)
        if not work.cancelled():
            work.result()
        if is_complete and self.failure.reason:
            self.failure.clear()

    async def _end(self, work: asyncio.Task[None]) -> None:
        """End the work, also if it swallows a cancellation."""
        now = work.get_loop().time
        # A service `finishes` if `stop` ends its work without a cancellation.
        if self.service.finishes and not work.done():
            self.service.stop()
            await asyncio.wait([work], timeout=self._deadline - now())
            return
        while work.cancel():
            ended, _ = await asyncio.wait([work], timeout=max(self._deadline - now(), CLEANUP_S))
            if not ended:
                log.warning("%s is still running although it was cancelled.", self.label)
