"""A task runs once, in one queue, and only its own ID finds it."""

import asyncio

import pytest

from aegis_cluster import Background, ConfigError, ResultExpired, TaskFailed, TaskQueue, Worker
from aegis_cluster.client.tasks import cancelling
from aegis_cluster.client.tasks.functions import summarize
from aegis_cluster.event import Event, EventStore
from tests.engine.test_lost_messages import delete_records, run, world  # noqa: F401
from tests.engine.test_tasks import Gate, until_state, working
from tests.engine.test_unfinished_work import start_after_expiry

# ruff: noqa: F811

SENT = []


@pytest.fixture(autouse=True)
def nothing_sent():
    SENT.clear()


async def send(job):
    SENT.append(job.payload)
    if job.payload == "bad" and "mended" not in SENT:
        raise LookupError("unknown domain")
    return job.payload


def queue(engine, name, **options):
    return engine.persistent_subscription("jobs", name, **options)


def test_tasks_belong_to_the_oldest_queue_whichever_meets_them_first(run):
    async def work(engine):
        await engine.create_topic("jobs")
        await queue(engine, "old").create()
        async with queue(engine, "young") as young:
            task = await engine.enqueue("jobs", 1)
            with pytest.raises(ConfigError, match="belong to the queue old"):
                await young.poll(timeout=5)
        await young.purge()
        async with working(engine, "jobs", name="old"):
            assert await task.result(timeout=30) == 1
        with pytest.raises(ConfigError, match="observer=True"):
            await queue(engine, "young").create()
        with pytest.raises(ConfigError, match="cannot be an observer"):
            await queue(engine, "old", observer=True).create()

    run(work)


def test_an_older_queue_does_not_answer_for_a_task_queue(run):
    tasks = TaskQueue("jobs")

    @tasks.task
    async def charge() -> str:
        return "charged"

    async def work(engine):
        await engine.create_topic("jobs")
        async with queue(engine, "audit") as audit:
            task = await charge.using(engine=engine).enqueue()
            with pytest.raises(ConfigError, match="belong to the queue workers"):
                await audit.poll(timeout=5)
        async with Background(engine, tasks):
            assert await task.result(timeout=30) == "charged"

    run(work)


@pytest.mark.parametrize("naming", [{}, {"id": "named"}], ids=str)
def test_an_observer_never_gets_a_cancelled_task(run, naming):
    async def work(engine):
        await engine.create_topic("jobs")
        await queue(engine, "audit", observer=True).create()
        async with working(engine, "jobs", result_ttl="1s"):
            await (await engine.enqueue("jobs", "done")).result()
        task = await engine.enqueue("jobs", "cancelled", **naming)
        await asyncio.sleep(2)
        assert await task.cancel()
        await engine.enqueue("jobs", "waiting")
        await asyncio.sleep(10)
        async with working(engine, "jobs", send, name="audit", observer=True):
            await asyncio.sleep(5)
        assert SENT == ["done", "waiting"]

    run(work)


@pytest.mark.parametrize("dead_letter", [None, "dead"])
@pytest.mark.parametrize(
    ("deletes", "names"),
    [(True, ["old"]), (True, ["new"]), (False, ["new"]), (False, ["new", "old"])],
    ids=str,
)
def test_the_next_queue_repeats_nothing_and_keeps_the_failed(run, deletes, names, dead_letter):
    options = {"max_deliveries": 1, "dead_letter": dead_letter}

    async def work(engine):
        await engine.create_topic("jobs")
        async with working(engine, "jobs", send, name="old", **options):
            bad, done = await engine.enqueue_many("jobs", ["bad", "done"])
            await done.result()
            await asyncio.sleep(2)
        if deletes:
            await queue(engine, "old").delete()
        for name in names:
            waiting = await engine.enqueue("jobs", name)
            async with working(engine, "jobs", send, name=name, **options):
                await waiting.result(timeout=30)
        assert ["bad", "done", *names] == SENT
        assert len(await queue(engine, names[-1]).parked()) == (dead_letter is None)
        if dead_letter and names[-1] == "old":
            assert len(await queue(engine, "old").dead_letters()) == 1
        SENT.append("mended")
        assert await bad.retry()
        async with working(engine, "jobs", send, name=names[-1], **options):
            assert await bad.result(timeout=30) == "bad"

    run(work)


