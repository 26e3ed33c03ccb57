"""A child of `aegis worker`, in this process and without its signals, log and exit."""

from __future__ import annotations

import asyncio
import os
from contextlib import nullcontext, suppress
from functools import partial
from unittest.mock import Mock

import click
import pytest

from aegis_cluster import Schedule, StreamingEngine, TopicNotFound, Worker, sync
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.programs import worker as worker_program
from aegis_cluster.cli.programs.worker import WorkerProgram
from aegis_cluster.cli.runner import host, reporter
from aegis_cluster.cli.runner.scoreboard import ChildCommands, ChildStatus, Scoreboard, Settings
from aegis_cluster.cli.runner.settler import ParentAcknowledger
from aegis_cluster.client.subscriptions.runner import WATCHER
from aegis_cluster.event import Event, EventStore, ProjectionRunner, StateProjection
from aegis_cluster.host.process_tree import ProcessTree
from aegis_cluster.stream import StreamProcessor
from tests.background.worker.helpers import until, with_jobs
from tests.waiting import WAIT_MAX_S

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def outside(monkeypatch):
    """Takes all that a child does to its process."""
    outside = Mock(**{"os.environ": {}})
    for name in [
        "os",
        "system",
        "task_process",
        "Scoreboard",
        "kill_with_descendants",
        "resolve_cluster",
    ]:
        monkeypatch.setattr(host, name, getattr(outside, name))
    monkeypatch.setattr(host, "prepared_logging", lambda *_: nullcontext())
    monkeypatch.setattr(worker_program, "load_variable", outside.load_variable)
    monkeypatch.setattr(reporter, "finish_logging", Mock())
    monkeypatch.setattr(reporter.Reporter, "programs", lambda _: [])
    monkeypatch.setattr(reporter, "psutil", outside.psutil)
    outside.Scoreboard.inherited = board
    yield outside
    WATCHER.set(None)


def exits(outside):
    return [call.args[0] for call in outside.system.end_now.mock_calls]


def board(**settings):
    scoreboard, descriptor = Scoreboard.create(ChildStatus(Settings(**settings), ProcessTree.new()))
    os.close(descriptor)
    scoreboard.write_commands(ChildCommands(may_start=True))
    return scoreboard


def serving(engine, workers, **settings):
    """Start a child's workers. Returns their task and the scoreboard."""
    WATCHER.set(watcher := reporter.Reporter(shared := board(**settings)))
    program = WorkerProgram("app:jobs")
    program._loaded = workers
    return asyncio.create_task(host.ProgramHost(program, watcher).run(engine)), shared


def runs_itself(worker):
    def program(engine):
        with engine.persistent_subscription("jobs", "workers") as jobs:
            jobs.run(worker.handler)

    return program


class Subclass(Worker):
    async def run(self, engine):
        await Worker("jobs", self.name, self.handler).run(engine)


FORMS = {
    "a worker": lambda worker: worker,
    "a plain function": lambda worker: lambda _: (worker,),
    "a function that hides a coroutine": lambda worker: lambda _: asyncio.sleep(0, [worker]),
    "an async function that runs": lambda worker: worker.run,
    "a plain function that runs": runs_itself,
    "a listed function that runs": lambda worker: [worker.run],
    "a listed function that returns": lambda worker: [partial(asyncio.sleep, 0, worker)],
    "a subclass that runs": lambda worker: Subclass("other", "workers", worker.handler),
}


@pytest.fixture
def start(outside, tmp_path):
    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("jobs")
        engine.publish("jobs", "mail")

    def start(loaded):
        outside.connect.return_value = StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S)
        outside.load_variable.return_value = loaded
        host.run_child(WorkerProgram("app:jobs"), outside.connect)

    return start


@pytest.mark.parametrize("form", FORMS)
def test_each_form_of_a_program_runs_until_it_is_stopped(form, start, outside):
    def handle(job):
        seen.append(job.payload)
        WATCHER.get().stop()

    seen = []
    start(FORMS[form](Worker("jobs", "workers", handle)))
    assert (seen, WATCHER.get().status.is_ready, exits(outside)) == (["mail"], True, [])
    assert outside.os.environ == {"AEGIS_BOOTSTRAP": outside.resolve_cluster().addresses}
    assert WATCHER.get().status.is_exiting


def test_a_program_without_workers_is_refused(start, outside):
    for wrong in (7, [], [Worker("jobs", "workers", id), 7], lambda _: None):
        with pytest.raises(click.BadParameter, match=r"app:jobs gives .* not a Worker"):
            start(wrong)
        assert outside.connect.called == callable(wrong)
    with pytest.raises(CommandFailed, match="KeyError: 'setting'"):
        start(lambda _: {}["setting"])


def test_a_signal_ends_it_immediately_before_its_first_queue(outside):
    host.ProgramHost(WorkerProgram("app:jobs"), reporter.Reporter(board())).signalled()
    assert exits(outside) == [1]


