"""Handlers that block, with real threads, signals and an embedded engine."""

from __future__ import annotations

import asyncio
import signal
import threading
import time

import pytest

from aegis_cluster import StreamingEngine, sync
from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
from aegis_cluster.client.subscriptions import lock_keeper, runner
from aegis_cluster.client.subscriptions.handlers import Interrupted, ThreadCall, Threads
from tests.background.worker.helpers import work_off
from tests.waiting import WAIT_MAX_S, wait_until


@pytest.fixture
def engine(tmp_path):
    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("jobs")
        yield engine


def test_plain_handlers_run_together_and_sigterm_lets_them_finish(engine):
    engine.publish_many("jobs", range(5))
    jobs, together = engine.persistent_subscription("jobs", "workers"), threading.Barrier(3)
    before = signal.getsignal(signal.SIGTERM)

    def handle(job):
        if together.wait(WAIT_MAX_S) == 0:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        wait_until(lambda: "stopping" in jobs.healthy().reason, "the stop")
        if job.payload == 0:
            job.park("blocking")

    jobs.run(handle, concurrency=3)
    assert signal.getsignal(signal.SIGTERM) is before
    assert [parked.reason for parked in jobs.parked()] == ["blocking"]
    assert sum(jobs.lag().values()) == 2


def test_a_thread_is_interrupted_where_it_runs_python():
    begun = threading.Event()

    def spins(_):
        begun.set()
        while True:
            time.sleep(0.001)

    async def main():
        call, threads = ThreadCall(spins, None), Threads()
        future = threads.submit(call.run)
        assert begun.wait(WAIT_MAX_S)
        assert "in spins" in call.stack()
        call.interrupt()
        assert isinstance((await future)[1], Interrupted)
        call.interrupt()
        assert await threads.submit(ThreadCall(abs, -1).run) == (1, None)
        threads.close()

    asyncio.run(main())


def test_a_worker_goes_on_without_a_thread_that_does_not_end(engine, monkeypatch):
    monkeypatch.setattr(runner, "GRACE_S", 0.05)
    engine.publish_many("jobs", range(2))
    jobs = engine.persistent_subscription("jobs", "workers", max_deliveries=1)
    release = threading.Event()
    working = threading.Thread(
        target=jobs.run, args=(lambda _: release.wait(),), kwargs={"time_limit": 0.05}
    )
    with jobs:
        working.start()
        try:
            wait_until(lambda: len(jobs.parked()) == 2, "both jobs fail")
        finally:
            jobs.stop()
            working.join()
            release.set()
    assert all(parked.reason.startswith("TimeLimitExceeded") for parked in jobs.parked())


def test_locks_are_extended_while_a_handler_blocks_the_event_loop(tmp_path, monkeypatch):
    monkeypatch.setattr(lock_keeper, "RENEWALS_PER_TIMEOUT", 10_000)
    extended, extend = [], Dispatcher.extend
    monkeypatch.setattr(Dispatcher, "extend", lambda *given: extended.append(extend(*given)))

    async def blocks(_):
        count = len(extended)
        wait_until(lambda: len(extended) > count + 3, "extensions")

    async def main():
        async with StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
            await engine.create_topic("jobs")
            await engine.publish("jobs", 1)
            rules = {"ack_timeout": "10m", "max_deliveries": 1}
            async with engine.persistent_subscription("jobs", "workers", **rules) as jobs:
                await work_off(jobs, blocks)
                return await jobs.parked()

    assert asyncio.run(main()) == []


def test_a_closed_blocking_engine_is_not_healthy(engine):
    assert engine.healthy("jobs", timeout=WAIT_MAX_S)
    engine.close()
    assert engine.healthy().reason == "The engine is not open."