def test_a_replay_by_the_previous_queue_does_not_move_a_task(run):
    options = {"max_deliveries": 1, "dead_letter": "dead"}

    async def work(engine):
        await engine.create_topic("jobs")
        async with working(engine, "jobs", send, name="old", **options):
            bad = await engine.enqueue("jobs", "bad", id="may")
            await asyncio.sleep(3)
        async with working(engine, "jobs", send, name="new", **options):
            await (await engine.enqueue("jobs", "other")).result(timeout=30)
        await queue(engine, "old").purge()
        assert await start_after_expiry(engine) == 2
        assert await queue(engine, "old").replay_dead_letters() == 1
        assert (await bad.status()).state == "failed"

    run(work)


@pytest.mark.parametrize("name", ["old", "new"])
def test_a_worker_of_plain_messages_repeats_none_either(run, name):
    async def work(engine):
        await engine.create_topic("jobs")
        async with working(engine, "jobs", send, name="old"):
            await engine.publish("jobs", 1)
            await asyncio.sleep(2)
            with pytest.raises(ConfigError, match="stop the workers of old"):
                async with working(engine, "jobs", send, name="new"):
                    pass
        if name == "old":
            await queue(engine, "old").delete()
        await engine.publish("jobs", 2)
        options = {"renamed_from": "old"} if name == "new" else {}
        if options:
            with pytest.raises(ConfigError, match="add renamed_from='old'"):
                async with working(engine, "jobs", send, name=name):
                    pass
        async with working(engine, "jobs", send, name=name, **options):
            await asyncio.sleep(2)
        assert SENT == [1, 2]

    run(work)


@pytest.mark.parametrize(
    ("handler", "says"),
    [(send, "stop the workers of old"), (print, "observer=True. If it replaces")],
)
def test_a_new_name_takes_no_tasks_from_running_workers(run, handler, says):
    async def work(engine):
        await engine.create_topic("jobs")
        async with working(engine, "jobs", send, name="old"):
            await (await engine.enqueue("jobs", 1)).result()
            with pytest.raises(ConfigError, match=says):
                async with working(engine, "jobs", handler, name="new"):
                    pass

    run(work)


def test_a_renamed_task_queue_keeps_its_functions_before_its_first_task(run):
    async def nothing() -> None:
        pass

    def declared(name, *functions):
        tasks = TaskQueue("jobs", name)
        for function in functions:
            tasks.task(nothing, name=function)
        return tasks

    async def work(engine):
        async with Background(engine, declared("old", "charge", "refund")):
            await asyncio.sleep(1)
        with pytest.raises(ConfigError, match="lacks its function 'refund'"):
            async with Background(engine, declared("new", "charge")):
                pass

    run(work)


def test_a_plan_misses_no_topic_that_the_deployment_creates(run):
    async def work(engine):
        (planner,) = Worker("jobs", "workers", send)._planners()
        (warning,) = (await planner.plan(engine)).warnings
        assert warning.startswith("The topic jobs does not exist.")
        planner.coming = frozenset(["jobs"])
        assert not (await planner.plan(engine)).warnings

    run(work)


def test_the_plan_of_an_unchanged_selection_of_events_is_empty(run):
    async def work(engine):
        store = EventStore(engine, partitions=1)
        await store.append("user-1", Event("Joined"))
        async with store.persistent_subscription("search", "user-*") as users:
            plan = await users._planners()[0].plan(engine)
        assert (plan.changes, plan.refusals) == ((), ())

    run(work)


def test_a_task_that_finishes_during_the_call_is_not_cancelled(run, monkeypatch):
    async def work(engine):
        async def late(*arguments, **options):
            gate.opened.set()
            await task.result(timeout=30)
            return await cancel(*arguments, **options)

        gate, cancel = Gate(), cancelling.cancel
        monkeypatch.setattr(cancelling, "cancel", late)
        await engine.create_topic("jobs")
        async with working(engine, "jobs", gate):
            task = await engine.enqueue("jobs", 1)
            assert not await task.cancel()

    run(work)


def test_a_sender_leaves_the_options_of_an_existing_queue(run):
    tasks = TaskQueue("jobs", max_deliveries=2)

    @tasks.task
    async def charge() -> None:
        pass

    async def work(engine):
        await engine.create_topic("jobs")
        await queue(engine, "workers", max_deliveries=9).create()
        await charge.using(engine=engine).enqueue()
        assert (await queue(engine, "workers").describe()).config.max_deliveries == 9

    run(work)


