"""A runner on a queue in a list: it begins and settles each job just when a plain model does."""

from __future__ import annotations

import asyncio
import math
import random
from contextlib import suppress
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import AsyncMock, Mock

import pytest

from aegis_cluster.basics.concurrency import backoff
from aegis_cluster.client.subscriptions import job_terms, runner
from aegis_cluster.client.subscriptions.job_terms import RunConfig
from aegis_cluster.client.subscriptions.runner import WATCHER, Runner
from aegis_cluster.client.subscriptions.settling import ACK, EXTEND
from aegis_cluster.errors import LockLost, Unavailable
from tests.places import run_simulated

LIMIT_S = 4


class Script(NamedTuple):
    """lingers_s: how long the handler goes on after it is interrupted."""

    takes_s: float = 1
    fails: bool = False
    lingers_s: float = 0
    tries: int = 1
    is_suspect: bool = False


class Queue:
    """Stands in for the consumer. events: by job, what has happened to it and when."""

    is_closed, renewal_interval_s, abandoned = False, 0.1, ()

    def __init__(self, scripts, most=3, **refusals):
        """refusals: the errors of the first calls of each name."""
        self.scripts, self.refusals, self.events = scripts, refusals, {}
        self.left, self.settling = list(range(len(scripts))), self
        self.opened, self.calls = (
            Mock(**{"rules.max_deliveries": most, "rules.ordered": True}),
            Mock(topic="jobs"),
        )
        self.loader = Mock()
        self.pause, self.resume, self.until_given_back = Mock(), Mock(), AsyncMock()

    def note(self, what, numbers, *more):
        for number in numbers:
            self.events.setdefault(number, []).append((round(self.now(), 2), what, *more))
        if self.refusals.get(what):
            raise self.refusals[what].pop(0)

    async def next(self, count, deadline, *, skips_suspects=False):
        if not self.left:
            await asyncio.Event().wait()
        taken = []
        while self.left and len(taken) < count:
            if skips_suspects and self.scripts[self.left[0]].is_suspect:
                break
            taken.append(self.message(self.left.pop(0)))
        return taken

    def message(self, number):
        async def nack(delay_s, *, reason, retry=True):
            self.note("nack", [number], delay_s, type(reason).__name__)

        name = {"topic": "jobs", "partition": 0, "offset": number, "lock": number, "task": None}
        return SimpleNamespace(**name, delivery_count=self.scripts[number].tries, nack=nack)

    def settle(self, decision, locks, deadline, results):
        result = asyncio.Future()
        assert deadline == pytest.approx(result.get_loop().time() + 30, abs=0.01)
        try:
            result.set_result(self.note({ACK: "ack", EXTEND: "count"}[decision], locks))
        except Unavailable as error:
            result.set_exception(error)
        return result

    async def abandon(self, locks):
        self.abandoned = locks

    def give_back(self, locks):
        self.note("give back", locks)

    async def handle(self, job):
        script = self.scripts[job.offset]
        self.note("begin", [job.offset])
        try:
            await asyncio.sleep(script.takes_s)
        except asyncio.CancelledError:
            until = self.now() + script.lingers_s
            if not script.lingers_s:
                raise
            while self.now() < until - 0.001:
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(until - self.now())
        if script.fails:
            raise ValueError

    def play(self, end_s=50, how="stop", *, concurrency=1, watcher=None, meanwhile=None):
        """Return the time at which `run` has ended."""

        async def main():
            loop, engine = asyncio.get_running_loop(), Mock(request_timeout=30, isolation=None)
            self.now = lambda begun=loop.time(): loop.time() - begun  # noqa: B008
            WATCHER.set(watcher)
            if watcher is not None:
                watcher.programs = list
            self.runner = Runner(engine, self.handle, RunConfig(concurrency, LIMIT_S, 3, 20), None)
            task = self.task = asyncio.create_task(self.runner.run(self, "the subscription"))
            loop.call_later(end_s, self.runner.stop if how == "stop" else task.cancel)
            if meanwhile:
                await meanwhile(self.runner)
            with suppress(asyncio.CancelledError):
                await task
            ended_s = round(self.now(), 2)
            await asyncio.sleep(20)  # nothing happens afterwards
            assert engine.background.spawn().cancel.called
            assert self.runner._locks_at(0) == []
            return ended_s

        return run_simulated(main())


