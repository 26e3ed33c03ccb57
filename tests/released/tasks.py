"""Django's tasks and results, as the releases store them. It runs in a process of its own.

python -m tests.released.tasks store FOLDER     # at the date `STORED`
python -m tests.released.tasks continue FOLDER  # prints the results before and after workers ran
"""

from __future__ import annotations

import json
import os
import sys
import time
from datetime import datetime, timedelta
from pathlib import Path
from unittest.mock import patch

import django
from django.conf import settings
from django.tasks import default_task_backend, task

from aegis_cluster import sync, versions
from aegis_cluster.integrations.django import TaskBackend, workers
from aegis_cluster.sync import engine as sync_engine
from tests.released.dates import SOON, STORED, booted_at
from tests.waiting import wait_until

# Earlier releases, which run this program too, have the second name.
portal_and_engine = getattr(sync_engine, "portal_and_engine", None) or sync_engine.parts

if not settings.configured:
    settings.configure(
        TASKS={
            "default": {
                "BACKEND": f"aegis_cluster.integrations.django.{TaskBackend.__name__}",
                "QUEUES": ["default", "idle"],
                "OPTIONS": {"bootstrap": "./engine", "max_deliveries": 2, "retry_delay": 0},
            }
        }
    )
    django.setup()


@task
def echo(*args, **kwargs):
    return args, kwargs


@task(takes_context=True)
def succeed_at(context, attempt):
    if context.attempt < attempt:
        raise ValueError("too early")
    return context.attempt


class Dated(datetime):
    """Its `now` follows `booted_at`."""

    @classmethod
    def now(cls, tz=None):
        return datetime.fromtimestamp(time.time(), tz)


def results(ids: dict[str, str]) -> dict[str, dict]:
    return {name: described(default_task_backend.get_result(id)) for name, id in ids.items()}


def described(result) -> dict:
    value = result.return_value if result.status == "SUCCESSFUL" else None
    errors = [error.exception_class_path for error in result.errors]
    times = result.task.run_after, result.enqueued_at, result.started_at, result.finished_at
    return {
        "id": result.id,
        "outcome": [result.status, result.attempts, errors, value],
        "call": [result.task.module_path, result.task.queue_name, result.args, result.kwargs],
        "times": [moment and moment.isoformat() for moment in times],
        "tracebacks": [error.traceback for error in result.errors],
        "workers": result.worker_ids,
    }


def work(queues: list[str], ids: dict[str, str], statuses: dict[str, str]) -> None:
    def is_done() -> bool:
        return all(results(ids)[name]["outcome"][0] == status for name, status in statuses.items())

    with sync.Background(default_task_backend.engine, *workers(queues=queues)):
        wait_until(is_done, f"the tasks are {statuses}")


def store() -> None:
    enqueued = {
        "done": echo.enqueue(1, "ü", big=2**70),
        "failed": succeed_at.enqueue(3),
        "waiting": echo.using(queue_name="idle").enqueue("waiting"),
        "in an hour": echo.using(run_after=STORED + timedelta(hours=1)).enqueue("soon"),
        "in 40 days": echo.using(run_after=STORED + timedelta(days=40)).enqueue("late"),
    }
    if versions.NEWEST >= 5:
        enqueued["urgent"] = echo.using(queue_name="idle", priority=10).enqueue("urgent")
        enqueued["cancelled"] = echo.using(queue_name="idle").enqueue("cancelled")
        assert default_task_backend.cancel(enqueued["cancelled"].id)
    ids = {name: result.id for name, result in enqueued.items()}
    work(["default"], ids, {"done": "SUCCESSFUL", "failed": "FAILED"})
    wait_until(queue().dead_letters, "the dead letter is written")
    Path("results.json").write_text(json.dumps(results(ids)))


def go_on() -> None:
    stored = json.loads(Path("results.json").read_text())
    ids = {name: result["id"] for name, result in stored.items()}
    before = results(ids)
    queue().replay_dead_letters()
    due = ids.keys() & {"failed", "waiting", "in an hour", "urgent"}
    work([], ids, dict.fromkeys(due, "SUCCESSFUL"))
    json.dump([before, results(ids)], sys.stdout)


def queue():
    return default_task_backend.engine.persistent_subscription("tasks.default", "django")


def main(verb: str, folder: str) -> None:
    os.chdir(folder)
    step = {"store": store, "continue": go_on}[verb]
    with (
        booted_at(STORED if step is store else SOON),
        patch("aegis_cluster.integrations.django.backend.datetime", Dated),
        patch("aegis_cluster.integrations.django.execution.datetime", Dated),
        default_task_backend.engine,
    ):
        step()


if __name__ == "__main__":
    from tests.released import tasks  # stored tasks have the name of their module

    tasks.main(*sys.argv[1:])