def test_the_last_possible_process_works_on_despite_a_stuck_job(world):
    async def handle(job):
        while job.payload == "deaf" and not is_over:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1)
        handled.append(job.payload)

    async def work(engine, jobs):
        task, shared = serving(engine, Worker("jobs", "workers", handle, time_limit=2))
        shared.write_commands(ChildCommands(may_start=True, is_last=True))
        await until(lambda: handled)
        assert (handled, shared.status.is_leaving) == (["next"], False)
        shared.write_commands(ChildCommands(may_start=True))
        await task
        is_over.append(True)
        assert shared.status.is_leaving

    handled = []
    is_over = []
    with_jobs(world, ["deaf", "next"], work)


def test_a_stuck_job_stays_locked_and_on_the_scoreboard_after_its_worker(world):
    async def deaf(_):
        while not is_over:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    async def work(engine, jobs):
        task, shared = serving(engine, Worker("jobs", "workers", deaf, time_limit=2))
        await task
        is_over.append(True)
        assert [(str(job), job.is_stuck) for job in shared.jobs()] == [("jobs/0/0", True)]
        assert (shared.status.is_leaving, await jobs.poll(timeout=20)) == (True, [])
        settler = ParentAcknowledger(
            lambda: StreamingEngine.connect(world.bootstrap), is_directory=False
        )
        await settler.extend(shared.jobs())
        assert await jobs.poll(timeout=20) == []
        await settler.fail(shared.jobs(), {})
        await settler.close()
        return [job.delivery_count for job in await jobs.poll(timeout=3)]

    is_over = []
    assert with_jobs(world, [1], work) == [2]


@pytest.mark.parametrize(
    ("settings", "concurrency", "count"),
    [({"max_jobs": 3}, 5, 3), ({"max_memory": 35}, 1, 4), ({"max_memory": 1}, 1, 1)],
)
def test_it_leaves_at_its_limit_and_no_job_loses_an_attempt(
    settings, concurrency, count, world, outside
):
    async def handle(job):
        done.append(job.payload)

    async def work(engine, jobs):
        worker = Worker("jobs", "workers", handle, concurrency=concurrency)
        task, shared = serving(engine, worker, **settings)
        await task
        assert (shared.status.is_leaving, shared.jobs(), done) == (True, [], list(range(count)))
        return {(await anext(jobs)).delivery_count for _ in range(9 - count)}

    done = []
    outside.psutil.Process().memory_info = lambda: Mock(rss=2 + 10 * len(done))
    assert with_jobs(world, range(9), work) == {1}


@pytest.mark.parametrize("is_first", [False, True])
def test_a_failing_queue_is_named_and_restarted_while_the_others_go_on(is_first, world):
    async def handle(job):
        done.append(job.payload)

    async def work(engine, _):
        workers = [Worker("jobs", "others", handle), Worker("mails", "others", handle)]
        if is_first:
            with pytest.raises(TopicNotFound):
                await serving(engine, workers, is_first=True)[0]
            await engine.create_topic("mails")
        task, shared = serving(engine, workers, is_probed=True, is_first=is_first)
        await until(lambda: shared.status.is_ready)
        if is_first:
            await engine.delete_topic("mails")
        await until(lambda: "others of mails has stopped: " in shared.status.problem)
        await engine.publish("jobs", "job")
        await until(lambda: done)
        await engine.create_topic("mails")
        await engine.publish("mails", "mail")
        await until(lambda: not shared.status.problem)
        WATCHER.get().stop()
        await task
        assert (done, len(shared.status.queues)) == (["job", "mail"], 2)

    done = []
    with_jobs(world, [], work)


def test_it_takes_only_the_slots_that_its_predecessors_leave_free(world):
    async def handle(job):
        begun.append(job.payload)
        await over.wait()

    async def work(engine, _):
        task, shared = serving(engine, Worker("jobs", "workers", handle, concurrency=3))
        for taken in (3, 2, 0):
            shared.write_commands(
                ChildCommands(may_start=True, taken={"jobs/workers": taken, "a/b": 9})
            )
            await asyncio.sleep(5)
            assert len(begun) == 3 - taken
        shared.write_commands(ChildCommands(may_start=True, is_dismissed=True))
        await until(lambda: shared.status.is_leaving)
        over.set()
        await task

    begun, over = [], asyncio.Event()
    with_jobs(world, range(9), work)
    assert begun == [0, 1, 2]


def test_it_runs_all_that_background_does_and_opens_their_engines(world, tmp_path):
    class Counts(StateProjection):
        name = "counts"

        def fold(self, state, event):
            return {"events": state.get("events", 0) + 1}

    async def append(job):
        await EventStore(child_engine).append("all", Event("Seen", job.payload))

    async def work(engine, _):
        await engine.create_topic("copies")
        counts = ProjectionRunner(EventStore(child_engine), Counts(), tmp_path / "views.db")
        copier = StreamProcessor(None, "copier", state_dir=tmp_path).source("jobs").sink("copies")
        parts = [Schedule("jobs", "tick", every=1), [copier, Worker("copies", "w", append)], counts]
        task, shared = serving(engine, parts, is_probed=True, is_first=True)
        await until(lambda: task.done() or counts.applied > 1)
        await until(lambda: task.done() or not shared.status.problem)
        WATCHER.get().stop()
        await task
        assert not child_engine.session.is_open

    child_engine = StreamingEngine.connect(world.bootstrap)
    with_jobs(world, [], work)