@pytest.fixture(autouse=True)
def _without_chance_and_locks(monkeypatch):
    monkeypatch.setattr(job_terms, "Backoff", lambda *times: backoff.Backoff(*times, jitter=0))
    monkeypatch.setattr(runner, "keep_locks", Mock())


def end_of(script, begin_s, most, abort_s):
    """The event that settles a job."""
    delay_s = min(20, 3 * 2 ** ((script.tries - 1) % (most or 100)))
    if begin_s + min(script.takes_s, LIMIT_S) > abort_s:
        is_done = 0 < script.lingers_s < 1 and not script.fails
        return abort_s + min(script.lingers_s, 1), "ack" if is_done else "give back"
    if script.takes_s < LIMIT_S:
        return begin_s + script.takes_s, *(
            ["nack", delay_s, "ValueError"] if script.fails else ["ack"]
        )
    end_s = begin_s + LIMIT_S + min(script.lingers_s, 1)
    if end_s > abort_s and script.lingers_s > 1:
        return abort_s + 1, "give back"
    return end_s, "nack", delay_s, "TimeLimitExceeded"


def events_of(scripts, most, concurrency, stop_s, how):
    free_at, events = [0] * concurrency, {}
    for number, script in enumerate(scripts):
        begin_s = max(free_at) if script.is_suspect else min(free_at)
        if begin_s >= stop_s:
            break
        end = end_of(script, begin_s, most, stop_s if how == "cancel" else math.inf)
        events[number] = [(begin_s, "count")] * script.is_suspect + [(begin_s, "begin"), end]
        free_at = [end[0]] * concurrency if script.is_suspect else [*sorted(free_at)[1:], end[0]]
    return events


@pytest.mark.parametrize("how", ["stop", "cancel"])
@pytest.mark.parametrize("seed", range(25))
def test_each_job_begins_and_is_settled_when_the_model_says(seed, how, caplog):
    rng = random.Random(seed)
    choices = (
        (0, 1, 3.5, 4.5, 99),
        (False, False, True),
        (0, 0.5, 9.1),
        range(1, 7),
        [1] + [0] * 7,
    )
    scripts = [Script(*map(rng.choice, choices)) for _ in range(20)]
    most, concurrency, end_s = (
        rng.choice((0, 3)),
        rng.choice((1, 2, 6)),
        rng.randrange(40) / 2 + 0.25,
    )
    queue, wanted = Queue(scripts, most), events_of(scripts, most, concurrency, end_s, how)
    last_s = max(end_s, *(events[-1][0] for events in wanted.values()))
    abandoned = []
    for number, events in wanted.items():
        if events[-1][-1] == "TimeLimitExceeded" and scripts[number].lingers_s > 1:
            stuck_s, *nack = events.pop()  # it frees its place, and stays locked until its end
            if stuck_s + 8.1 < (end_s if how == "cancel" else last_s):
                events.append((round(stuck_s + 8.1, 2), *nack))
            else:
                abandoned.append(number)
    assert queue.play(end_s, how, concurrency=concurrency) == last_s
    assert (queue.events, sorted(queue.abandoned)) == (wanted, abandoned)
    failed = [number for number, events in wanted.items() if events[-1][1] == "nack"]
    assert sorted(
        text.partition(" has failed")[0] for text in caplog.messages if "stays locked" not in text
    ) == sorted(f"Attempt {scripts[number].tries} of the task jobs/0/{number}" for number in failed)


def test_a_second_cancel_gives_the_jobs_back_at_once():
    async def cancel(_):
        await asyncio.sleep(0.5)
        queue.task.cancel()

    queue = Queue([Script(99, lingers_s=9)])
    queue.play(0.75, "cancel", meanwhile=cancel)
    assert queue.events == {0: [(0, "begin"), (0.75, "give back")]}


