"""Tasks in use: handles, cancellation, expiry, priorities, limits and unique names."""

from __future__ import annotations

import asyncio
import pickle
from collections import Counter
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from aegis_cluster import (
    Background,
    ConfigError,
    MessageTooLarge,
    Misuse,
    RequestTimeout,
    ResultExpired,
    ResultTimeout,
    Schedule,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    TaskNotFound,
    TopicNotFound,
    Worker,
)
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.broker.subscriptions import dispatcher
from aegis_cluster.client.tasks import listing
from aegis_cluster.client.tasks.calls import TaskClient
from aegis_cluster.client.tasks.values import Values
from tests.engine.outbox_batches import hold_outbox_batches
from tests.places import everywhere, in_simulated_time


def now():
    return asyncio.get_running_loop().time()


async def echo(job):
    return job.payload


async def until_state(task, state):
    while (status := await task.status()).state != state:  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return status


@asynccontextmanager
async def working(engine, topic, handler=echo, name="workers", **options):
    async with Background(engine, Worker(topic, name, handler, **options), grace=0):
        yield


class Gate:
    """A handler that notes each payload, and returns it once the gate is open."""

    def __init__(self):
        self.begun = []
        self.opened = asyncio.Event()

    async def __call__(self, job):
        self.begun.append(job.payload)
        await self.opened.wait()
        return job.payload


@pytest.fixture
def run(engine_run, topic):
    def with_topic(main, **options):
        async def prepared(engine):
            await engine.create_topic(topic, **options)
            await main(engine)

        engine_run(prepared)

    return with_topic


# ---- handles


@everywhere
def test_any_process_gets_the_result_by_the_id(run, place, topic):
    async def report(job):
        await job.progress({"done": 1})
        return {"month": job.payload["month"], "sum": Decimal("1.50"), "id": job.task_id}

    async def main(engine):
        task = await engine.enqueue(topic, {"month": 5}, priority="high", unique="may")
        plain = await engine.enqueue(topic, {"month": 6}, key="k", headers={"by": "ann"})
        assert [(await handle.status()).state for handle in (task, plain)] == ["waiting", "waiting"]
        async with working(engine, topic, report):
            assert await task.result(timeout="30s") == {
                "month": 5,
                "sum": Decimal("1.50"),
                "id": task.id,
            }
            assert (await engine.task(plain.id).result())["id"] == plain.id
        assert not await engine.task(task.id).cancel()
        status = await engine.task(plain.id).status()
        assert (status.state, status.attempts, status.progress) == ("succeeded", 1, {"done": 1})
        assert (status.payload, status.key, status.headers) == ({"month": 6}, "k", {"by": "ann"})
        assert status.enqueued_at
        assert status.started_at <= status.finished_at
        assert (await task.status()).priority == "high"

    run(main, partitions=3)


def test_a_failed_task_has_each_attempt_and_its_last_error(run, topic):
    async def fail(job):
        raise KeyError(f"try {job.delivery_count} {job.is_last_attempt}")

    async def main(engine):
        async with working(engine, topic, fail, max_deliveries=2, dead_letter=f"{topic}.dead"):
            task = await engine.enqueue(topic, 1, max_deliveries=3, retry_delay="20ms")
            with pytest.raises(TaskFailed, match="attempt 3") as raised:
                await task.result()
            error = pickle.loads(pickle.dumps(raised.value))
            assert (error.error, error.error_class) == (
                "KeyError: 'try 3 True'",
                "builtins.KeyError",
            )
            assert "in fail" in error.traceback
            errors = [attempt.error for attempt in (await task.status()).history]
            assert errors == [f"KeyError: 'try {n} {n == 3}'" for n in (1, 2, 3)]

    run(main)


@in_simulated_time
@pytest.mark.parametrize("options", [{}, {"dead_letter": "dead"}])
@pytest.mark.parametrize("naming", [{}, {"id": "mine"}])
def test_a_replay_runs_a_failed_task_again(run, topic, options, naming):
    async def second_time(job):
        assert job.delivery_count > 1
        return "at last"

    async def main(engine):
        queue = engine.persistent_subscription(topic, "workers")
        async with working(engine, topic, second_time, max_deliveries=1, **options):
            task = await engine.enqueue(topic, 1, **naming)
            assert (await task.wait()).state == "failed"
            await asyncio.sleep(3)
            assert await queue.replay_parked() + await queue.replay_dead_letters() == 1
            assert await task.result() == "at last"

    run(main)


