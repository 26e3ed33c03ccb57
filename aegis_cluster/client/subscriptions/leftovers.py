"""Finds the threads and subprocesses (programs) that outlive a job's interrupted handler.

Nothing is recorded while jobs go well. After a time limit, the process is inspected: calls in
thread pools, and threads and programs that are younger than the job, may be its work. Only
`asyncio.to_thread` shows whose call it runs, so a job may also wait for the work of others.
"""

from __future__ import annotations

import asyncio
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.client.subscriptions.job import CURRENT_JOB
from aegis_cluster.host import python_internals, system

if TYPE_CHECKING:
    from contextvars import Context
    from types import FrameType

    import psutil

    from aegis_cluster.client.subscriptions.job import Job

LOOK_S: Final = 0.1


class Activity(NamedTuple):
    """A thread, or a call in a pool.

    context: in which `asyncio.to_thread` has made the call.
    """

    thread: threading.Thread
    is_call: bool = False
    context: Context | None = None

    def is_of(self, job: Job) -> bool:
        return self.context is not None and self.context.get(CURRENT_JOB) is job

    def may_be_of(self, job: Job) -> bool:
        if self.context is not None:
            return self.is_of(job)
        return self.is_call or self.thread not in job.older_threads


def activities() -> dict[object, Activity]:
    """Return what other threads do now, each by an object that lasts as long as it does."""
    found: dict[object, Activity] = {}
    tops = python_internals.thread_frames()
    for thread in threading.enumerate():
        if thread.name.startswith("aegis-") or thread is threading.current_thread():
            continue
        if (calls := python_internals.calls_of_process_pool(thread)) is not None:
            found |= dict.fromkeys(calls, Activity(thread, is_call=True))
        elif thread.ident in tops:
            found.update(_activity_of(thread, tops[thread.ident]))
    return found


def _activity_of(thread: threading.Thread, top: FrameType) -> Iterator[tuple[object, Activity]]:
    is_in_pool, call = python_internals.call_in_pool(top)
    if not is_in_pool:
        yield thread, Activity(thread)
    elif call is not None:
        yield call, Activity(thread, is_call=True, context=python_internals.context_of_call(call))


def descendants() -> list[psutil.Process]:
    """Return the programs that this process has started."""
    import psutil

    return psutil.Process().children(recursive=True)


def frames_of(thread: int | None) -> list[tuple[FrameType, int]]:
    top = python_internals.thread_frames().get(thread or 0)
    return [] if top is None else list(traceback.walk_stack(top))


def kill_awaited_programs(frames: Iterable[tuple[FrameType, int]]) -> None:
    """Kill the programs for which these frames wait, as those of `subprocess.run` do."""
    if pid := python_internals.awaited_program(frame for frame, _ in frames):
        from aegis_cluster.host.process_tree import kill_with_descendants

        kill_with_descendants([pid])


class OrphanedWork:
    """Waits for what the jobs of one worker leave behind.

    programs: returns those that count whatever their age, since a job may have handed work to an
        older one. That is affordable only after a time limit, and where the process is replaced.
    """

    def __init__(self, programs: Callable[[], list[psutil.Process]] | None) -> None:
        self._programs = programs
        self._loop = asyncio.get_running_loop()
        self._older = set(activities())
        self._seen: dict[object, Any] = {}

    async def wait_for_calls(self, job: Job) -> None:
        """Wait until no call of `asyncio.to_thread` by this job runs."""
        while any(work.is_of(job) for work in self._inspect_once(activities).values()):  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)

    async def wait_for_all(self, job: Job, error: BaseException | None, deadline: float) -> None:
        """Kill the programs for which an interrupted job has waited, and wait for all its other
        work.

        deadline: for work that may as well belong to others.
        """
        from aegis_cluster.host.process_tree import runs

        kill_awaited_programs(traceback.walk_tb(error.__traceback__ if error else None))
        now: dict[object, Activity] = self._inspect_once(activities)
        for work in now.values():
            if work.is_of(job):
                kill_awaited_programs(frames_of(work.thread.ident))
        left = {key for key, work in now.items() if work.may_be_of(job)} - self._older
        programs = self._programs_of(job)
        while (left or any(map(runs, programs))) and self._loop.time() < deadline:
            await asyncio.sleep(LOOK_S)
            left &= self._inspect_once(activities).keys()
        await self.wait_for_calls(job)

    def _programs_of(self, job: Job) -> list[psutil.Process]:
        found = self._inspect_once(self._programs or descendants)
        if self._programs is not None and not job.is_cancelled:
            return list(found)
        age_s = self._loop.time() - job.begun
        return [process for process in found if system.age_s(process) <= age_s + LOOK_S]

    def _inspect_once(self, inspect: Callable[[], Any]) -> Any:
        """Inspect the process once in a turn of the loop, in which many jobs may time out."""
        if inspect not in self._seen:
            self._seen[inspect] = inspect()
            self._loop.call_soon(self._seen.pop, inspect)
        return self._seen[inspect]