@pytest.mark.parametrize("end", [KeyboardInterrupt, GeneratorExit])
def test_the_end_of_the_program_is_no_failure_of_a_job(end):
    async def main():
        worker, job = Runner(Mock(), asyncio.sleep, RunConfig(), None), runner.Job(Mock(task=None))
        worker._handler = lambda _: asyncio.sleep(0)
        job.task, work = "another task", worker._work(job, False)
        work.send(None)
        with pytest.raises(end):
            work.throw(end)

    run_simulated(main())


def test_a_suspect_is_left_to_other_workers_while_this_one_is_busy():
    queue = Queue([Script(), Script(is_suspect=True)])

    async def look(_):
        for counts in ((1, 0), (1, 1)):
            await asyncio.sleep(0.7)
            assert (queue.pause.call_count, queue.resume.call_count) == counts

    queue.play(concurrency=2, meanwhile=look)


def test_a_suspect_whose_try_cannot_be_counted_does_not_run():
    queue = Queue([Script(is_suspect=True), Script()], count=[Unavailable("No leader.")])
    queue.play()
    assert queue.events == {0: [(0, "count"), (0, "give back")], 1: [(0, "begin"), (1, "ack")]}


def test_messages_that_come_with_the_stop_are_released():
    queue = Queue([Script()])
    take = queue.next

    async def stop_and_take(*arguments, **options):
        queue.runner.stop()
        await asyncio.sleep(0)
        return await take(*arguments, **options)

    queue.next = stop_and_take
    queue.play()
    assert queue.events == {0: [(0, "give back")]}


@pytest.mark.parametrize(
    ("call", "error", "has_settled", "warning"),
    [
        ("ack", Unavailable, False, "A task of jobs was done, but may run again. Why."),
        ("nack", Unavailable, True, "The failure of the task jobs/0/0 may not be stored. Why."),
        ("nack", LockLost, False, "The failure of the task jobs/0/0 may not be stored. Why."),
        ("nack", LockLost, True, "Attempt 1 of the task jobs/0/0 has failed: ValueError"),
    ],
)
def test_a_result_that_cannot_be_stored_is_logged(call, error, has_settled, warning, caplog):
    async def settle(worker):
        await asyncio.sleep(0.5)
        worker.settled([7, 0] if has_settled else [7])

    queue = Queue([Script(fails=call == "nack"), Script()], **{call: [error("Why.")]})
    queue.play(meanwhile=settle)
    assert (caplog.messages[-1], queue.events[1][-1]) == (warning, (2, "ack"))


def test_the_first_unexpected_error_ends_the_worker_after_its_other_jobs():
    queue = Queue([Script(1, True), Script(2, True), Script(3)], nack=[KeyError(), OSError()])
    with pytest.raises(KeyError):
        queue.play(concurrency=3)
    assert (queue.events[2][-1], round(queue.now())) == ((3, "ack"), 3)


def test_stuck_handlers_end_a_worker_that_nobody_replaces(monkeypatch):
    monkeypatch.setattr(runner, "STUCK_MAX", 2)
    scripts, watcher = [Script(99, lingers_s=15)] * 3, Mock(**{"taken.return_value": 0})
    with pytest.raises(Unavailable, match=r"jobs/0/0 does not end .*, like 1 more\. Start the"):
        Queue(scripts).play()
    Queue(scripts).play(watcher=watcher)
    assert [str(call.args[0])[-1] for call in watcher.stuck.mock_calls] == ["0", "1", "2"]


@pytest.mark.parametrize("is_watched", [False, True])
def test_only_a_watcher_takes_the_lock_of_a_job_that_blocks_the_loop(is_watched, caplog):
    async def look(worker):
        limit = asyncio.get_running_loop().time() + LIMIT_S
        await asyncio.sleep(0.5)
        locks = [worker._locks_at(limit + late_s) for late_s in (4.9, 5.1)]
        assert locks == [[0], [] if is_watched else [0]]

    watcher = Mock(**{"taken.return_value": 0}) if is_watched else None
    Queue([Script()]).play(watcher=watcher, meanwhile=look)
    assert ("blocks the event loop" in caplog.text) != is_watched