@in_simulated_time
@pytest.mark.parametrize("naming", [{}, {"delay": 1}, {"id": "order 5"}])
def test_unknown_succeeded_and_waiting_are_three_answers(run, topic, naming):
    async def main(engine):
        task = await engine.enqueue(topic, "x", **naming)
        await asyncio.sleep(5)
        assert (await task.status()).state == "waiting"
        with pytest.raises(ResultTimeout):
            await task.result(timeout=1)
        async with working(engine, topic, result_ttl="10s"):
            assert await task.result() == "x"
        await asyncio.sleep(8)
        assert await engine.task(task.id).result(timeout=0) == "x"
        await asyncio.sleep(3)
        assert (await task.status()).state == "succeeded"
        with pytest.raises(ResultExpired, match="no longer kept"):
            await engine.task(task.id).result()
        log = engine.cluster.metadata.topic(topic).identity
        others = ["", "nonsense", "gone:1.2.00000000", f"{topic}:other", f"{topic}:\ud800"]
        others += [f"{topic}:{log}.{offset}.00000000" for offset in (0, 99)]
        for unknown in map(engine.task, [*others, f"{topic}:9999.0.00000000"]):
            assert (await unknown.status()).state == "unknown"
            for call in (unknown.result, unknown.cancel):
                with pytest.raises(TaskNotFound):
                    await call()

    run(main, partitions=1)


@in_simulated_time
def test_waiting_for_many_results_does_not_poll(run, topic, monkeypatch):
    asked, ask = [], TaskClient.ask
    monkeypatch.setattr(TaskClient, "ask", lambda *a, **k: asked.append(a[1]) or ask(*a, **k))

    async def main(engine):
        gate = Gate()
        async with working(engine, topic, gate, concurrency=50):
            tasks = await engine.enqueue_many(topic, range(1_200))
            results = asyncio.gather(*(task.result() for task in tasks))
            await asyncio.sleep(3)
            asked.clear()
            await asyncio.sleep(30)
            assert len(asked) <= 2
            gate.opened.set()
            assert await results == list(range(1_200))

    run(main)


def test_results_of_any_size_or_kind_end_their_tasks(run, topic):
    returned = {"large": b"x" * 3_000_000, "too large": b"x" * 4_000_001, "odd": object()}
    calls = Counter()

    async def handler(job):
        calls[job.payload] += 1
        return returned[job.payload]

    async def main(engine):
        async with working(engine, topic, handler, concurrency=5):
            *large, too_large, odd = await engine.enqueue_many(topic, ["large", *returned])
            assert (
                await asyncio.gather(*(handle.result() for handle in large))
                == [returned["large"]] * 2
            )
            assert "MessageTooLarge" in (await too_large.wait()).error
            assert "UnsupportedPayload" in (await odd.wait()).error
        assert calls == {"large": 2, "too large": 1, "odd": 1}
        delayed = await engine.enqueue(topic, returned["large"], delay="1h")
        assert (await engine.task(delayed.id).status()).payload == returned["large"]

    run(main, max_message_size="4MB")


def test_a_consumer_without_a_handler_stores_a_result(run, topic):
    async def main(engine):
        first, second, third = await engine.enqueue_many(topic, [1, 2, 3])
        await engine.publish(topic, 4)
        async with engine.persistent_subscription(topic, "workers") as jobs:
            got = [await anext(jobs) for _ in range(4)]
            got.sort(key=lambda job: job.payload)
            assert [job.task_id for job in got] == [first.id, second.id, third.id, None]
            assert await third.cancel()
            assert [job.is_cancelled for job in got] == [False, False, True, False]
            await got[0].ack(result="one")
            await jobs.ack(got[1:])
        assert [await first.result(), await second.result()] == ["one", None]
        assert (await third.status()).state == "cancelled"

    run(main)


@in_simulated_time
def test_a_task_whose_worker_never_answers_fails(run, topic):
    async def main(engine):
        task = await engine.enqueue(topic, 1, max_deliveries=2)
        async with engine.persistent_subscription(topic, "workers", ack_timeout=1) as jobs:
            assert [(await anext(jobs)).delivery_count for _ in range(2)] == [1, 2]
            status = await task.wait()
        assert (status.state, len(status.history)) == ("failed", 2)
        assert "without a result" in status.error

    run(main)


