"""Celery's results, its waiting and delayed messages, and a chord and a chain that are half done.

python -m tests.released.celery_tasks store FOLDER     # at the date `STORED`
python -m tests.released.celery_tasks continue FOLDER  # prints the results before and after
"""

from __future__ import annotations

import json
import os
import sys
from datetime import timedelta
from pathlib import Path

from celery import Celery, chord
from celery.contrib.testing.worker import start_worker

from aegis_cluster.sync.lazy_engine import disconnect_all
from tests.released.dates import SOON, STORED, booted_at
from tests.waiting import WAIT_MAX_S, wait_until

app = Celery("released")
app.conf.update(
    broker_transport="aegis_cluster.integrations.celery:Transport",
    broker_url="aegis://./engine",
    result_backend="aegis://./engine",
    task_acks_late=True,
    worker_prefetch_multiplier=1,
)
calls = []


@app.task(name="echo")
def echo(*values):
    calls.append(values)
    return values


@app.task(name="same")
def same(value):
    calls.append(value)
    return value


@app.task(name="fail")
def fail():
    raise KeyError("no")


def worker(*queues: str):
    return start_worker(app, queues=queues, perform_ping_check=False, shutdown_timeout=WAIT_MAX_S)


def outcomes(ids: dict[str, str]) -> dict[str, list[str]]:
    results = {name: app.AsyncResult(id) for name, id in ids.items()}
    return {name: [result.state, repr(result.result)] for name, result in results.items()}


def wait_for(*ids: str) -> None:
    wait_until(lambda: all(app.AsyncResult(id).ready() for id in ids), "the tasks have ended")


def store() -> None:
    """No worker reads the queue `idle`."""
    sent = {
        "done": echo.delay(1, "ü"),
        "failed": fail.delay(),
        "finished chord": chord([same.s(1), same.s(2)], same.s())(),
        "chord": chord([same.s(1), same.s(2).set(queue="idle"), same.s(3)], same.s())(),
        "chain": (echo.s("first") | echo.s("second").set(queue="idle"))(),
        "waiting": echo.apply_async(["waiting"], queue="idle", priority=9),
        "urgent": echo.apply_async(["urgent"], queue="idle", priority=0),
        "in an hour": echo.apply_async(["soon"], eta=STORED + timedelta(hours=1)),
        "in 40 days": echo.apply_async(["late"], eta=STORED + timedelta(days=40)),
    }
    first, _, third = sent["chord"].parent.results
    ending = sent["done"], sent["failed"], sent["finished chord"], sent["chain"].parent
    with worker("celery"):
        wait_for(*(result.id for result in (*ending, first, third)))
    Path("ids.json").write_text(json.dumps({name: result.id for name, result in sent.items()}))


def go_on() -> None:
    ids = json.loads(Path("ids.json").read_text())
    before = outcomes(ids)
    with worker("celery", "idle"):
        wait_for(*(id for name, id in ids.items() if name != "in 40 days"))
    Path("calls.json").write_text(json.dumps(calls))
    json.dump([before, outcomes(ids)], sys.__stdout__)


def main(verb: str, folder: str) -> None:
    os.chdir(folder)
    step = {"store": store, "continue": go_on}[verb]
    with booted_at(STORED if step is store else SOON):
        step()
        disconnect_all()


if __name__ == "__main__":
    main(*sys.argv[1:])
