"""`run` in simulated time: outcomes, delays, locks, limits and stops."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from itertools import pairwise

import pytest

from aegis_cluster import ConfigError, Misuse, StreamingEngine, Worker
from aegis_cluster.errors import SubscriptionNotFound
from tests.background.worker.helpers import DEAD, running, until, until_done, with_jobs, work_off


def test_jobs_run_once_each_and_as_many_at_a_time_as_asked(world):
    done, at_work, most = [], set(), []

    async def handle(job):
        at_work.add(job.payload)
        most.append(len(at_work))
        await asyncio.sleep(0.1 * (1 + job.payload % 3))
        at_work.remove(job.payload)
        done.append(job.payload)

    with_jobs(world, range(100), lambda _, jobs: work_off(jobs, handle, concurrency=20))
    assert sorted(done) == list(range(100))
    assert max(most) == 20


def test_delays_grow_and_the_letter_has_error_traceback_and_tries(world, caplog):
    caplog.set_level("CRITICAL")  # xdist cannot send a log with half a surrogate pair
    times = []

    async def send_mail(job):
        times.append(world.now)
        raise ConnectionError(f"try {job.delivery_count}\n\udc80")

    async def work(_, jobs):
        await work_off(jobs, send_mail, retry_delay=1, max_retry_delay="4s")
        return await jobs.dead_letters()

    [letter] = with_jobs(world, ["mail"], work, dead_letter=DEAD)
    for (before, after), delay in zip(pairwise(times), (1, 2, 4, 4), strict=True):
        assert 0.7 * delay < after - before < delay + 0.5
    assert (letter.error, letter.delivery_count) == ("ConnectionError: try 5 \\udc80", 5)
    assert "in send_mail" in letter.traceback
    assert letter.message.payload == "mail"
    assert letter.message.headers["aegis-dead-letter-error"] == letter.error


@pytest.mark.parametrize(
    ("options", "fate"), [({}, "is parked."), ({"dead_letter": DEAD}, f"a dead letter in {DEAD}.")]
)
def test_only_the_last_failure_is_logged_as_an_error(world, caplog, options, fate):
    async def handle(_):
        raise ConnectionError("down")

    async def work(_, jobs):
        await work_off(jobs, handle)

    with_jobs(world, ["mail"], work, max_deliveries=2, **options)
    logged = [
        (record.levelname, record.getMessage())
        for record in caplog.records
        if "has failed" in record.message
    ]
    assert [level for level, _ in logged] == ["WARNING", "ERROR"]
    assert logged[1][1].endswith(fate)


@pytest.mark.parametrize("options", [{}, {"dead_letter": DEAD}], ids=["parked", "dead letter"])
def test_a_last_try_without_a_result_is_logged_as_an_error(world, caplog, options):
    async def work(_, jobs):
        await anext(jobs)
        assert await jobs.poll(timeout=40) == []

    with_jobs(world, ["mail"], work, max_deliveries=1, **options)
    (error,) = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert "ended without a result" in error


def test_every_kind_of_failure_costs_only_its_job(world):
    class Mute(Exception):
        def __str__(self):
            raise ValueError

    errors = [SystemExit(3), asyncio.CancelledError(), Mute(), ValueError("x" * 10**6)]

    async def handle(job):
        raise errors[job.payload]

    def plain(job):
        next(iter(())) if job.payload == 4 else sys.exit(1)

    async def work(engine, jobs):
        await work_off(jobs, handle)
        await engine.publish_many("jobs", [4, 5])
        await work_off(jobs, plain)
        return [parked.reason[:14] for parked in await jobs.parked()]

    assert with_jobs(world, range(4), work, max_deliveries=1) == [
        *("SystemExit: 3", "CancelledError", "Mute", "ValueError: xx"),
        *("StopIteration", "SystemExit: 1"),
    ]


def test_a_handler_may_settle_its_message_itself(world, caplog):
    seen = []

    async def handle(job):
        seen.append(job.payload)
        if job.payload == "park":
            await job.park("odd")
        elif job.payload == "never":
            await job.nack(reason="no such user", retry=False)
        elif job.delivery_count == 1:
            await job.nack(0.1)

    async def work(_, jobs):
        await work_off(jobs, lambda job: handle(job))  # it hides the coroutine
        return await jobs.parked(), await jobs.dead_letters()

    [parked], [letter] = with_jobs(world, ["park", "never", "again"], work, dead_letter=DEAD)
    assert Counter(seen) == {"park": 1, "never": 1, "again": 2}
    assert (parked.reason, letter.error, letter.delivery_count) == ("odd", "no such user", 1)
    assert not [record for record in caplog.records if record.name.endswith("runner")]


@pytest.mark.simulation
def test_a_long_job_keeps_its_lock_when_the_coordinator_dies(three_nodes):
    world, tries = three_nodes, []

    async def handle(job):
        tries.append(job.delivery_count)
        await asyncio.sleep(40)

    async def work(_, jobs):
        async with running(jobs, handle, concurrency=2):
            await until(lambda: tries)
            name = (await jobs.describe()).coordinator
            world.nodes[int(name[-1]) - 1].kill()
            await until_done(jobs)

    with_jobs(world, ["long"], work, ack_timeout="8s")
    assert tries == [1]


def test_the_time_limit_fails_a_job_and_shows_where_it_was(world):
    async def hangs(job):
        while True:
            try:
                await asyncio.sleep(20)
                return
            except asyncio.CancelledError:
                if job.payload == "polite":
                    raise

    async def work(_, jobs):
        async with running(jobs, hangs, time_limit="2s"):
            await until_done(jobs)
            assert "jobs/0/1 does not end" in (await jobs.healthy()).reason
            await asyncio.sleep(20)
            assert await jobs.healthy()
        return await jobs.dead_letters()

    letters = with_jobs(world, ["polite", "deaf"], work, dead_letter=DEAD, max_deliveries=1)
    why = "TimeLimitExceeded: The handler took longer than its time_limit of 2s."
    assert [letter.error for letter in letters] == [why, why]
    assert "in hangs" in letters[0].traceback


def test_a_stop_finishes_what_has_begun_and_gives_the_rest_back_at_once(world):
    begun, done = [], []

    async def handle(job):
        begun.append(job.payload)
        await asyncio.sleep(10 if job.payload >= 50 else 0)
        done.append(job.payload)

    async def work(engine, jobs):
        async with running(jobs, handle, concurrency=3):
            await until(lambda: len(begun) == 53)
            jobs.stop()
            await asyncio.sleep(0.5)
            assert (await jobs.describe()).held == 3
            assert (await jobs.healthy()).reason == "The worker is stopping."
        assert (await jobs.healthy()).reason == "The worker has stopped."
        return await jobs.poll(100, timeout=5)

    rest = with_jobs(world, range(80), work, max_deliveries=1)
    assert sorted(done) == list(range(53))
    assert {(job.payload, job.delivery_count) for job in rest} == {(n, 1) for n in range(53, 80)}


def test_a_stop_writes_the_letter_of_the_last_failure(world):
    async def work(_, jobs):
        async def handle(_):
            jobs.stop()
            raise ValueError

        await jobs.run(handle)
        return await jobs.dead_letters()

    assert len(with_jobs(world, [1], work, dead_letter=DEAD, max_deliveries=1)) == 1


@pytest.mark.parametrize("how", ["cancel", "close"])
def test_an_interrupted_job_loses_no_try(world, how):
    begun = []

    async def handle(job):
        begun.append(job)
        await asyncio.sleep(1000)

    async def work(engine, jobs):
        task = asyncio.create_task(jobs.run(handle, concurrency=5))
        await until(lambda: len(begun) == 2)
        task.cancel() if how == "cancel" else await jobs.close()
        await asyncio.wait({task})
        assert task.cancelled() or task.result() is None
        return await engine.persistent_subscription("jobs", "workers").poll(timeout=2)

    again = with_jobs(world, [1, 2], work, max_deliveries=1)
    assert [job.delivery_count for job in again] == [1, 1]


@pytest.mark.simulation
@pytest.mark.parametrize("tries", [2, 4])
def test_jobs_that_kill_their_worker_take_no_others_along(world, tries):
    killers, done, lives = {3, 4, 17}, set(), []

    async def handle(job):
        await asyncio.sleep(0.05 if job.payload in killers else 0.3)
        if job.payload in killers:
            if lives:
                world.scheduler.after(0, lives.pop().kill)
            await asyncio.sleep(100)
        done.add(job.payload)

    async def life():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await Worker("jobs", "workers", handle, concurrency=10).run(engine)

    async def work(engine, jobs):
        await jobs.close()
        while any((await jobs.lag()).values()):
            if not lives:
                lives.append(world.start(life()))
            await asyncio.sleep(0.2)
        return await jobs.dead_letters()

    letters = with_jobs(world, range(25), work, dead_letter=DEAD, max_deliveries=tries)
    assert done == set(range(25)) - killers
    assert {(n.message.payload, n.delivery_count) for n in letters} == {(n, tries) for n in killers}
    assert all("its worker died" in letter.error for letter in letters)


def test_the_end_of_the_queue_ends_the_worker_with_the_reason(world):
    async def work(_, jobs):
        task = asyncio.create_task(jobs.run(id))
        await until_done(jobs)
        await jobs.delete()
        with pytest.raises(SubscriptionNotFound):
            await task
        return await jobs.healthy()

    assert "ended with SubscriptionNotFound" in with_jobs(world, [1], work).reason


def test_wrong_calls_are_refused_before_any_job_is_taken(world):
    def generator(job):
        yield

    async def work(_, jobs):
        for handler in (None, generator, lambda: 1, lambda a, b: 1):
            with pytest.raises(Misuse, match="takes the message"):
                await jobs.run(handler)
        for option in ({"concurrency": 0}, {"concurrency": 1001}, {"time_limit": "soon"}):
            with pytest.raises(ConfigError, match=next(iter(option))):
                await jobs.run(id, **option)
        jobs.stop()
        await jobs.run(pytest.fail)
        return await jobs.poll()

    assert [job.delivery_count for job in with_jobs(world, [1], work)] == [1]
    with pytest.raises(Misuse, match="did you mean concurrency"):
        Worker("jobs", "workers", id, concurency=2)


@pytest.mark.simulation
def test_health_has_the_reason_and_comes_back(three_nodes):
    world = three_nodes

    async def work(engine, jobs):
        async with running(jobs, id):
            assert all([await engine.healthy("jobs"), await jobs.healthy()])
            assert "nothing" in (await engine.healthy("nothing")).reason
            for survivor in world.nodes:
                others = [node for node in world.nodes if node is not survivor]
                for node in others:
                    node.kill()
                await asyncio.sleep(5)
                began = world.now
                healths = [await engine.healthy(), await jobs.healthy()]
                assert world.now - began < 4.2
                assert not any(healths)
                assert "no controller" in healths[0].reason
                assert healths[1].reason
                for node in others:
                    node.start()
                await asyncio.sleep(10)
                assert all([await engine.healthy(), await jobs.healthy()])
        await engine.close()
        assert "not open" in (await engine.healthy()).reason

    with_jobs(world, [], work)