@in_simulated_time
def test_a_task_has_its_own_time_limit(run, topic):
    async def slow(job):
        return await asyncio.sleep(5, "late")

    async def main(engine):
        async with working(engine, topic, slow, time_limit=1):
            longer = await engine.enqueue(topic, 1, time_limit="6s")
            usual = await engine.enqueue(topic, 2, max_deliveries=1)
            assert await longer.result() == "late"
            assert "time_limit of 1s" in (await usual.wait()).error

    run(main)


def test_wrong_calls_say_what_is_allowed(run, topic):
    async def main(engine):
        wrong = {"priority": 1, "unique": "", "id": "1.2.0000000a", "max_deliveries": 0}
        for name, value in {**wrong, "expires": datetime(2030, 1, 1)}.items():  # noqa: DTZ001
            with pytest.raises(ConfigError, match=name):
                await engine.enqueue(topic, 1, **{name: value})
        with pytest.raises(Misuse, match="did you mean priority"):
            await engine.enqueue(topic, 1, prority="high")
        for naming in ({}, {"unique": "x"}):
            with pytest.raises(TopicNotFound):
                await engine.enqueue("missing", 1, **naming)
            with pytest.raises(MessageTooLarge):
                await engine.enqueue(topic, b"x" * 2_000_000, **naming)
        for rate in (100, "100", "0/s", "1/0s", "1.5/s", "1/M"):
            with pytest.raises(ConfigError, match="100/m"):
                Worker(topic, "workers", echo, rate_limit=rate)

    run(main)


def test_tasks_end_with_their_topic(run, topic):
    async def main(engine):
        tasks = [await engine.enqueue(topic, 1), await engine.enqueue(topic, 2, unique="u")]
        waiting = asyncio.gather(*(task.result() for task in tasks), return_exceptions=True)
        await tasks[1].status()
        await engine.delete_topic(topic)
        await engine.create_topic(topic)
        assert [type(error) for error in await waiting] == [TaskNotFound] * 2
        again = await engine.enqueue(topic, 3, unique="u")
        async with working(engine, topic):
            assert await again.result() == 3

    run(main)


# ---- cancelling and expiry


@in_simulated_time
@pytest.mark.parametrize("naming", [{}, {"unique": "u"}, {"delay": "3s"}])
@pytest.mark.parametrize("has_queue", [False, True])
def test_a_task_that_is_cancelled_before_its_start_never_runs(run, topic, naming, has_queue):
    async def main(engine):
        gate = Gate()
        gate.opened.set()
        if has_queue:
            async with working(engine, topic):
                await (await engine.enqueue(topic, "first")).result()
        task = await engine.enqueue(topic, "cancelled", **naming)
        waiting = asyncio.ensure_future(task.wait())
        assert (await task.status()).state == ("delayed" if "delay" in naming else "waiting")
        assert await engine.task(task.id).cancel()
        assert await task.cancel()
        assert (await waiting).state == "cancelled"
        assert await engine.count_delayed() == [] or "unique" in naming
        await asyncio.sleep(5)
        queue = engine.persistent_subscription(topic, "workers")
        for _ in range(2):
            async with working(engine, topic, gate):
                await (await engine.enqueue(topic, "last", priority="low")).result()
            assert sum((await queue.lag()).values()) == 0
            await queue.reset("earliest")
        assert "cancelled" not in gate.begun
        with pytest.raises(TaskCancelled):
            await task.result()

    run(main)


@everywhere
def test_a_running_task_is_interrupted(run, topic):
    async def main(engine):
        gate = Gate()
        async with working(engine, topic, gate, limit=1):
            task, other = await engine.enqueue_many(topic, ["stopped", "next"], ["k", "k"])
            assert (await until_state(task, "running")).history[0].worker
            assert await task.cancel()
            await until_state(other, "running")
            gate.opened.set()
            assert await other.result() == "next"
        status = await task.status()
        assert (status.state, status.attempts, gate.begun) == ("cancelled", 1, ["stopped", "next"])

    run(main)


@in_simulated_time
def test_a_cancelled_retry_frees_its_key(run, topic):
    async def handler(job):
        return 1 / job.payload

    async def main(engine):
        async with working(engine, topic, handler, ordered=True, retry_delay="10m"):
            bad, good = await engine.enqueue_many(topic, [0, 2], ["k", "k"])
            assert "ZeroDivisionError" in (await until_state(bad, "retrying")).error
            assert await bad.cancel()
            assert await good.result(timeout=5) == 0.5

    run(main)


