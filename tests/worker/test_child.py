"""A child of `aegis worker`, in this process and without its signals, pipe and exit."""

from __future__ import annotations

import asyncio
import os
import signal
from unittest.mock import Mock

import click
import pytest

from aegis_cluster import StreamingEngine, TopicNotFound, Worker, sync
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.worker import child, reports
from aegis_cluster.client.subscriptions.runner import WATCHER
from tests.waiting import PATIENCE_S
from tests.worker.helpers import with_jobs

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def outside(monkeypatch):
    """Takes all that a child does to its process."""
    outside = Mock(**{"os.environ": {}})
    for name in (
        "os",
        "signal",
        "die_with_parent",
        "Reports",
        "note",
        "load_variable",
        "cluster_meant",
        "connect",
    ):
        monkeypatch.setattr(child, name, getattr(outside, name))
    yield outside
    WATCHER.set(None)


def exits(outside):
    return [call.args[0] for call in outside.os._exit.mock_calls]


def words(outside):
    return [" ".join(call.args).strip() for call in outside.Reports().send.mock_calls]


def runs_itself(worker):
    def program(engine):
        with engine.persistent_subscription("jobs", "workers") as jobs:
            jobs.run(worker.handler)

    return program


FORMS = {
    "a worker": lambda worker: worker,
    "a plain function": lambda worker: lambda _: (worker,),
    "a function that hides a coroutine": lambda worker: lambda _: asyncio.sleep(0, [worker]),
    "an async function that runs": lambda worker: worker.run,
    "a plain function that runs": runs_itself,
}


@pytest.fixture
def start(outside, tmp_path):
    with sync.StreamingEngine.open(tmp_path, request_timeout=PATIENCE_S) as engine:
        engine.create_topic("jobs")
        engine.publish("jobs", "mail")

    def start(loaded, bootstrap=None):
        outside.connect.return_value = StreamingEngine.open(tmp_path, request_timeout=PATIENCE_S)
        outside.load_variable.return_value = loaded
        child.run_child("app:jobs", 77, bootstrap, 5, is_probed=False)

    return start


@pytest.mark.parametrize("form", FORMS)
def test_each_form_of_a_program_runs_until_it_is_stopped(form, start, outside):
    def handle(job):
        seen.append(job.payload)
        WATCHER.get().signalled()

    seen = []
    start(FORMS[form](Worker("jobs", "workers", handle)))
    assert (seen, words(outside), exits(outside)) == (["mail"], ["ready"], [])
    assert outside.os.environ == {"AEGIS_BOOTSTRAP": outside.cluster_meant().addresses}
    assert {c.args[0] for c in outside.signal.signal.mock_calls} == {signal.SIGINT, signal.SIGHUP}
    outside.die_with_parent.assert_called_once_with(77)


@pytest.mark.parametrize(("form", "chances"), [("a worker", 2), ("a plain function", 1)])
def test_a_stuck_handler_makes_it_leave_without_waiting(form, chances, start, outside):
    def handle(_):
        for why in ("It hangs.", "So does another."):
            WATCHER.get().stuck(why)

    start(FORMS[form](Worker("jobs", "workers", handle)), "given")
    assert (words(outside), exits(outside)) == (["ready", "leaving"], [1] * chances)
    assert (outside.note.call_args.args[0][:9], outside.os.environ) == ("It hangs.", {})


def test_a_program_without_workers_is_refused(start, outside):
    for wrong in (7, [], [Worker("jobs", "workers", id), 7], lambda _: None):
        with pytest.raises(click.BadParameter, match=r"app:jobs gives .* not a Worker"):
            start(wrong)
        assert outside.connect.called == callable(wrong)
    with pytest.raises(CommandFailed, match="KeyError: 'setting'"):
        start(lambda _: {}["setting"])


def test_it_ends_at_once_before_its_first_queue_and_when_its_loop_is_blocked(outside):
    watcher = child._Child("app:jobs", outside.Reports(), is_probed=False)
    watcher.signalled()
    watcher.started(late := Mock())
    assert (exits(outside), late.stop.called) == ([1], True)
    watcher.blocked("It blocks.")
    assert (exits(outside), outside.note.call_args.args[0][:10]) == ([1, 1], "It blocks.")


def test_it_reports_for_all_queues_and_finishes_its_jobs_when_one_fails(world, outside):
    async def slow(job):
        await asyncio.sleep(7)
        done.append(job.payload)

    async def work(engine, _):
        WATCHER.set(watcher)
        await engine.create_topic("mails")
        workers = [Worker("jobs", "others", slow), Worker("mails", "others", slow)]
        serving = asyncio.create_task(watcher.serve(engine, asyncio.sleep, 0, workers))
        await asyncio.sleep(3)
        assert told == [("ready", 2), ("health", 2), ("health", 2)]
        assert words(outside)[-1] == "health"
        await engine.delete_topic("mails")
        with pytest.raises(TopicNotFound):
            await serving

    done, told, watcher = [], [], child._Child("app:jobs", outside.Reports(), is_probed=True)
    outside.Reports().send.side_effect = lambda word, *_: told.append((word, len(watcher._queues)))
    with_jobs(world, [1, 2], work)
    assert done == [1]
    assert "is stopping. The worker has ended with TopicNotFound" in words(outside)[-1]


def test_reports_are_short_lines_in_the_pipe_that_was_the_standard_input():
    before, (ours, theirs) = os.dup(0), os.pipe()
    os.dup2(theirs, 0)
    try:
        sender = reports.Reports()
        assert os.read(0, 1) == b""
    finally:
        os.dup2(before, 0)
        os.close(before), os.close(theirs)
    texts = {"": "", "two\nlines \udc80": "two lines \\udc80", "x" * 2_000: "x" * 1_000}
    lines = reports.received(ours)
    for given, wanted in texts.items():
        sender.send(reports.Word.HEALTH, given)
        assert next(lines) == ("health", wanted)
    lines.close()
    sender.send(reports.Word.LEAVING)  # to a parent that has ended
    os.close(sender._pipe)
