"""A backup has the states, results and unique names of tasks."""

import pytest

from aegis_cluster import TaskQueue, Worker, sync
from tests.waiting import WAIT_MAX_S, wait_until


def test_a_pause_and_a_hold_go_on_after_a_restore(orders):
    with orders.open(orders.old) as engine:
        engine.create_topic("jobs", partitions=1)
        engine.publish_many("jobs", ["done", "waits"])
        with engine.persistent_subscription("jobs", "workers") as jobs:
            next(jobs).ack()
            jobs.pause()
        engine.backup(orders.backups)
    orders.restore_embedded()
    with orders.open(orders.new) as engine:
        engine.alter_topic("jobs", retention="1s")
        wait_until(lambda: engine.offsets("jobs")[0].log_start, "the done message is deleted")
        with engine.persistent_subscription("jobs", "workers") as jobs:
            assert jobs.describe().paused
            jobs.resume()
            assert next(jobs).payload == "waits"


def test_tasks_go_on_after_a_restore(orders, monkeypatch):
    monkeypatch.setattr("aegis_cluster.broker.subscriptions.tasks.store.EVERY_MS", 0)
    worker = Worker("jobs", "workers", lambda job: job.payload)
    with orders.open(orders.old) as engine:
        engine.create_topic("jobs", partitions=1)
        with sync.Background(engine, worker):
            filed = engine.enqueue("jobs", "filed")
            filed.result(WAIT_MAX_S)

        waiting, cancelled = engine.enqueue_many("jobs", ["waiting", "cancelled"])
        delayed = engine.enqueue("jobs", "delayed", delay="1h", unique="u")
        assert cancelled.cancel()
        engine.backup(orders.backups)
        missed = engine.enqueue("jobs", "after the backup")
    orders.restore_embedded()
    with orders.open(orders.new) as engine:
        assert engine.enqueue("jobs", "again", unique="u") == delayed
        successor = engine.enqueue("jobs", "at the same offset")
        with sync.Background(engine, worker):
            successor.result(WAIT_MAX_S)
        tasks = [
            engine.task(task.id).status() for task in (filed, waiting, cancelled, delayed, missed)
        ]
    assert [task.state for task in tasks] == [
        "succeeded",
        "succeeded",
        "cancelled",
        "delayed",
        "unknown",
    ]
    assert [task.result for task in tasks[:2]] == ["filed", "waiting"]


@pytest.mark.parametrize("whole", [True, False])
def test_a_workflow_repeats_no_step_after_a_restore(orders, whole):
    ran = []

    def application(topic, engine):
        tasks = TaskQueue(topic, engine=engine, concurrency=3)

        @tasks.workflow
        def label(waits: bool) -> str:
            tasks.current_blocking_job.step("print", ran.append, "print")
            return tasks.current_blocking_job.wait_for("go") if waits else "quick"

        @tasks.workflow
        def checkout() -> list[str]:
            job = tasks.current_blocking_job
            job.step("charge", ran.append, "charge")
            children = [job.spawn(f"label-{waits}", label, waits) for waits in (False, True)]
            return [job.wait_for("early"), *job.join(children)]

        return tasks, checkout

    with orders.open(orders.old) as engine:
        tasks, checkout = application("jobs", engine)
        run = checkout.using(id="run").enqueue_blocking()
        run.signal("early", "kept")
        with sync.Background(engine, tasks):
            wait_until(lambda: [s.state for s in run.steps()].count("done") == 4, "one child ends")
            child = run.steps()[3].child
            wait_until(lambda: engine.task(child).status().waiting_reason, "the other waits")
        engine.backup(orders.backups)
    topic = "jobs" if whole else "again"
    if whole:
        orders.restore_embedded()
    else:
        said = orders.restore("--bootstrap", orders.old, "--topic", "jobs", "--as", topic)
        assert "restored with their steps: 2" in said
    with orders.open(orders.new if whole else orders.old) as engine:
        engine.persistent_subscription(topic, "workers").resume()
        with sync.Background(engine, application(topic, engine)[0]):
            assert engine.task(child.replace("jobs", topic)).signal("go", "slow")
            assert engine.task(f"{topic}:run").result(WAIT_MAX_S) == ["kept", "quick", "slow"]
    assert ran == ["charge", "print", "print"]