def test_a_summary_skips_running_attempts_and_says_where_it_has_stopped_counting(run):
    async def work(engine):
        await engine.create_topic("jobs")
        async with working(engine, "jobs", Gate(), concurrency=2):
            first, *_ = await engine.enqueue_many("jobs", range(3))
            await until_state(first, "running")
            await asyncio.sleep(2)
            summaries = await summarize(engine.session, "jobs", per_state=1)
        (summary,) = summaries.functions
        assert (summaries.incomplete, summary.counts["running"]) == (["running"], 1)
        assert summary.max_seconds is None

    run(work)


def test_a_task_stays_succeeded_without_its_result_message_or_queue(run):
    async def work(engine):
        await engine.create_topic("jobs")
        async with working(engine, "jobs", result_ttl="1s"):
            task = await engine.enqueue("jobs", 1)
            await task.result()
        await delete_records(engine)
        await queue(engine, "workers").delete()
        await asyncio.sleep(10)
        assert (await task.status()).state == "succeeded"
        with pytest.raises(ResultExpired):
            await engine.task(task.id).result()

    run(work)


@pytest.mark.parametrize("is_gone", [False, True])
@pytest.mark.parametrize(("payload", "state"), [("secret", "succeeded"), ("bad", "failed")])
def test_an_id_cannot_be_guessed(run, payload, state, is_gone):
    async def work(engine):
        await engine.create_topic("jobs")
        async with working(engine, "jobs", send, max_deliveries=1, dead_letter="dead"):
            other, task = await engine.enqueue_many("jobs", ["own", payload])
            await until_state(task, state)
            await asyncio.sleep(2)
        assert (await engine.list_tasks("jobs"))[0].id == task.id
        if is_gone:
            await delete_records(engine)
        place, _, seal = task.id.rpartition(".")
        assert len(seal) == 32
        assert (await engine.task(task.id).status()).state == state
        for guess in (place, f"{place}.{other.id.rpartition('.')[2]}"):
            assert (await engine.task(guess).status()).state == "unknown"

    run(work)


def family(**options):
    tasks = TaskQueue("jobs", **options)
    working_now = set()

    @tasks.task
    async def child(number: int):
        SENT.append(number)
        return number, len(working_now)

    @tasks.task
    async def parent(number: int):
        result = await (await child.using(key="ann").enqueue(number)).result()
        working_now.add(number)
        await asyncio.sleep(1)
        result.append(len(working_now))
        working_now.remove(number)
        return result

    return tasks, parent.using(key="ann")


def test_a_task_that_waits_for_a_subtask_lends_its_slot(run):
    tasks, parent = family()

    async def work(engine):
        async with Background(engine, tasks):
            handles = [await parent.enqueue(number) for number in range(3)]
            assert [await it.result(timeout=30) for it in handles] == [[n, 0, 1] for n in range(3)]

    run(work)


@pytest.mark.parametrize(
    "options",
    [{"limit": 1}, {"limit_per_key": 1}, {"ordered": True}, {"max_in_flight": 1}],
    ids=str,
)
def test_a_wait_that_a_limit_makes_endless_fails_at_once(run, options):
    tasks, parent = family(**options)

    async def work(engine):
        async with Background(engine, tasks):
            with pytest.raises(TaskFailed, match=f"attempt 1.*{next(iter(options))}=.*spawn"):
                await (await parent.enqueue(7)).result(timeout=30)
            await asyncio.sleep(5)
        assert SENT == [7]

    run(work)


def test_a_limit_does_not_hinder_a_wait_for_a_task_of_another_topic(run):
    async def work(engine):
        async def order(job):
            return await (await engine.enqueue("labels", job.payload, delay=1)).result()

        for topic in ("jobs", "labels"):
            await engine.create_topic(topic)
        async with working(engine, "jobs", order, limit=1), working(engine, "labels"):
            assert await (await engine.enqueue("jobs", 7)).result(timeout=30) == 7

    run(work)


def test_a_worker_may_return_a_tuple(run):
    async def work(engine):
        await engine.create_topic("jobs")
        async with working(engine, "jobs", lambda job: (1, {"a": (2, 3)})):
            assert await (await engine.enqueue("jobs", 0)).result() == [1, {"a": [2, 3]}]

    run(work)