@in_simulated_time
@pytest.mark.parametrize("naming", [{}, {"unique": "u"}])
def test_a_task_expires_with_and_without_a_worker(run, topic, naming):
    async def main(engine):
        begun = now()
        watched = await engine.enqueue(topic, "watched", expires=2, **naming)
        with pytest.raises(TaskExpired, match="before its expiry"):
            await watched.result()
        assert 1.9 < now() - begun < 3
        unseen = await engine.enqueue(topic, "unseen", expires=2, **naming)
        await asyncio.sleep(3)
        gate = Gate()
        async with working(engine, topic, gate, rate_limit="1/h"):
            running = await engine.enqueue(topic, "running", expires=2, priority="low", **naming)
            await asyncio.sleep(4)
            assert (await running.status()).state == "running"
            gate.opened.set()
            assert await running.result() == "running"
        status = await unseen.status()
        assert (status.state, status.attempts, gate.begun) == ("expired", 0, ["running"])

    run(main)


@in_simulated_time
def test_retention_spares_tasks_that_have_no_queue_yet(run, topic):
    async def main(engine):
        task = await engine.enqueue(topic, 1)
        unique = await engine.enqueue(topic, 2, unique="u")
        await asyncio.sleep(20)
        assert [(await handle.status()).state for handle in (task, unique)] == ["waiting"] * 2
        assert not (await engine.enqueue(topic, 3, unique="u")).is_new

    run(main, retention="5s")


# ---- priorities and limits


def test_priorities_come_first_and_then_keys_take_turns(run, topic):
    async def main(engine):
        gate = Gate()
        gate.opened.set()
        last = await engine.enqueue(topic, "low", priority="low")
        await engine.enqueue_many(topic, ["hog"] * 30, ["hog"] * 30)
        await engine.enqueue_many(topic, ["small"] * 2, ["small"] * 2)
        await engine.enqueue(topic, "high", priority="high")
        async with working(engine, topic, gate):
            await last.result()
        assert gate.begun[0] == "high"
        assert gate.begun[-1] == "low"
        assert Counter(gate.begun[1:5]) == {"hog": 2, "small": 2}

    run(main, partitions=4)


@in_simulated_time
def test_an_urgent_task_passes_a_backlog_of_plain_messages(run, topic, monkeypatch):
    monkeypatch.setattr(dispatcher, "SUBSCRIPTION_READY_MAX", 10)

    async def slow(job):
        await asyncio.sleep(0.5)

    async def main(engine):
        for _ in range(3):
            await engine.publish_many(topic, [b"x" * 1_000] * 3_000)
        async with working(engine, topic, slow):
            await asyncio.sleep(2)
            await (await engine.enqueue(topic, 1, priority="high")).result(timeout=10)

    run(main, partitions=1)


@in_simulated_time
@pytest.mark.parametrize("send", ["publish", "enqueue"])
def test_limits_hold_across_workers_and_cost_no_attempt(run, place, topic, send):
    running, most, starts = Counter(), Counter(), []

    async def call(job):
        starts.append((now(), job.key, job.delivery_count))
        for counted in (job.key, "all"):
            running[counted] += 1
            most[counted] = max(most[counted], running[counted])
        await asyncio.sleep(0.3)
        running.subtract([job.key, "all"])

    async def main(engine):
        limits = {
            "limit": 5,
            "limit_per_key": 2,
            "rate_limit": "12/2s",
            "rate_limit_per_key": "5/2s",
        }
        for key in "aaaaaaaaaaaaaaaaaaaabbbbbbbbbbcccccddddd":
            await getattr(engine, send)(topic, 1, key=key)
        async with (
            place.new_engine() as other,
            working(engine, topic, call, concurrency=4, **limits),
            working(other, topic, call, concurrency=4),
        ):
            await asyncio.sleep(1.5)
            described = await engine.persistent_subscription(topic, "workers").describe()
            assert described.limits == ("rate_limit",)
            assert described.held == 0
            await asyncio.sleep(10)
        assert len(starts) == 40
        assert {count for _, _, count in starts} == {1}
        assert most["all"] == 5
        assert max(most[key] for key in "abcd") == 2
        for keys, count in (("abcd", 12), ("a", 5), ("b", 5)):
            times = [at for at, key, _ in starts if key in keys]
            assert min(b - a for a, b in zip(times, times[count:], strict=False)) >= 2

    run(main)


