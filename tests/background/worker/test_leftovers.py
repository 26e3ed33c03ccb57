"""A job stays locked until its threads and programs have ended. A call that never ran fails it."""

import asyncio
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from aegis_cluster import StreamingEngine, sync
from aegis_cluster.client.subscriptions import leftovers, runner
from aegis_cluster.client.user_functions import watch_unawaited_calls
from aegis_cluster.host.process_tree import runs
from tests.background.worker.helpers import running, until, until_done, with_jobs, work_off
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = pytest.mark.slow


def embedded(path, work, **options):
    async def main():
        async with StreamingEngine.open(path, request_timeout=WAIT_MAX_S) as engine:
            await engine.create_topic("jobs")
            await engine.publish_many("jobs", ["v1", "v2"], ["key", "key"])
            async with engine.persistent_subscription("jobs", "workers", **options) as jobs:
                return await work(engine, jobs)

    return asyncio.run(main())


def reach_the_limit(jobs):
    """Let the limit of the running job end now, so that no other job depends on speed."""
    (job,) = jobs.runner._running
    job.due = 0
    jobs.runner._time_limits._alarm.fire_by(0)


async def in_pool(write):
    pool = ThreadPoolExecutor(1)
    future = pool.submit(write)
    pool.shutdown(wait=False)
    await asyncio.wrap_future(future)


async def in_own_thread(write):
    threading.Thread(target=write).start()
    await asyncio.Event().wait()


async def with_own_timeout(write):
    begun = asyncio.Event()
    loop = asyncio.get_running_loop()
    task = asyncio.create_task(
        asyncio.to_thread(lambda: [loop.call_soon_threadsafe(begun.set), write()])
    )
    await begun.wait()
    task.cancel()
    raise TimeoutError


@pytest.mark.parametrize("way", [None, asyncio.to_thread, in_pool, in_own_thread, with_own_timeout])
def test_the_next_job_of_a_key_waits_for_the_threads_of_a_late_one(way, tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "GRACE_S", 0.05)
    begun, gate, written = threading.Event(), threading.Lock(), []

    def write_late():
        try:
            begun.set()
            gate.acquire()
        finally:
            written.append("v1")

    def plain(job):
        return write_late() if job.payload == "v1" else written.append("v2")

    async def handle(job):
        await way(write_late) if job.payload == "v1" else written.append("v2")

    async def work(_, jobs):
        async with running(jobs, handle if way else plain):
            with gate:
                await until(begun.is_set)
                await jobs.describe()
                reach_the_limit(jobs)
                await until(lambda: written or jobs.runner.problem)
                assert ((await jobs.describe()).held, written) == (1, [])
            await until_done(jobs)
            assert not jobs.runner.problem
        return [parked.reason[:17] for parked in await jobs.parked()]

    assert embedded(tmp_path, work, ordered=True, max_deliveries=1) == ["TimeLimitExceeded"]
    assert written == ["v1", "v2"]


@pytest.mark.parametrize("way", ["plain", "polling", "async", "to_thread"])
def test_the_program_for_which_a_late_job_waits_is_killed(way, tmp_path):
    file = tmp_path / "pid"
    script = f"sleep 600 & echo $! > {file}.new; mv {file}.new {file}; wait"
    started = []

    def plain(job):
        if job.payload == "v1":
            with subprocess.Popen(script, shell=True) as program:
                started.append(program)
                if way == "polling":
                    wait_until(lambda: False, "the interruption")
                program.wait()

    async def in_loop(job):
        if job.payload == "v1":
            started.append(await asyncio.create_subprocess_shell(script))
            await started[0].wait()

    async def in_thread(job):
        await asyncio.to_thread(plain, job)

    async def work(_, jobs):
        async with running(jobs, {"async": in_loop, "to_thread": in_thread}.get(way, plain)):
            await until(lambda: started and file.exists())
            sleeper = psutil.Process(int(file.read_text()))
            reach_the_limit(jobs)
            await until_done(jobs)
            await until(lambda: started[0].returncode is not None)
        return sleeper

    sleeper = embedded(tmp_path / "data", work, ordered=True, max_deliveries=1)
    wait_until(lambda: not runs(sleeper), "the end of the program's child")


def test_an_idle_pool_is_no_work():
    before = set(leftovers.activities())
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        wait_until(lambda: set(leftovers.activities()) <= before, "an idle thread")


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("call", ["publish", "nack", "notify", "sleep"])
def test_a_call_without_await_fails_its_job_each_time(call, world):
    async def notify():
        """An application's own function."""

    async def work(engine, jobs):
        async def handle(job):
            {"nack": job.nack, "notify": notify, "sleep": lambda: asyncio.sleep(0)}[call]()

        def plain(job):
            engine.publish("jobs", job.payload)

        await work_off(jobs, plain if call == "publish" else handle)
        says = "nothing awaits it" if call == "publish" else f".{call}() without `await`"
        return [says in parked.reason for parked in await jobs.parked()]

    assert with_jobs(world, [1, 2], work, max_deliveries=1) == [True, True] * (call != "sleep")


def test_pythons_warning_still_names_the_line_of_the_call():
    watch_unawaited_calls()
    with pytest.warns(RuntimeWarning, match="'sleep' was never awaited") as caught:
        asyncio.sleep(0)
    assert caught[0].filename == __file__


def test_an_async_handler_learns_that_it_cannot_call_a_blocking_engine(tmp_path):
    async def handle(_):
        jobs.stop()
        engine.publish("jobs", 2)

    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("jobs")
        engine.publish("jobs", 1)
        jobs = engine.persistent_subscription("jobs", "workers", max_deliveries=1)
        jobs.run(handle)
        assert "make the handler a plain function" in jobs.parked()[0].reason
