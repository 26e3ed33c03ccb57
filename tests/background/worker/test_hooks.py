"""Hooks run around each attempt, in the thread or task of the handler."""

import asyncio
import threading
from contextlib import asynccontextmanager, contextmanager, suppress

import pytest

from aegis_cluster import Misuse, StreamingEngine, add_job_hook, remove_job_hook
from aegis_cluster.client.subscriptions.hooks import HOOKS, call_in_hooks
from tests.background.worker.helpers import with_jobs, work_off
from tests.waiting import WAIT_MAX_S


@pytest.fixture(autouse=True)
def _own_hooks():
    before = dict(HOOKS)
    HOOKS.clear()
    yield
    HOOKS.clear()
    HOOKS.update(before)


def test_hooks_nest_in_the_task_of_an_async_handler_and_see_its_error(world):
    events, tasks = [], set()

    def note(what):
        events.append(what)
        tasks.add(asyncio.current_task())

    @add_job_hook
    @contextmanager
    def outer(job):
        note(job.delivery_count)
        try:
            yield
        except KeyError:
            note("failed")
            raise

    @add_job_hook
    @asynccontextmanager
    async def inner(job):
        note("inner")
        yield

    async def handle(job):
        note("handler")
        remove_job_hook(inner)
        if job.delivery_count == 1:
            raise KeyError

    add_job_hook(outer)
    with_jobs(world, [1], lambda _, jobs: work_off(jobs, handle))
    assert (events, len(tasks)) == ([1, "inner", "handler", "failed", 2, "handler"], 2)


@pytest.mark.slow
def test_a_hook_runs_in_the_thread_of_a_plain_handler_and_can_fail_the_job(tmp_path):
    threads = []

    @add_job_hook
    @contextmanager
    def hook(job):
        threads.append(threading.get_ident())
        yield
        raise OSError("no commit")

    async def main():
        async with StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
            await engine.create_topic("jobs")
            await engine.publish("jobs", 1)
            async with engine.persistent_subscription("jobs", "w", max_deliveries=1) as jobs:
                await work_off(jobs, lambda _: threads.append(threading.get_ident()))
                return [parked.reason for parked in await jobs.parked()]

    assert asyncio.run(main())[0].startswith("OSError: no commit")
    assert threads[0] == threads[1] != threading.get_ident()


def test_a_hook_may_suppress_an_error():
    add_job_hook(lambda _: suppress(ValueError))
    assert (call_in_hooks(int, "x"), call_in_hooks(int, "1")) == (None, 1)


@pytest.mark.parametrize("hook", [3, lambda: None, lambda _: (yield), asyncio.sleep, str])
def test_a_wrong_hook_is_explained(hook):
    with pytest.raises(Misuse, match="@contextmanager"):
        call_in_hooks(str, add_job_hook(hook))