@in_simulated_time
def test_a_rate_limit_survives_its_workers_and_cancelled_tasks_do_not_use_it(run, topic):
    async def main(engine):
        tasks = await engine.enqueue_many(topic, range(6), ["k"] * 6)
        assert await tasks[0].cancel()
        assert await tasks[1].cancel()
        async with working(engine, topic, rate_limit="3/m"):
            await tasks[4].result(timeout=5)
        begun = now()
        await asyncio.sleep(20)
        async with working(engine, topic):
            await tasks[5].result()
        assert 59 < now() - begun < 62

    run(main)


# ---- unique names and chosen IDs


def test_one_task_waits_for_each_name_beside_the_running_one(run, topic):
    async def main(engine):
        firsts = await asyncio.gather(*(engine.enqueue(topic, 1, unique="u") for _ in range(5)))
        assert len(set(firsts)) == 1
        assert sum(task.is_new for task in firsts) == 1
        gate = Gate()
        async with working(engine, topic, gate, concurrency=5):
            await until_state(firsts[0], "running")
            second = await engine.enqueue(topic, 2, unique="u")
            assert second != firsts[0]
            assert await engine.enqueue(topic, 3, unique="u") == second
            await until_state(await engine.enqueue(topic, 4, unique="other"), "running")
            assert (await second.status()).state == "waiting"
            gate.opened.set()
            assert await second.result() == 2
            assert await (await engine.enqueue(topic, 5, unique="u")).result() == 5
        assert gate.begun == [1, 4, 2, 5]

    run(main, partitions=1)


@in_simulated_time
def test_a_chosen_id_is_enqueued_once(run, topic):
    async def main(engine):
        gate = Gate()
        gate.opened.set()
        async with working(engine, topic, gate):
            for payload in range(3):
                task = await engine.enqueue(topic, payload, id="order/5")
                assert (task.id, task.is_new) == (f"{topic}:order/5", payload == 0)
                assert await task.result() == 0
                await asyncio.sleep(3)
        assert gate.begun == [0]

    run(main)


@in_simulated_time
def test_a_schedule_skips_ticks_while_its_task_is_unfinished(run, place, topic):
    spans = []

    async def slow(job):
        begun = now()
        await asyncio.sleep(2.5)
        spans.append((begun, job.task_id, job.timestamp))

    async def main(engine):
        schedule = Schedule(topic, "refresh", every=1, overlap="skip")
        other = place.new_engine()
        async with other, Background(other, schedule), Background(engine, schedule):
            await asyncio.sleep(5)
            assert len(await engine.list_tasks(topic)) == 1
            async with working(engine, topic, slow, concurrency=5):
                await asyncio.sleep(12.5)
        gaps = [b[0] - a[0] for a, b in zip(spans, spans[1:], strict=False)]  # noqa: RUF007
        assert len(spans) >= 3
        assert all(2.5 <= gap < 3.7 for gap in gaps)
        assert all(id == f"{topic}:refresh@{round(at.timestamp() * 1000)}" for _, id, at in spans)

    run(main)


# ---- queues, lists and values


@in_simulated_time
def test_one_queue_keeps_the_states_and_passes_them_on_when_it_is_deleted(run, topic):
    async def main(engine):
        seen = Gate()
        seen.opened.set()
        async with working(engine, topic, name="first"):
            done = await engine.enqueue(topic, "done")
            await done.result()
            async with working(engine, topic, seen, name="audit", observer=True):
                await asyncio.sleep(2)
        assert seen.begun == ["done"]
        for old, new in (("first", "second"), ("second", "first")):
            cancelled, task = await engine.enqueue_many(topic, ["cancelled", new])
            await cancelled.cancel()
            await engine.persistent_subscription(topic, old).delete()
            async with working(engine, topic, seen, name=new):
                assert await task.result() == new
        assert "cancelled" not in seen.begun

    run(main)


