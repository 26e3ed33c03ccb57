"""The owner of background tasks, and the timer for many deadlines."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from aegis_cluster.basics.concurrency.tasks import DeadlineTimer, Tasks, background_tasks
from tests.places import run_simulated


def reports():
    reported = []
    asyncio.get_running_loop().set_exception_handler(
        lambda _, context: reported.append(context["exception"])
    )
    return reported


async def fail():
    raise ValueError("on purpose")


def test_a_failure_is_reported_at_once_unless_somebody_awaits_it():
    async def main():
        reported, tasks = reports(), Tasks()
        kept = [tasks.start(fail()), tasks.once("key", fail)]
        with pytest.raises(ValueError, match="on purpose"):
            await tasks.start_awaited(fail())
        assert reported == [task.exception() for task in kept]
        assert not tasks

    run_simulated(main())


def test_an_owner_may_take_the_failures_itself():
    async def main():
        reported, taken = reports(), []
        task = Tasks(taken.append).start(fail())
        await asyncio.sleep(1)
        assert (taken, reported) == ([task.exception()], [])

    run_simulated(main())


def test_close_waits_for_the_end_also_of_tasks_that_begin_meanwhile():
    async def main():
        reported, tasks, started = reports(), Tasks(), []

        async def work():
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(1)
                started.append(tasks.start(asyncio.Event().wait()))

        started.append(tasks.start(work()))
        await asyncio.sleep(0)
        await tasks.close()
        assert [task.cancelled() for task in started] == [True, True]
        assert not reported

    run_simulated(main())


def test_a_task_may_close_its_own_owner():
    async def main():
        tasks = Tasks()
        other = tasks.start(asyncio.Event().wait())
        await tasks.start(tasks.close())
        assert other.cancelled()

    run_simulated(main())


def test_wait_cancels_nothing():
    async def main():
        tasks = Tasks()
        task = tasks.start(asyncio.sleep(5, "slept"))
        await tasks.wait(timeout=1)
        assert not task.done()
        await tasks.wait()
        assert task.result() == "slept"

    run_simulated(main())


def test_once_runs_one_task_for_a_key_and_keeps_one_that_begins_as_the_last_ends():
    async def main():
        tasks = Tasks()

        async def nothing():
            pass

        first = tasks.once("key", nothing)
        assert tasks.once("key", fail) is first
        await asyncio.sleep(0)  # it has ended, and its callbacks have not run yet
        second = tasks.once("key", asyncio.Event().wait)
        assert second is not first
        await asyncio.sleep(1)
        assert tasks.once("key", fail) is second
        tasks.cancel()
        await asyncio.sleep(1)
        assert second.cancelled()

    run_simulated(main())


def test_work_beside_a_block_ends_with_it():
    async def main():
        async with background_tasks(asyncio.Event().wait(), fail()) as (waiting, failing):
            await asyncio.sleep(1)
        assert waiting.cancelled()
        assert isinstance(failing.exception(), ValueError)

    run_simulated(main())


def test_an_alarm_rings_once_at_the_earliest_deadline_unless_it_is_cancelled():
    async def main():
        loop, rung = asyncio.get_running_loop(), []
        alarm, start = DeadlineTimer(loop, rung.append), loop.time()
        for seconds in (3, 1, 2):
            alarm.fire_by(start + seconds)
        await asyncio.sleep(4)
        alarm.fire_by(start + 5)
        await asyncio.sleep(2)
        alarm.fire_by(start + 7)
        alarm.cancel()
        await asyncio.sleep(4)
        assert [at - start for at in rung] == pytest.approx([1, 5], abs=0.01)

    run_simulated(main())


@pytest.mark.parametrize("owner", ["Tasks", "background_tasks"])
def test_a_task_ends_although_its_failed_cleanup_has_replaced_the_cancellation(owner):
    cleanups = [fail, lambda: asyncio.sleep(1)]

    async def retry():
        while True:
            with suppress(ValueError):
                try:
                    await asyncio.Event().wait()
                finally:
                    await cleanups.pop(0)()

    async def main():
        if owner == "Tasks":
            (tasks := Tasks()).start(retry())
            await asyncio.sleep(1)
            await tasks.close()
        else:
            async with background_tasks(retry()):
                await asyncio.sleep(1)

    run_simulated(main())
    assert not cleanups
