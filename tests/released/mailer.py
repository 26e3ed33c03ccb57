"""An application without options, as the manual of 0.7 has it. Any release runs it."""

import json
import sys
from pathlib import Path

from aegis_cluster import TaskQueue, Worker
from aegis_cluster.sync import Background, StreamingEngine
from tests.released.dates import STORED, booted_at
from tests.waiting import WAIT_MAX_S, wait_until


def declare(done: list, *, is_mended: bool):
    tasks = TaskQueue("reports", max_deliveries=1)

    def handle(topic: str, name: str) -> str:
        if name == "failed" and not is_mended:
            raise LookupError(name)
        done.append([topic, name])
        return name

    @tasks.task
    def build(name: str) -> str:
        return handle("reports", name)

    def send(job):
        return handle(job.topic, job.payload)

    workers = [Worker(topic, "senders", send, max_deliveries=1) for topic in ("mails", "calls")]
    return build, [tasks, *workers]


def store(folder: Path) -> None:
    """Leave each queue with finished, failed and waiting work, and a group that began late."""
    done: list = []
    ids = []
    build, parts = declare(done, is_mended=False)
    with StreamingEngine.open(folder / "engine") as engine:
        for topic in ("mails", "calls", "orders"):
            engine.create_topic(topic)

        def accept(name: str) -> list:
            engine.publish("mails", name)
            tasks = [
                engine.enqueue("calls", name),
                build.using(engine=engine).enqueue_blocking(name),
            ]
            ids.extend((name, task.id) for task in tasks)
            return tasks

        with Background(engine, *parts):
            for task in accept("failed") + accept("finished"):
                task.wait(WAIT_MAX_S)
            wait_until(lambda: len(done) == 3, "the finished work is done")
        accept("waiting")
        engine.publish("orders", "before the group")
        with engine.subscribe("orders", group="packing") as orders:
            assert orders.poll(timeout=0.5) == []
        engine.publish("orders", "unread")
    (folder / "stored.json").write_text(json.dumps({"done": done, "ids": ids}))


if __name__ == "__main__":
    with booted_at(STORED):
        store(Path(sys.argv[1]))
