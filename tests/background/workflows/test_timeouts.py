"""Timeouts of asyncio and `finally` blocks around calls that suspend a workflow."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from aegis_cluster import TaskQueue

DAY = 86_400


@pytest.fixture
def tasks(aegis):
    return TaskQueue("orders", engine=aegis.engine, concurrency=4, max_deliveries=1)


async def in_block(work, seconds):
    async with asyncio.timeout(seconds):
        return await work


async def in_stack(work, seconds):
    @asynccontextmanager
    async def limited():
        async with asyncio.timeout(seconds):
            yield

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(limited())
        return await work


async def in_gather(work, seconds):
    async with asyncio.timeout(seconds):
        (result,) = await asyncio.gather(work, return_exceptions=True)
    return result


async def in_wait(work, seconds):
    branch = asyncio.create_task(work)
    done, _ = await asyncio.wait([branch], timeout=seconds)
    if not done:
        branch.cancel()
        raise TimeoutError
    return branch.result()


FORMS = [in_block, in_stack, in_gather, in_wait, asyncio.wait_for]


@pytest.mark.parametrize(
    ("within", "call"),
    [*((form, "wait_for") for form in FORMS), (in_block, "sleep"), (in_block, "join")],
)
def test_a_timeout_goes_on_while_its_workflow_is_suspended(aegis, tasks, within, call):
    late = []

    @tasks.task
    async def child() -> None:
        await tasks.current_job.sleep("long", "3d")

    @tasks.task
    async def order() -> str:
        job = tasks.current_job
        arguments = {"sleep": ("long", "3d"), "wait_for": ("answer",)}.get(call)
        arguments = arguments or ([await job.spawn("child", child)],)
        try:
            await within(getattr(job, call)(*arguments), 2 * DAY)
        except TimeoutError:
            await job.step("note", late.append, call)
            await job.sleep("pause", "5d")
            return "late"
        return "in time"

    handle = order.enqueue_blocking()
    aegis.advance("47h", tasks)
    assert (handle.status().state, late) == ("waiting", [])
    aegis.advance("2h", tasks)
    assert late == [call]
    handle.signal("answer")
    aegis.advance("5d", tasks)
    assert (handle.result(0.1), late) == ("late", [call])
    assert "timeout" not in {step.kind for step in handle.steps()}


@pytest.mark.parametrize("within", [in_block, in_wait, asyncio.wait_for])
def test_a_timeout_spans_its_waits_and_ends_with_its_block(aegis, tasks, within):
    @tasks.task
    async def order() -> list[int]:
        job = tasks.current_job
        days = []

        async def wait(name: str, count: int) -> None:
            for _ in range(count):
                await job.sleep(name, "1d")
                days[-1] += 1

        for name, count in (("first", 2), ("second", 9), ("third", 3)):
            days.append(0)
            try:
                await within(wait(name, count), 3.5 * DAY)
            except TimeoutError:
                days[-1] *= -1
        return days

    handle = order.enqueue_blocking()
    aegis.advance("205h", tasks)
    assert handle.result(0.1) == [2, -3, 3]


def test_nested_timeouts_survive_a_crash_at_every_step(aegis, tasks):
    @tasks.task
    async def remind() -> int:
        job = tasks.current_job
        reminders = 0
        try:
            async with asyncio.timeout(3.5 * DAY):
                while True:
                    try:
                        return await asyncio.wait_for(job.wait_for("answer"), DAY)
                    except TimeoutError:
                        reminders += await job.step("remind", int, 1)
        except TimeoutError:
            await job.sleep("pause", "1d")
        return reminders

    assert aegis.run_with_crashes(remind.enqueue_blocking(), tasks) == 3


def test_a_timeout_fires_at_the_same_call_in_every_attempt(aegis, tasks):
    @tasks.task
    async def order() -> list[str]:
        job = tasks.current_job
        path = []
        await job.sleep("before", "1h")
        with suppress(TimeoutError):
            async with asyncio.timeout(2.5 * DAY):
                for day in range(5):
                    with suppress(TimeoutError):
                        await asyncio.wait_for(job.step("slow", asyncio.sleep, DAY), 0.05)
                    path.append(f"day {day}")
                    await job.sleep("day", "1d")
        await job.sleep("after", "1h")
        return path

    handle = order.enqueue_blocking()
    aegis.advance("63h", tasks)
    assert handle.result(0.1) == ["day 0", "day 1", "day 2"]


def test_a_time_limit_does_not_count_a_suspension(aegis):
    tasks = TaskQueue("orders", engine=aegis.engine, time_limit="1m", max_deliveries=1)

    @tasks.task
    async def order() -> str:
        await tasks.current_job.sleep("pause", "1d")
        return "done"

    handle = order.enqueue_blocking()
    aegis.advance("25h", tasks)
    assert handle.result(0.1) == "done"


@pytest.mark.parametrize("blocks", [False, True])
def test_plain_code_in_finally_is_warned_of_once(aegis, tasks, caplog, blocks):
    ran = []

    async def order() -> None:
        job = tasks.current_job
        try:
            try:
                try:
                    for _ in range(2):
                        await job.sleep("pause", "1d")
                finally:
                    ran.append("plain")
            finally:
                if not job.is_suspending:
                    ran.append("guarded")
        finally:
            await job.step("clean-up", ran.append, "end")

    def blocking_order() -> None:
        job = tasks.current_blocking_job
        try:
            for _ in range(2):
                job.sleep("pause", "1d")
        finally:
            ran.append("plain")

    tasks.task(blocking_order if blocks else order).enqueue_blocking()
    aegis.advance("49h", tasks)
    (warning,) = [text for text in caplog.messages if "`finally` block" in text]
    assert __file__ in warning
    assert "job.is_suspending" in warning
    assert ran == ["plain"] * 3 + ([] if blocks else ["guarded", "end"])
