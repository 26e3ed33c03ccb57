"""The plan of a queue for runs that have begun in other code."""

import asyncio
import threading

import pytest

from aegis_cluster import TaskQueue
from tests.background.workflows.test_changes import deploy, warnings_of
from tests.waiting import WAIT_MAX_S


@pytest.mark.parametrize("name", ["order", "another"])
def test_a_run_that_the_code_cannot_call_is_not_replayed(aegis, name):
    old, order = deploy(aegis, [])
    order.enqueue_blocking()
    aegis.run_until_idle(old)
    new = TaskQueue("orders", engine=aegis.engine)

    @new.workflow(name=name)
    async def with_an_argument(number: int) -> None:
        await new.current_job.wait_for("end")

    (warning,) = warnings_of(aegis, new)
    assert warning.startswith("The new code could not run 1 of the waiting tasks")


def test_code_that_failed_between_two_calls_fits_its_correction(aegis):
    tasks = TaskQueue("orders", engine=aegis.engine)
    has_bug = True
    has_failed = threading.Event()

    def outlast_the_failure() -> None:
        assert has_failed.wait(WAIT_MAX_S)

    @tasks.workflow(max_deliveries=1)
    async def order() -> int:
        job = tasks.current_job
        reserving = asyncio.create_task(job.step("reserve", outlast_the_failure))
        await job.step("check", int)
        if has_bug:
            has_failed.set()
            raise ZeroDivisionError
        amount = await job.step("charge", int, "7")
        await reserving
        return amount

    run = order.enqueue_blocking()
    aegis.run_until_idle(tasks, allow_failures=True)
    has_bug = False
    assert warnings_of(aegis, tasks) == ()
    run.retry()
    aegis.run_until_idle(tasks)
    assert run.result() == 7
