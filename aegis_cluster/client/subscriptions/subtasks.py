"""Lets a job wait for another task of its own queue, which needs one of the worker's slots.

Once all running jobs wait like that, the worker begins one more. A job whose wait has ended goes on
when a slot is free again, so no more handlers work at a time than `concurrency` allows.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from aegis_cluster.errors import Misuse

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Collection

    from aegis_cluster.client.subscriptions.job import Job
    from aegis_cluster.wire.messages.subscriptions import QueueSettings


class Deadlock(Misuse):
    """The error of a job that waits for a task which cannot begin before the job has ended. The
    job gets no further attempt, because each would enqueue that task again."""


class SubtaskWaits:
    """The jobs of one worker that wait for tasks of its queue.

    running: all jobs whose handlers have begun, including those.
    wake: has the worker look for free slots.
    """

    def __init__(
        self, running: Collection[Job], concurrency: int, wake: Callable[[], None]
    ) -> None:
        self._running = running
        self._concurrency = concurrency
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self._waits: Counter[Job] = Counter()
        self._returning: dict[Job, list[asyncio.Future[None]]] = {}
        """The jobs that wait for a slot to go on, in their order."""

    @property
    def need_a_slot(self) -> bool:
        """Whether all running jobs wait, so that none would ever free a slot."""
        return bool(self._waits) and not self._returning and not self._working()

    def _working(self) -> int:
        return sum(job not in self._waits for job in self._running)

    def check(self, job: Job, key: object, rules: QueueSettings, max_in_flight: int) -> None:
        """Raise `Deadlock` if a task with this key cannot begin while the job waits."""
        waiting = {job, *tuple(self._waits)}
        with_key = sum(key is not None and other.message.key == key for other in waiting)
        if rules.ordered and with_key:
            limit = "ordered=True"
        elif 0 < rules.limit_per_key <= with_key:
            limit = f"limit_per_key={rules.limit_per_key}"
        elif 0 < rules.limit <= len(waiting):
            limit = f"limit={rules.limit}"
        elif max_in_flight <= len(waiting):
            limit = f"max_in_flight={max_in_flight}"
        else:
            return
        raise Deadlock(
            f"The task {job} waits for another task of its queue, which cannot begin meanwhile"
            f" because of {limit}. Use current_job.spawn() and join(), which free the worker, or"
            " put the other task on a topic of its own."
        )

    @asynccontextmanager
    async def waiting(self, job: Job) -> AsyncIterator[None]:
        """Lend a job's slot during a block, which may run on another event loop."""
        self._loop.call_soon_threadsafe(self._begin, job)
        try:
            yield
        except BaseException:
            with suppress(RuntimeError):  # the worker's event loop is closed
                self._loop.call_soon_threadsafe(self._end, job)
            raise
        returned = asyncio.run_coroutine_threadsafe(self._until_slot(job), self._loop)
        await asyncio.shield(asyncio.wrap_future(returned))

    def _begin(self, job: Job) -> None:
        self._waits[job] += 1
        self.pass_on_slots()
        self._wake()

    def _end(self, job: Job) -> None:
        self._waits -= Counter([job])

    async def _until_slot(self, job: Job) -> None:
        turn = self._loop.create_future()
        self._returning.setdefault(job, []).append(turn)
        self.pass_on_slots()
        await turn

    def pass_on_slots(self) -> None:
        """Let the jobs go on whose waits have ended, as far as slots are free."""
        for job in list(self._returning):
            if job in self._waits and self._working() >= self._concurrency:
                return
            turns = self._returning.pop(job)
            for turn in turns:
                if not turn.done():
                    turn.set_result(None)
            self._waits -= Counter({job: len(turns)})
