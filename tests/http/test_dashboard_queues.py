"""The dashboard's dead letters, running jobs and schedules."""

from __future__ import annotations

import asyncio
import json

import pytest

from aegis_cluster import Background, Schedule, Scheduler, StreamingEngine, TaskQueue, Worker
from aegis_cluster.client.subscriptions import replay
from tests.http.test_dashboard import FAILING, ask, look, until

pytestmark = pytest.mark.slow

QUEUE = "/queues/jobs/q"


def test_dead_letters_are_counted_and_come_in_pages_newest_first(monkeypatch):
    monkeypatch.setattr(replay, "BACKWARDS_STEP", 3)

    async def test(site, _):
        engine, user = site.engine, await site.user("mender", "all topic *", "all queue *")
        await engine.create_topic("jobs")
        await engine.create_topic("jobs.dead", partitions=2)
        async with engine.persistent_subscription("jobs", "q", FAILING) as queue:
            for number in range(6):
                await engine.publish("jobs", number)
                await (await anext(queue)).nack()
                await until(user, QUEUE, lambda body, n=number: body["dead_letters"] == n + 1)
        await queue.replay_dead_letters(lambda letter: letter.offset == 3)
        await until(user, "/queues", lambda body: body["queues"][0]["dead_letters"] == 5)
        pages = [await ask(user, f"{QUEUE}/dead?limit=3&skip={skip}") for skip in (0, 3)]
        shown = [
            ([letter["message"]["payload"] for letter in p["letters"]], p["more"]) for p in pages
        ]
        assert shown == [([5, 4, 2], True), ([1, 0], False)]
        assert (await ask(user, f"{QUEUE}/dead?sort=oldest"))["letters"][0]["offset"] == 0
        ann = await site.user("ann", "read topic jobs", "read queue q")
        assert (await ask(ann, QUEUE))["dead_letters"] is None
        assert "no permission" in (await ask(ann, f"{QUEUE}/dead"))["unknown"]

    look(test)


def test_a_job_is_shown_while_it_runs_and_after_it_has_killed_the_last_worker():
    async def work(bootstrap):
        options = {"max_deliveries": 1, "dead_letter": "jobs.dead", "ack_timeout": "1s"}
        async with StreamingEngine.connect(bootstrap) as engine:
            await Worker("jobs", "q", hang, **options).run(engine)

    async def hang(_):
        await asyncio.Event().wait()

    async def test(site, _):
        engine, user = site.engine, await site.user("mender", "all topic *", "all queue *")
        await engine.create_topic("jobs")
        await engine.publish("jobs", "long")
        await site.user("worker", "all topic *", "all queue *")
        worker = site.world.start(work(site.world.bootstrap), "worker")
        await asyncio.sleep(3)
        (row,) = (await ask(user, f"{QUEUE}/running"))["jobs"]
        assert (row["offset"], row["delivery_count"]) == (0, 1)
        assert row["running_ms"] > 1_500  # although its lock was extended
        worker.kill()
        (letter,) = (await until(user, f"{QUEUE}/dead", lambda body: body["letters"]))["letters"]
        assert (letter["is_unwritten"], letter["message"]["payload"]) == (True, "long")
        assert (await ask(user, QUEUE))["dead_letters"] == 1
        assert (await ask(user, f"{QUEUE}/running"))["total"] == 0

    look(test)


def test_schedules_are_shown_to_who_may_see_them():
    async def test(site, admin):
        await site.engine.create_topic("jobs")
        async with Scheduler(site.engine, Schedule("jobs", "often", every=1, grace=1)):
            await asyncio.sleep(1.5)
        found = await until(admin, "/schedules", lambda body: body["schedules"][0]["is_overdue"])
        assert found["schedules"][0]["last"] < found["schedules"][0]["next"]
        assert (await ask(await site.user("bob"), "/schedules"))["total"] == 0

    look(test)


def test_each_user_gets_the_consumers_and_errors_that_it_may_see():
    async def test(site, admin):
        await site.engine.create_topic("jobs")
        await site.engine.publish("jobs", 1)
        options = {"max_deliveries": 1, "dead_letter": "secret"}
        async with site.engine.persistent_subscription("jobs", "packers", **options) as jobs:
            await (await anext(jobs)).nack(reason=KeyError("ann@example.org"))
        await site.allow("admin", "all queue *")
        eye = await site.user("eye", "describe topic jobs", "describe queue packers")
        bob = await site.user("bob", "describe topic jobs")
        found = await until(admin, "/consumers", lambda body: "ann@" in str(body))
        assert (found["troubled"], found["consumers"][0]["writes"]) == (1, ["secret"])
        for path in ("/consumers", "/explain/queue/packers"):
            seen = str(await ask(eye, path))
            assert ("KeyError" in seen, "ann@" in seen, "secret" in seen) == (True, False, False)
        assert (await ask(eye, "/consumers"))["consumers"][0]["tasks"]["dead"] is None
        assert (await ask(bob, "/consumers"))["total"] == 0
        assert 'error="KeyError"' in (await eye("GET /metrics")).text
        assert "packers" not in (await bob("GET /metrics")).text

    look(test)


def test_a_queue_is_paused_and_resumed_by_who_may_alter_it():
    async def test(site, _):
        await site.engine.create_topic("jobs")
        await site.engine.persistent_subscription("jobs", "q").create()
        reading = "read topic jobs", "read queue q"
        reader = await site.user("reader", *reading)
        operator = await site.user("operator", *reading, "alter queue q")
        assert (await reader(f"POST /ui/api{QUEUE}/pause", {})).status == 403
        for verb, is_paused in (("pause", True), ("resume", False)):
            assert (await ask(operator, f"POST {QUEUE}/{verb}", {}))["done"] == f"{verb}d"
            assert (await ask(reader, QUEUE))["paused"] is is_paused

    look(test)


