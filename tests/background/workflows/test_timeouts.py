"""Timeouts around calls that suspend a workflow."""

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import anyio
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


async def in_anyio(work, seconds):
    with anyio.fail_after(seconds):
        return await work


FORMS = [in_block, in_stack, in_gather, in_wait, in_anyio, asyncio.wait_for]


@pytest.mark.parametrize(
    ("within", "call"),
    [*((form, "wait_for") for form in FORMS), (in_block, "sleep"), (in_block, "join")],
)
def test_a_timeout_goes_on_while_its_workflow_is_suspended(aegis, tasks, within, call):
    late = []

    @tasks.workflow
    async def child() -> None:
        await tasks.current_job.sleep("long", "3d")

    @tasks.workflow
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
    @tasks.workflow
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
    @tasks.workflow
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
    @tasks.workflow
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

    @tasks.workflow
    async def order() -> str:
        await tasks.current_job.sleep("pause", "1d")
        return "done"

    handle = order.enqueue_blocking()
    aegis.advance("25h", tasks)
    assert handle.result(0.1) == "done"


@pytest.mark.parametrize("within", [None, in_block, in_wait, in_anyio])
@pytest.mark.parametrize(("hours", "expected"), [(23, "accepted"), (25, "lapsed")])
def test_stored_times_decide_while_no_worker_runs(aegis, tasks, within, hours, expected):
    @tasks.workflow
    async def offer() -> str:
        job = tasks.current_job
        for _ in range(2):
            with suppress(TimeoutError):
                wait = job.wait_for("accept", None if within else "12h")
                return await (within(wait, DAY / 2) if within else wait)
        return "lapsed"

    handle = offer.enqueue_blocking()
    aegis.run_until_idle(tasks)
    aegis.advance(f"{hours}h")
    handle.signal("accept", "accepted")
    aegis.advance("2h")
    aegis.run_until_idle(tasks)
    assert handle.result(0.1) == expected


def test_a_step_has_its_whole_timeout_after_a_late_wake(aegis, tasks):
    @tasks.workflow
    async def order() -> list[int]:
        job = tasks.current_job
        times = [job.now()]
        await job.sleep("pause", "1h")
        times.append(job.now())
        async with asyncio.timeout(600):
            await job.step("first", int)
            await job.step("second", int)
        await job.sleep("pause", "1h")
        return [round((time - times[0]).total_seconds() / 3600) for time in (*times, job.now())]

    handle = order.enqueue_blocking()
    aegis.run_until_idle(tasks)
    aegis.advance("3d")
    aegis.advance("61m", tasks)
    assert handle.result(0.1) == [0, 1, 73]


def test_a_timeout_that_has_begun_keeps_its_end_after_an_edit(aegis, tasks):
    outer_s, inner_s = None, DAY

    @tasks.workflow
    async def order() -> str:
        async with asyncio.timeout(outer_s):
            with suppress(TimeoutError):
                await in_block(tasks.current_job.wait_for("answer"), inner_s)
        return "late"

    first = order.enqueue_blocking()
    aegis.advance("1h", tasks)
    inner_s = 9 * DAY
    first.signal("wake")
    aegis.advance("24h", tasks)
    assert first.result(0.1) == "late"
    second = order.enqueue_blocking()
    aegis.advance("1h", tasks)
    outer_s = 20 * DAY
    aegis.advance("216h", tasks)
    assert second.result(0.1) == "late"


def test_the_next_step_waits_for_the_thread_of_one_that_has_timed_out(aegis, tasks):
    ledger = []
    has_timed_out = threading.Event()

    def charge() -> None:
        has_timed_out.wait(60)
        ledger.append("charged")

    @tasks.workflow
    async def order() -> None:
        job = tasks.current_job
        charging = asyncio.create_task(job.step("charge", charge))
        await job.step("beside", int)
        charging.cancel()
        voiding = asyncio.create_task(job.step("void", ledger.append, "voided"))
        await asyncio.sleep(0.2)
        has_timed_out.set()
        await voiding

    order.enqueue_blocking()
    aegis.run_until_idle(tasks)
    assert ledger == ["charged", "voided"]
