"""Today's program continues with the tasks that `jobs` and `celery_tasks` have stored."""

from __future__ import annotations

import json
import shutil

import pytest

from aegis_cluster import versions
from aegis_cluster.errors import TaskCancelled, TaskExpired, TaskFailed
from aegis_cluster.sync import StreamingEngine
from chaos.rolling.programs import TODAY
from tests.integration.golden import unpack
from tests.released import every, jobs, outputs, record
from tests.released.dates import SOON, booted_at
from tests.released.embedded import finalize, release_of
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

DUE = {"running", "retried", "in an hour"}
"""The tasks that begin to wait at a restart two hours later."""


@pytest.fixture
def folder(file, tmp_path):
    unpack(file, tmp_path / "stored")
    with booted_at(SOON):
        yield tmp_path / "stored"


def check_outcomes(engine, folder) -> None:
    stored = json.loads((folder / "statuses.json").read_text())
    found = jobs.statuses(engine)
    assert {name for name in stored if found[name] != stored[name]} <= DUE

    def result(name: str):
        return engine.task(jobs.task_id(name)).result(WAIT_MAX_S)

    assert result("old result") == [1, None]
    assert result("result") == jobs.RESULT
    assert result("large result") == jobs.LARGE_RESULT
    for name, error, text in (
        ("dead", TaskFailed, "no such account"),
        ("parked", TaskFailed, "for a person"),
        ("cancelled", TaskCancelled, None),
        ("cancelled delay", TaskCancelled, None),
        ("expired", TaskExpired, None),
    ):
        with pytest.raises(error, match=text):
            result(name)


def check_duplicates(engine) -> None:
    for name in jobs.STATES:
        assert not jobs.enqueue(engine, name).is_new
    assert engine.enqueue("jobs", "again", unique="report").id == jobs.task_id("unique")


def run_the_waiting_tasks(engine, queue, due: set[str]) -> None:
    delayed = engine.task(jobs.task_id("in an hour"))
    wait_until(lambda: delayed.status().state == "waiting", "the delayed task is due")
    waiting = due | {"low", "normal", "high", "unique"}
    order = []
    for _ in waiting:
        job = jobs.take(queue)
        order.append(job.payload)
        job.ack(result=job.payload.upper())
    assert set(order) == waiting
    assert order.index("high") < order.index("normal") < order.index("low")
    for name in waiting:
        assert engine.task(jobs.task_id(name)).result(WAIT_MAX_S) == name.upper()
    retried = engine.task(jobs.task_id("retried")).status()
    expected = ("succeeded", 2) if "retried" in due else ("retrying", 1)
    assert (retried.state, retried.attempts) == expected
    assert engine.task(jobs.task_id("in 40 days")).cancel()


def replay_the_dead_letter(engine, queue) -> None:
    queue.replay_dead_letters()
    jobs.take(queue).ack(result="repaired")
    assert engine.task(jobs.task_id("dead")).result(WAIT_MAX_S) == "repaired"


def check_limits(engine) -> None:
    engine.enqueue("calls", 3, key="bob", priority="low")
    with jobs.callers(engine) as queue:
        assert jobs.take(queue).key == "bob", "ann's earlier task must wait for its rate limit"


def go_on(folder, due: set[str] = DUE) -> None:
    with StreamingEngine.open(folder / "engine") as engine, jobs.workers(engine) as queue:
        check_outcomes(engine, folder)
        check_duplicates(engine)
        run_the_waiting_tasks(engine, queue, due)
        replay_the_dead_letter(engine, queue)
        check_limits(engine)


@every("jobs.tar.gz")
@pytest.mark.parametrize("is_finalized", [False, True], ids=["as stored", "finalized"])
def test_tasks_continue_from_every_state(file, folder, is_finalized):
    if is_finalized:
        finalize(folder)
    go_on(folder)
    assert release_of(folder) == (versions.NEWEST if is_finalized else versions.FLOOR)


@every("jobs.tar.gz")
def test_tasks_continue_from_the_backup(folder):
    shutil.rmtree(folder / "engine")
    restore = "backup", "restore", folder / "backups", "--embedded", "--into", folder / "engine"
    assert outputs.aegis([*map(str, restore), "--json"])[0] == 0
    go_on(folder, DUE - {"retried"})  # the pause before a retry does not pass in a backup


@pytest.mark.processes
@every("celery.tar.gz")
def test_celerys_results_are_kept_and_its_messages_and_chords_continue(file, folder):
    output = record.run(TODAY, "tests.released.celery_tasks", "continue", folder)
    before, after = json.loads(output)
    pending = ["PENDING", "None"]
    assert before == {
        "done": ["SUCCESS", "[1, 'ü']"],
        "failed": ["FAILURE", "KeyError('no')"],
        "finished chord": ["SUCCESS", "[1, 2]"],
        "chord": pending,
        "chain": pending,
        "waiting": pending,
        "urgent": pending,
        "in an hour": pending,
        "in 40 days": pending,
    }
    assert after == before | {
        "chord": ["SUCCESS", "[1, 2, 3]"],
        "chain": ["SUCCESS", "[['first'], 'second']"],
        "waiting": ["SUCCESS", "['waiting']"],
        "urgent": ["SUCCESS", "['urgent']"],
        "in an hour": ["SUCCESS", "['soon']"],
    }
    calls = json.loads((folder / "calls.json").read_text())
    assert calls.index(["urgent"]) < calls.index(["waiting"])
    assert len(calls) == 6, "a task has run again"
    assert release_of(folder) == versions.FLOOR