@pytest.mark.parametrize("dead_letter", [None, "jobs.dead"])
def test_failed_and_waiting_tasks_are_retried_dismissed_cancelled_and_purged(dead_letter):
    async def fail(job):
        raise KeyError(job.payload)

    async def test(site, _):
        engine = site.engine
        await engine.create_topic("jobs")
        admin = await site.user("operator", "read topic jobs*", "write topic jobs", "read queue q")
        reader = await site.user("reader", "read topic jobs")
        worker = Worker("jobs", "q", fail, max_deliveries=1, dead_letter=dead_letter)
        async with Background(engine, worker):
            failed = await engine.enqueue_many("jobs", range(4))
            await until(admin, f"{QUEUE}/dead", lambda body: len(body["letters"]) == 4)
        waiting = await engine.enqueue_many("jobs", range(3), ["a", "b", "a"])
        for path, body, count in (
            ("/tasks/jobs/dismiss", {"id": failed[0].id}, 1),
            ("/tasks/jobs/retry", {"id": failed[0].id}, 0),
            ("/tasks/jobs/retry", {"id": failed[1].id}, 1),
            (f"{QUEUE}/dismiss", {"messages": [{"partition": 0, "offset": 2}]}, 1),
            (f"{QUEUE}/dismiss", {"all": True}, 1),
            ("/tasks/jobs/cancel-key", {"key": "a"}, 2),
            (f"{QUEUE}/purge", {}, 2),
        ):
            assert (await reader(f"POST /ui/api{path}", body)).status == 403
            assert await ask(admin, f"POST {path}", body) == {"count": count}, path
        assert {(await task.status()).state for task in (*failed, *waiting)} == {"cancelled"}
        assert (await admin("POST /ui/api/tasks/jobs/retry", {"id": "secret:1"})).status == 400

    look(test)


def test_tasks_are_shown_to_readers_and_cancelled_by_writers():
    async def echo(job):
        return job.payload

    async def test(site, _):
        engine = site.engine
        await engine.create_topic("jobs")
        reader = await site.user("reader", "read topic jobs")
        writer = await site.user("writer", "read topic jobs", "write topic jobs")
        async with Background(engine, Worker("jobs", "q", echo)):
            done = await engine.enqueue("jobs", {"n": 1})
            await done.result()
        waiting = await engine.enqueue("jobs", b"\xff", id="second")
        (row,) = (await ask(reader, "/tasks/jobs?state=succeeded"))["tasks"]
        assert (row["id"], json.loads(row["result"]), len(row["history"])) == (done.id, {"n": 1}, 1)
        cancel = {"id": waiting.id}
        assert (await reader("POST /ui/api/tasks/jobs/cancel", cancel)).status == 403
        assert (await reader("GET /ui/api/tasks/jobs?id=secret:1")).status == 400
        assert await ask(writer, "POST /tasks/jobs/cancel", cancel) == {"cancelled": True}
        for task_id, state in ((waiting.id, "cancelled"), ("jobs:other", "unknown")):
            assert (await ask(reader, f"/tasks/jobs?id={task_id}"))["tasks"][0]["state"] == state

    look(test)


def test_a_viewer_sees_functions_and_the_metrics_count_their_attempts():
    async def test(site, admin):
        tasks = TaskQueue("jobs", "q", engine=site.engine, max_deliveries=1)

        @tasks.task
        async def divide(by: int) -> float:
            return 1 / by

        viewer = await site.user("viewer", "read topic jobs", "describe queue q")
        await site.allow("admin", "all queue *")
        async with Background(site.engine, tasks):
            for by in (1, 1, 0):
                await (await divide.enqueue(by)).wait()
            await site.engine.enqueue("jobs", {"times": 2}, headers={"function": "divide"})
            await until(admin, "/explain/queue/jobs%2Fq", lambda body: "other code" in str(body))
        (row,) = (await ask(viewer, "/tasks/jobs/functions"))["functions"]
        assert (row["function"], row["counts"]["succeeded"]) == ("divide", 2)
        assert (await ask(viewer, "/tasks/jobs?state=failed&function=other"))["tasks"] == []
        assert len((await ask(viewer, f"{QUEUE}/dead"))["letters"]) == 1
        await asyncio.sleep(15)
        lines = (await admin("GET /metrics")).text.splitlines()
        attempts = [line for line in lines if line.startswith("aegis_task_attempts_total")]
        counts = [float(line.split()[-1]) for line in attempts if 'function="divide"' in line]
        assert sorted(counts)[-2:] == [1, 2]

    look(test)


def test_a_workflow_is_shown_and_gets_a_signal():
    tasks = TaskQueue("jobs")

    @tasks.workflow
    async def approve() -> int:
        return (await tasks.current_job.wait_for("answer"))["amount"]

    async def test(site, _):
        user = await site.user("clerk", "read topic jobs", "write topic jobs")
        async with Background(site.engine, tasks):
            run = await approve.enqueue()
            shown = await until(user, f"/tasks/jobs/steps?id={run.id}", lambda body: body["steps"])
            assert [(step["name"], step["state"]) for step in shown["steps"]] == [
                ("answer", "waiting")
            ]
            body = {"id": run.id, "name": "answer", "value": {"amount": 2**62 + 1}}
            route = "POST /ui/api/tasks/jobs/signal"
            assert (await user(route, body)).status == 200
            assert await run.result() == 2**62 + 1
            assert (await user(route, body)).status == 409
            assert (await user(route, body | {"id": "jobs:none"})).status == 404

    look(test)
