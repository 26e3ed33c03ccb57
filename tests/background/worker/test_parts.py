"""The small parts of a worker: its declaration, its locks, its threads and its error texts."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import threading
from dataclasses import asdict
from unittest.mock import Mock

import pytest

from aegis_cluster import ConfigError, Misuse, PersistentSubscription, Worker
from aegis_cluster.client.subscriptions import failures, lock_keeper
from aegis_cluster.client.subscriptions.handlers import Interrupted, ThreadCall, Threads
from aegis_cluster.client.subscriptions.job_terms import RunConfig
from aegis_cluster.client.user_functions import is_async
from aegis_cluster.errors import Unavailable
from tests.background.worker.helpers import with_jobs
from tests.places import run_simulated
from tests.waiting import WAIT_MAX_S


async def generator(job):
    yield


@pytest.mark.parametrize(
    "wrong",
    [
        *({"topic": 7}, {"name": None}, {"handler": generator}, {"max_deliveries": -1}),
        *(
            {"concurrency": 0},
            {"time_limit": 0},
            {"retry_delay": -0.001},
            {"max_retry_delay": -0.001},
        ),
    ],
    ids=lambda wrong: next(iter(wrong)),
)
def test_a_wrong_worker_is_refused_where_it_is_declared(wrong):
    with pytest.raises((ConfigError, Misuse), match=next(iter(wrong))):
        Worker(**{"topic": "jobs", "name": "workers", "handler": id} | wrong)


def test_the_least_options_and_unusual_handlers_are_accepted():
    injecting = functools.wraps(lambda job, database: None)(lambda job: None)
    for handler in (injecting, max):
        worker = Worker("jobs", "w", handler, time_limit="1ms", retry_delay=0, max_retry_delay=0)
        assert (repr(worker), is_async(handler)) == ("<Worker w of jobs>", False)
    of_run = inspect.signature(PersistentSubscription.run).parameters
    assert RunConfig() == RunConfig(**{name: of_run[name].default for name in asdict(RunConfig())})


def test_a_worker_gives_its_options_to_the_queue_and_to_the_run(world):
    begun = []

    async def handle(job):
        begun.append(job.payload)
        await asyncio.sleep(1_000)

    async def work(engine, _):
        worker = Worker("jobs", "others", handle, concurrency=2, time_limit=None, type=tuple[int])
        with pytest.raises(Misuse, match="give a StreamingEngine"):
            await worker.run("an address")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(worker.run(engine), 2)

    with_jobs(world, [[1], [2], [3]], work)
    assert begun == [(1,), (2,)]


@pytest.mark.parametrize(
    ("ack_timeout_s", "idle_s", "failures", "times"),
    [
        (10, 0, 0, [1, 3.5, 6, 8.5, 10.5]),
        (600, 0, 0, [1, 8.5, 10.5]),
        (600, 0, 2, [1, 2, 3, 10]),
        (600, 4.5, 0, [5.5, 10.5]),
        (2, 9.8, 0, [10.3, 10.8, 11.3, 11.8]),
    ],
)
def test_locks_are_extended_four_times_in_their_life_and_soon_at_a_new_coordinator(
    ack_timeout_s, idle_s, failures, times, monkeypatch
):
    consumer = Mock(epoch="first", key=(), **{"calls.key": ()})
    consumer.opened.rules.ack_timeout_ms, asked = 1_000 * ack_timeout_s, []

    async def main():
        loop = asyncio.get_running_loop()
        begun = loop.time()

        async def ask(request, deadline):
            asked.append(round(loop.time() - begun, 1))
            assert request == [(lock_keeper.EXTEND, [1, 2])]
            assert round(deadline - loop.time(), 1) == min(ack_timeout_s / 4, 7.5)
            if len(asked) <= failures:
                raise Unavailable("No leader.")

        monkeypatch.setattr(lock_keeper, "SubscriptionCalls", lambda _: Mock(ask=ask))
        loop.call_later(9.7, setattr, consumer, "epoch", "second")
        wakeup = lock_keeper.Wakeup()
        loop.call_later(idle_s, wakeup.notify)
        keeping = lock_keeper.keep_locks(
            Mock(), consumer, lambda now: [3, 1, 2] * (now >= begun + idle_s), wakeup
        )
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(keeping, 11.9)

    monkeypatch.setattr(lock_keeper, "SUBSCRIPTION_IN_FLIGHT_MAX", 2)
    monkeypatch.setattr(lock_keeper, "marks", list)
    monkeypatch.setattr(lock_keeper, "SettleMessages", lambda _, marks: marks)
    run_simulated(main())
    assert asked == times


def test_threads_are_daemons_that_are_used_again_and_end_with_the_worker():
    together = threading.Barrier(2)

    def work():
        together.wait(WAIT_MAX_S)
        return threading.current_thread()

    async def main():
        threads = Threads()
        first, second = [set(await asyncio.gather(*map(threads.submit, [work] * 2))) for _ in "12"]
        assert (second, threads._count) == (first, 2)
        threads.close()
        return first

    used = asyncio.run(main())
    for thread in used:
        thread.join(WAIT_MAX_S)
        assert (thread.daemon, thread.is_alive()) == (True, False)


def test_a_call_is_interrupted_once_and_only_while_it_runs(monkeypatch):
    monkeypatch.setattr("aegis_cluster.host.system.raise_in_thread", raised := Mock())
    early, late = ThreadCall(pytest.fail, "it has run"), ThreadCall(abs, -1)
    early.interrupt()
    assert (type(early.run()[1]), late.run(), late.stack()) == (Interrupted, (1, None), "")
    late.interrupt()
    twice = ThreadCall(lambda _: [twice.interrupt(), twice.interrupt()], None)
    twice.run()
    raised.assert_called_once_with(threading.get_ident(), Interrupted)
    assert not issubclass(Interrupted, Exception)


def test_a_plain_handler_has_a_copy_of_the_context():
    user = contextvars.ContextVar("user")
    user.set("ann")
    token, _ = ThreadCall(user.set, "bob").run()
    assert (token.old_value, user.get()) == ("ann", "ann")


def test_long_texts_are_cut_and_a_traceback_keeps_both_ends(monkeypatch):
    monkeypatch.setattr(failures, "SUBSCRIPTION_REASON_CHARS_MAX", 12)
    monkeypatch.setattr(failures, "SUBSCRIPTION_TRACE_CHARS_MAX", 36)
    letters = "abcdefghijklmnopqrstuvwxyz"
    assert failures.texts_of("\udc80" + letters) == ("\\udc80abcdef", "")
    assert failures.texts_of(OSError(letters)) == ("OSError: abc", f"OSError: {letters}\n")
    assert failures.texts_of(OSError(letters + "!"))[1] == "OSError: a\n  … left out …\nstuvwxyz!\n"
    with pytest.raises(Misuse, match="a string or an exception"):
        failures.texts_of(7)