@in_simulated_time
def test_tasks_are_listed_by_state_and_in_pages(run, topic):
    async def handler(job):
        await asyncio.sleep(1_000 * (job.payload == "running"))
        assert job.payload not in ("failed", "retrying")

    async def main(engine):
        assert await engine.list_tasks(topic) == []
        async with working(engine, topic, handler, retry_delay="10m"):
            await engine.publish(topic, "no task")
            for state in ("succeeded", "failed", "retrying", "running", "waiting", "cancelled"):
                task = await engine.enqueue(topic, state, max_deliveries=1 + (state != "failed"))
                await asyncio.sleep(2)
            await task.cancel()
            await engine.enqueue(topic, "delayed", at=datetime.now(UTC) + timedelta(days=1_000))
            await asyncio.sleep(1)
            listed = await engine.list_tasks(topic)
            states = [
                "delayed",
                "cancelled",
                "waiting",
                "running",
                "retrying",
                "failed",
                "succeeded",
            ]
            assert (
                [listed_task.state for listed_task in listed]
                == [message.payload for message in listed]
                == states
            )
            for status in listed:
                assert [
                    listed_task.id for listed_task in await engine.list_tasks(topic, status.state)
                ] == [status.id]
            page = await engine.list_tasks(topic, limit=2, before=listed[1].id)
            assert [listed_task.state for listed_task in page] == states[2:4]

    run(main, partitions=3)


@in_simulated_time
@pytest.mark.parametrize("options", [{"id": "a"}, {"unique": "a"}, {"delay": "1h"}], ids=str)
@pytest.mark.parametrize("starts_worker", [False, True])
def test_a_task_is_listed_once_it_is_acknowledged(run, topic, monkeypatch, options, starts_worker):
    async def main(engine):
        hold_outbox_batches(monkeypatch, 5)
        tasks = [await engine.enqueue(topic, 1), await engine.enqueue(topic, 2, **options)]
        async with background_tasks(
            *[Worker(topic, "w", echo).run(engine) for _ in range(starts_worker)]
        ):
            await asyncio.sleep(2)  # the worker asks for the task table
            assert {listed_task.id for listed_task in await engine.list_tasks(topic)} == {
                listed_task.id for listed_task in tasks
            }

    run(main)


@in_simulated_time
def test_a_listing_fails_rather_than_leave_out_a_task(run, topic, monkeypatch):
    async def main(engine):
        hold_outbox_batches(monkeypatch, 60)
        await engine.enqueue(topic, 1, id="a")
        with pytest.raises(RequestTimeout):
            await engine.list_tasks(topic, timeout=5)

    run(main)


@in_simulated_time
def test_all_overdue_tasks_are_listed_as_waiting(run, topic, monkeypatch):
    monkeypatch.setattr(listing, "PAGE", 2)

    async def main(engine):
        hold_outbox_batches(monkeypatch, 60, from_outbox=False)
        ids = [(await engine.enqueue(topic, 1, id=name)).id for name in "abcde"]
        await engine.enqueue(topic, 1, delay="1h")
        await asyncio.sleep(1)
        assert [listed_task.id for listed_task in await engine.list_tasks(topic, "waiting")] == ids

    run(main)


@in_simulated_time
def test_a_task_that_is_cancelled_at_once_leaves_no_delayed_message(run, topic, monkeypatch):
    async def main(engine):
        await engine.enqueue(topic, "creates the task table")
        hold_outbox_batches(monkeypatch, 1)
        task = await engine.enqueue(topic, 1, delay="1h")
        assert await task.cancel()
        await asyncio.sleep(5)
        assert await engine.list_delayed(topic) == []

    run(main)


@in_simulated_time
def test_values_are_stored_awaited_and_counted(run, topic):
    async def main(engine):
        values = Values(engine.session, topic)
        final = asyncio.ensure_future(values.wait("a"))
        await values.store("a", b"begun", ttl=10, is_final=False)
        assert await values.wait("a", unlike=None) == b"begun"
        await asyncio.sleep(3)
        assert not final.done()
        await values.store("a", b"x" * 5_000, ttl=10, is_sealed=True)
        await asyncio.sleep(3)
        await values.store("a", b"late", ttl=10)
        assert await final == await values.load("a") == await values.wait("a") == b"x" * 5_000
        await asyncio.sleep(8)
        assert await values.load("a") is None
        for _ in range(2):
            counts = [values.count("c", member, ttl=None) for member in "xyzx"]
            assert await asyncio.gather(*counts) == [1, 2, 3, 1]
            await asyncio.sleep(3)
            assert await values.count("c", "y", ttl=None) == 2
            assert await values.counted("c") == 3
            await values.delete("c")
            assert await values.counted("c") == 0

    run(main)
