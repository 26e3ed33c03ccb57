"""Tasks in every state, with their results, options and limits, and a backup of them.

`python -m tests.released.jobs FOLDER` stores them at the date `STORED`, and exits abruptly while
one task runs. `test_jobs.py` continues.
"""

from __future__ import annotations

import json
import os
import sys
from datetime import timedelta
from decimal import Decimal
from pathlib import Path

from aegis_cluster.sync import StreamingEngine
from tests.released.dates import STORED, booted_at
from tests.waiting import WAIT_MAX_S, wait_until

RESULT = {"total": Decimal("1.50"), "at": STORED, "text": "ü"}
LARGE_RESULT = "x" * 300_000
STATES = {
    "old result": "succeeded",
    "result": "succeeded",
    "large result": "succeeded",
    "dead": "failed",
    "parked": "failed",
    "retried": "retrying",
    "cancelled": "cancelled",
    "cancelled delay": "cancelled",
    "expired": "expired",
    "running": "running",
    "low": "waiting",
    "normal": "waiting",
    "high": "waiting",
    "unique": "waiting",
    "in an hour": "delayed",
    "in 40 days": "delayed",
}
"""By the payload of each task, which is also in its ID."""


def task_id(name: str) -> str:
    return f"jobs:{name.replace(' ', '-')}"


def enqueue(engine: StreamingEngine, name: str, **options):
    return engine.enqueue("jobs", name, id=task_id(name).partition(":")[2], **options)


def workers(engine: StreamingEngine):
    return engine.persistent_subscription("jobs", "workers", dead_letter="dead", result_ttl="30d")


def callers(engine: StreamingEngine):
    return engine.persistent_subscription("calls", "callers", rate_limit_per_key="2/d")


def take(queue):
    (job,) = queue.poll(1, timeout=WAIT_MAX_S)
    return job


def statuses(engine: StreamingEngine) -> dict[str, dict]:
    """Return what a caller can learn about each task."""
    found = {}
    for name in STATES:
        status = engine.task(task_id(name)).status()
        found[name] = {
            field: repr(getattr(status, field))[:200]
            for field in ("state", "attempts", "progress", "result", "error", "payload", "priority")
        }
    return found


def begin(folder: Path) -> None:
    with StreamingEngine.open(folder / "engine") as engine:
        for topic in ("jobs", "dead", "calls"):
            engine.create_topic(topic, partitions=1, retention="unlimited")
        with workers(engine) as queue:
            enqueue(engine, "old result")
            take(queue).ack(result=[1, None])


def store_attempts(engine: StreamingEngine, queue) -> None:
    for name, result in (("result", RESULT), ("large result", LARGE_RESULT)):
        enqueue(engine, name)
        take(queue).ack(result=result)
    enqueue(engine, "dead", max_deliveries=1)
    take(queue).nack(reason=ValueError("no such account"))
    wait_until(queue.dead_letters, "the dead letter is written")
    enqueue(engine, "parked")
    take(queue).park("for a person")
    enqueue(engine, "retried")
    take(queue).nack(delay="1h", reason=KeyError("not yet"))
    enqueue(engine, "cancelled").cancel()
    enqueue(engine, "cancelled delay", delay="1h").cancel()
    enqueue(engine, "expired", expires=STORED - timedelta(hours=1))
    enqueue(engine, "running")
    take(queue).progress({"done": 3})


def store_limits(engine: StreamingEngine) -> None:
    """Ann has used both starts of the day."""
    with callers(engine) as queue:
        for number in range(2):
            engine.enqueue("calls", number, key="ann")
            take(queue).ack()
    engine.enqueue("calls", 2, key="ann")


def store(folder: Path) -> None:
    with StreamingEngine.open(folder / "engine") as engine, workers(engine) as queue:
        store_limits(engine)
        store_attempts(engine, queue)
        for priority in ("low", "normal", "high"):
            enqueue(engine, priority, priority=priority)
        enqueue(engine, "unique", unique="report")
        enqueue(engine, "in an hour", delay="1h")
        enqueue(engine, "in 40 days", delay="40d")
        states = {name: engine.task(task_id(name)).status().state for name in STATES}
        assert states == STATES, states
        (folder / "statuses.json").write_text(json.dumps(statuses(engine)))
        engine.backup(folder / "backups")
        os._exit(0)  # leaving the block would give the running task back


if __name__ == "__main__":
    with booted_at(STORED - timedelta(days=3)):
        begin(Path(sys.argv[1]))
    with booted_at(STORED):
        store(Path(sys.argv[1]))
