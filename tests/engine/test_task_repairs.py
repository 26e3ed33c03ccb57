"""What an operator does to tasks on a bad day: replay, purge, reset, cancel, retry and dismiss."""

from __future__ import annotations

import asyncio
import random
from copy import copy
from functools import partial

import pytest

from aegis_cluster import Misuse, TaskCancelled, TaskExpired, TaskNotFound
from aegis_cluster.broker.subscriptions.tasks.store import RowStore
from aegis_cluster.client.tasks import listing, topic_scan
from aegis_cluster.client.tasks.watcher import TaskWatcher
from aegis_cluster.errors import SubscriptionNotFound
from aegis_cluster.wire.messages.tasks import SMALL_BYTES
from aegis_cluster.wire.partitioner import key_hash
from tests.engine.test_lost_messages import delete_records
from tests.engine.test_tasks import Gate, run, until_state, working  # noqa: F401
from tests.places import in_simulated_time

# ruff: noqa: F811 - the fixture `run` is imported

KEPT_AS = pytest.mark.parametrize("kept", [{}, {"dead_letter": "dead"}], ids=["parked", "letter"])


class Service:
    """A handler that fails while the service is down, and counts its concurrent calls."""

    def __init__(self):
        self.is_down = True
        self.calls = []
        self.running = 0
        self.most = 0

    async def __call__(self, job):
        self.calls.append((job.payload, job.is_last_attempt))
        if self.is_down:
            raise ConnectionError("it is down")
        self.running += 1
        self.most = max(self.most, self.running)
        await asyncio.sleep(0.3)
        self.running -= 1
        return job.payload


async def replay_all(queue):
    return await queue.replay_parked() + await queue.replay_dead_letters()


async def states(tasks):
    return [(await task.status()).state for task in tasks]


async def ids(engine, topic, state=None):
    return [status.id for status in await engine.list_tasks(topic, state)]


@in_simulated_time
@KEPT_AS
def test_replayed_tasks_keep_their_names_and_options_but_not_their_expiry(run, topic, kept):
    async def main(engine):
        service = Service()
        queue = engine.persistent_subscription(topic, "workers")
        async with working(engine, topic, service, concurrency=8, **kept):
            tasks = []
            for number in range(4):
                options = {"unique": "u", "max_deliveries": 1, "expires": 2}
                tasks.append(await engine.enqueue(topic, number, **options))
                assert (await tasks[-1].wait()).state == "failed"
            delayed = await engine.enqueue(topic, "later", unique="u", delay="1h")
            await asyncio.sleep(3)
            assert await replay_all(queue) == 4
            assert [(await task.wait()).attempts for task in tasks] == [2] * 4
            await asyncio.sleep(2)
            service.is_down = False
            assert await replay_all(queue) == 4
            assert [await task.result() for task in tasks] == [0, 1, 2, 3]
            assert await engine.enqueue(topic, "again", unique="u") == delayed
        assert service.most == 1
        assert [is_last for _, is_last in service.calls] == [True] * 12

    run(main, partitions=3)


@in_simulated_time
@pytest.mark.parametrize("call", ["result", "wait"])
def test_a_wait_continues_if_the_task_is_retried_before_its_failure_is_read(
    run, topic, monkeypatch, call
):
    async def fail_once(job):
        if job.delivery_count == 1:
            raise ValueError("." * SMALL_BYTES)
        await asyncio.sleep(1)
        return "done"

    async def main(engine):
        wait = TaskWatcher.wait

        async def wait_and_retry(watcher, key):
            view = await wait(watcher, key)
            await task.retry()
            return view

        async with working(engine, topic, fail_once):
            task = await engine.enqueue(topic, "job", max_deliveries=1)
            await until_state(task, "failed")
            await asyncio.sleep(3)  # notifications omit a large failure once that is on disk
            monkeypatch.setattr(TaskWatcher, "wait", wait_and_retry)
            result = await task.result() if call == "result" else (await task.wait()).result
        assert result == "done"

    run(main)


@in_simulated_time
def test_letters_whose_messages_are_gone_return_as_the_same_tasks(run, topic):
    async def main(engine):
        service = Service()
        async with working(engine, topic, service, concurrency=8, dead_letter="dead"):
            tasks = []
            for number in range(2):
                tasks.append(await engine.enqueue(topic, number, unique="u", max_deliveries=1))
                await tasks[-1].wait()
            while await engine.history(topic, 9):  # noqa: ASYNC110
                await asyncio.sleep(2)
            service.is_down = False
            await engine.alter_topic(topic, retention="1h")
            assert await engine.persistent_subscription(topic, "workers").replay_dead_letters() == 2
            assert [(await until_state(task, "succeeded")).result for task in tasks] == [0, 1]
        assert service.most == 1

    run(main, retention="5s", partitions=1)


@in_simulated_time
def test_cancelling_a_delayed_message_cancels_its_task(run, topic):
    async def main(engine):
        task = await engine.enqueue(topic, "old", unique="u", delay="1h")
        waiting = asyncio.ensure_future(task.wait())
        assert await ids(engine, topic, "delayed") == [task.id]
        assert await engine.cancel((await engine.list_delayed(topic))[0].id)
        assert (await engine.enqueue(topic, "new", unique="u")).is_new
        assert (await waiting).state == "cancelled"
        assert await ids(engine, topic, "cancelled") == [task.id]
        assert len(await ids(engine, topic)) == 2

    run(main)


@in_simulated_time
def test_a_raised_retention_saves_unique_tasks(run, topic):
    async def main(engine):
        task = await engine.enqueue(topic, 1, unique="u")
        await engine.alter_topic(topic, retention="30d")
        await asyncio.sleep(10)
        assert await engine.enqueue(topic, 2, unique="u") == task
        async with working(engine, topic):
            assert await task.result() == 1

    run(main, retention="5s")


@in_simulated_time
def test_those_who_wait_hear_that_their_tasks_were_removed(run, topic):
    async def main(engine):
        tasks = [await engine.enqueue(topic, 1, **naming) for naming in ({}, {"id": "a"})]
        await asyncio.sleep(2)
        await delete_records(engine, topic=topic)
        for task in tasks:
            with pytest.raises(TaskExpired, match="removed"):
                await task.result(timeout=60)

    run(main)


@in_simulated_time
@pytest.mark.parametrize("has_met_a_task", [False, True])
def test_a_reset_ends_the_tasks_that_it_skips_and_no_others(run, topic, has_met_a_task):
    async def main(engine):
        async with working(engine, topic):
            await (await engine.enqueue(topic, 0)).result() if has_met_a_task else None
            await asyncio.sleep(0.5)
        tasks = [await engine.enqueue(topic, 1, **n) for n in ({}, {"id": "a"}, {"unique": "u"})]
        delayed = await engine.enqueue(topic, 2, unique="v", delay="1h")
        waiting = asyncio.gather(*(task.wait() for task in tasks))
        await asyncio.sleep(1)
        await engine.persistent_subscription(topic, "workers").reset("latest")
        assert (await engine.enqueue(topic, 3, unique="u")).is_new
        assert await engine.enqueue(topic, 4, unique="v") == delayed
        assert [status.state for status in await waiting] == ["expired"] * 3
        assert set(await ids(engine, topic, "expired")) == {task.id for task in tasks}

    run(main)


@in_simulated_time
def test_unique_tasks_that_a_reset_runs_again_take_turns(run, topic):
    async def main(engine):
        service = Service()
        service.is_down = False
        async with working(engine, topic, service):
            tasks = []
            for number in range(3):
                tasks.append(await engine.enqueue(topic, number, unique="u"))
                await tasks[-1].result()
        await engine.persistent_subscription(topic, "workers").reset("earliest")
        async with working(engine, topic, service, concurrency=8):
            await asyncio.gather(*(task.result() for task in tasks))
        assert (len(service.calls), service.most) == (6, 1)

    run(main, partitions=3)


@in_simulated_time
def test_a_purge_cancels_all_that_waits_while_a_worker_runs(run, topic):
    gate = Gate()

    async def handler(job):
        assert job.payload not in ("retrying", "failed")
        return await gate(job)

    async def main(engine):
        queue = engine.persistent_subscription(topic, "workers")
        with pytest.raises(SubscriptionNotFound):
            await queue.purge()
        async with working(engine, topic, handler, retry_delay="10m"):
            failed = await engine.enqueue(topic, "failed", max_deliveries=1)
            await failed.wait()
            tasks = [await engine.enqueue(topic, "retrying")]
            await until_state(tasks[0], "retrying")
            running = await engine.enqueue(topic, "running", unique="u")
            await until_state(running, "running")
            namings = ({}, {"id": "a"}, {"unique": "u"})
            tasks += [await engine.enqueue(topic, "waiting", **naming) for naming in namings]
            delayed = await engine.enqueue(topic, "delayed", delay="1h")
            await engine.publish(topic, "plain")
            await engine.publish(topic, "plain and delayed", delay="1h")
            waiting = asyncio.gather(*(task.wait() for task in tasks))
            assert await queue.purge(delayed=False) == 5
            assert await states([delayed]) == ["delayed"]
            assert await queue.purge() == 2
            assert [status.state for status in await waiting] == ["cancelled"] * 4
            assert set(await ids(engine, topic, "cancelled")) == {t.id for t in (*tasks, delayed)}
            assert await states([failed, running]) == ["failed", "running"]
            following = await engine.enqueue(topic, "following", unique="u")
            gate.opened.set()
            assert [await running.result(), await following.result()] == ["running", "following"]
            assert await queue.purge() == 0
        assert gate.begun == ["running", "following"]
        assert sum((await queue.lag()).values()) == 0
        assert await engine.list_delayed(topic) == []

    run(main, partitions=2)


@in_simulated_time
def test_a_purge_without_workers_ends_tasks_that_nobody_has_read(run, topic):
    async def main(engine):
        queue = engine.persistent_subscription(topic, "workers")
        await queue.create()
        tasks = [await engine.enqueue(topic, 1, **n) for n in ({}, {"id": "a"}, {"unique": "u"})]
        await asyncio.sleep(1)
        assert await queue.purge() == 3
        for task in tasks:
            with pytest.raises(TaskCancelled):
                await task.result()
        await queue.reset("earliest")
        gate = Gate()
        gate.opened.set()
        async with working(engine, topic, gate):
            await (await engine.enqueue(topic, 2, unique="u", priority="low")).result()
        assert gate.begun == [2]

    run(main)


@in_simulated_time
def test_cancelling_by_key_spares_other_keys(run, topic):
    gate = Gate()

    async def handler(job):
        assert job.payload != "retrying"
        return await gate(job)

    async def main(engine):
        assert await engine.cancel_tasks(topic, key="a") == 0
        with pytest.raises(Misuse, match="key is None"):
            await engine.cancel_tasks(topic, key=None)
        async with working(engine, topic, handler, retry_delay="10m"):
            tasks = []
            for state in ("retrying", "running"):
                tasks.append(await engine.enqueue(topic, state, key="a"))
                await until_state(tasks[-1], state)
            others = []
            for naming in ({}, {"unique": "u"}, {"delay": 5}):
                tasks.append(await engine.enqueue(topic, "waiting", key="a", **naming))
                others.append(
                    await engine.enqueue(topic, "other", key="b", delay=naming.get("delay"))
                )
            assert await engine.cancel_tasks(topic, key="a") == 5
            assert await states(tasks) == ["cancelled"] * 5
            gate.opened.set()
            assert [await task.result() for task in others] == ["other"] * 3
            assert await engine.cancel_tasks(topic, key="a") == 0
        assert gate.begun == ["running", "other", "other", "other"]

    run(main, partitions=2)


@in_simulated_time
@KEPT_AS
@pytest.mark.parametrize("pause_s", [0, 3])
def test_one_failed_task_is_retried_and_another_dismissed(run, topic, kept, pause_s):
    async def main(engine):
        service = Service()
        queue = engine.persistent_subscription(topic, "workers")
        async with working(engine, topic, service, max_deliveries=1, **kept):
            tasks = [await engine.enqueue(topic, 1, **n) for n in ({"id": "a"}, {}, {})]
            retried, dismissed, left = tasks
            await asyncio.gather(*(task.wait() for task in tasks))
            await asyncio.sleep(pause_s)
            service.is_down = False
            assert await dismissed.dismiss()
            assert await retried.retry()
            assert await retried.result() == 1
            assert [await call() for call in (retried.retry, dismissed.retry)] == [False] * 2
            assert not await retried.dismiss()
            status = await dismissed.status()
            assert (status.state, status.error) == ("cancelled", "ConnectionError: it is down")
            assert await ids(engine, topic, "failed") == [left.id]
            await asyncio.sleep(2)
            assert len(await queue.parked()) + len(await queue.dead_letters()) == 1
            assert await queue.dismiss_parked() + await queue.dismiss_dead_letters() == 1
            assert await states([left]) == ["cancelled"]
            assert await replay_all(queue) == 0
            with pytest.raises(TaskNotFound):
                await engine.task(f"{topic}:none").retry()
        assert len(service.calls) == 4

    run(main)


@in_simulated_time
@KEPT_AS
def test_a_plain_message_is_dismissed(run, topic, kept):
    async def main(engine):
        queue = engine.persistent_subscription(topic, "workers")
        service = Service()
        async with working(engine, topic, service, max_deliveries=1, **kept):
            await engine.publish_many(topic, ["dismissed", "replayed"])
            await asyncio.sleep(3)
            parked = [
                entry for entry in await queue.parked() if entry.message.payload == "dismissed"
            ]
            letters = await queue.dismiss_dead_letters(
                lambda entry: entry.message.payload == "dismissed"
            )
            assert letters + await queue.dismiss_parked(parked) == 1
            service.is_down = False
            assert await replay_all(queue) == 1
            await asyncio.sleep(2)
        assert [payload for payload, _ in service.calls[2:]] == ["replayed"]

    run(main)


# ---- lists


async def paged(engine, topic, state, *, forgets, cancels=False):
    """Return the IDs of all pages. forgets: as if another process asked for each page."""
    listed = []
    while page := await engine.list_tasks(topic, state, 3, before=listed[-1] if listed else None):
        listed += [status.id for status in page]
        if forgets:
            engine.session.task_calls[topic].cursors.clear()
        if cancels:
            assert await engine.task(listed[-1]).cancel()
    return listed


@in_simulated_time
@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize("state", [None, "delayed", "waiting"])
def test_paging_goes_on_behind_a_task_that_has_left_the_list(run, topic, state, forgets):
    async def main(engine):
        waiting = [await engine.enqueue(topic, n, id=f"t{n}" if n % 2 else None) for n in range(7)]
        delayed = [await engine.enqueue(topic, n, delay="1h") for n in range(7)]
        await asyncio.sleep(1)
        whole = await ids(engine, topic, state)
        wanted = {None: waiting + delayed, "delayed": delayed, "waiting": waiting}[state]
        assert sorted(whole) == sorted(task.id for task in wanted)
        assert await paged(engine, topic, state, forgets=forgets, cancels=True) == whole

    run(main, partitions=3)


@in_simulated_time
def test_lists_by_state_are_complete_and_read_only_their_tasks(run, topic, monkeypatch):
    monkeypatch.setattr(listing, "PAGE", 2)
    monkeypatch.setattr(topic_scan, "SPANS_AT_ONCE", 2)
    monkeypatch.setattr("aegis_cluster.broker.delayed.task_rows.OUTCOMES_PASSED_AT_ONCE", 5)
    asked = []
    sight = listing.look_up_task
    monkeypatch.setattr(
        listing, "look_up_task", lambda *call: asked.append(call[1]) or sight(*call)
    )

    async def handler(job):
        assert job.payload != "failed"

    async def main(engine):
        kinds = ["failed", "succeeded", "cancelled", "succeeded", "expired"] * 5
        tasks = [
            await engine.enqueue(topic, kind, expires=0.1 if kind == "expired" else None)
            for kind in kinds
        ]
        for task in tasks[2::5]:
            await task.cancel()
        await asyncio.sleep(1)
        async with working(engine, topic, handler, max_deliveries=1, dead_letter="dead"):
            await asyncio.gather(*(task.wait() for task in tasks))
            for is_flushed in (False, True):
                await asyncio.sleep(3 * is_flushed)
                for state in sorted(set(kinds)):
                    wanted = [t.id for t, kind in zip(tasks, kinds, strict=True) if kind == state]
                    asked.clear()
                    assert sorted(await ids(engine, topic, state)) == sorted(wanted)
                    assert len(asked) == len(wanted) or not is_flushed
            assert await paged(engine, topic, "failed", forgets=True) == await ids(
                engine, topic, "failed"
            )
            with pytest.raises(TaskNotFound, match="cannot continue"):
                await engine.list_tasks(topic, before=f"{topic}:none")

    run(main, partitions=2)


@in_simulated_time
@KEPT_AS
@pytest.mark.parametrize("how", ["retry", "replay"])
def test_a_task_keeps_each_attempt_through_retries_and_a_purge(run, topic, kept, how):
    async def fail(job):
        raise ValueError(job.delivery_count)

    async def check(task, state, attempts):
        status = await task.status()
        assert (status.state, status.attempts) == (state, attempts)
        assert status.error == f"ValueError: {attempts}"
        errors = [attempt.error for attempt in status.history]
        assert errors == [f"ValueError: {number}" for number in range(1, attempts + 1)]

    async def main(engine):
        queue = engine.persistent_subscription(topic, "workers")
        task = await engine.enqueue(topic, 1, max_deliveries=2)
        for attempts in (2, 4):
            async with working(engine, topic, fail, **kept):
                await task.wait()
                await asyncio.sleep(15)  # its records are on disk by then
            await check(task, "failed", attempts)
            assert await (task.retry() if how == "retry" else replay_all(queue))
            await check(task, "waiting", attempts)
        await queue.purge()
        await check(task, "cancelled", 4)

    run(main)


# ---- renaming, and keys with the same hash


@in_simulated_time
@pytest.mark.parametrize("deletes", [False, True])
def test_a_renamed_queue_goes_on_beside_an_observer(run, topic, deletes):
    audited = []

    async def main(engine):
        gate = Gate()
        gate.opened.set()
        async with working(engine, topic, gate, name="old"):
            done = await engine.enqueue(topic, "done", unique="u")
            await done.result()
        await (await engine.enqueue(topic, "cancelled")).cancel()
        waiting = await engine.enqueue(topic, "waiting", unique="u")
        async with working(
            engine, topic, lambda job: audited.append(job.payload), name="audit", observer=True
        ):
            await asyncio.sleep(3)
        if deletes:
            await engine.persistent_subscription(topic, "old").delete()
        async with working(engine, topic, gate, name="new"):
            assert [await done.result(), await waiting.result()] == ["done", "waiting"]
            assert await (await engine.enqueue(topic, "again", unique="u")).result() == "again"
        assert gate.begun == ["done", "waiting", "again"]
        assert sorted(audited) == ["done", "waiting"]

    run(main, partitions=2)


@in_simulated_time
@pytest.mark.parametrize("name_between", ["old", "new"])
def test_a_queue_starts_at_once_on_a_topic_that_was_created_again(run, topic, name_between):
    async def main(engine):
        gate = Gate()
        gate.opened.set()

        async def run_task(payload, queue):
            task = await engine.enqueue(topic, payload, unique="u")
            async with working(engine, topic, gate, name=queue):
                assert await task.result() == payload

        await run_task("first", "old")
        await engine.delete_topic(topic)
        await engine.create_topic(topic)
        await run_task("second", name_between)
        await run_task("third", "old")
        assert gate.begun == ["first", "second", "third"]

    run(main)


COLLIDING = ("tenant-1f8a26bc", "tenant-2cdd4e16")


@in_simulated_time
@pytest.mark.parametrize("limit", [{"limit_per_key": 1}, {"rate_limit_per_key": "1/h"}], ids=str)
def test_keys_with_the_same_hash_have_their_own_limits(run, topic, limit, monkeypatch):
    monkeypatch.setattr("aegis_cluster.broker.subscriptions.key_ids.KEPT_MIN", 0)
    assert len({key_hash(key.encode()) for key in COLLIDING}) == 1

    async def main(engine):
        gate = Gate()
        queue = engine.persistent_subscription(topic, "workers")
        async with working(engine, topic, gate, concurrency=8, **limit):
            for number, key in enumerate((*COLLIDING, "other") * 2):
                await engine.enqueue(topic, key, key=key)
                await asyncio.sleep(1)
                await queue.update(max_deliveries=10 + number)  # the dispatcher starts over
            assert gate.begun == [*COLLIDING, "other"]

    run(main)


# ---- between coordinators and storage


@in_simulated_time
def test_late_and_repeated_messages_of_a_coordinator_change_nothing(run, place, topic, monkeypatch):
    """Each flush, lookup and part of a transfer is sent twice, and answered late."""
    rng = random.Random(0)
    call = RowStore.call

    def after_a_while(*work):
        place.world.scheduler.after(rng.randrange(600_000), *work)

    def twice_and_late(store, log, request, done, parts=()):
        after_a_while(call, store, log, copy(request), lambda _: None, parts)
        call(store, log, request, partial(after_a_while, done), parts)

    monkeypatch.setattr(RowStore, "call", twice_and_late)
    monkeypatch.setattr("aegis_cluster.broker.subscriptions.tasks.store.EVERY_MS", 0)

    async def client(engine):
        tasks = []
        for turn in range(4):
            tasks.append(await engine.enqueue(topic, turn, id=f"turn-{turn}"))
            await asyncio.sleep(rng.random())
        return tasks

    async def main(engine):
        gate = Gate()
        gate.opened.set()
        assert await (await engine.enqueue(topic, "cancelled", id="cancelled")).cancel()
        async with working(engine, topic, gate, concurrency=4):
            tasks = await asyncio.gather(*(client(engine) for _ in range(3)))
            for turn, same in enumerate(zip(*tasks, strict=True)):
                assert [await task.result() for task in same] == [turn] * 3
                assert sum(task.is_new for task in same) == 1
        assert sorted(gate.begun) == list(range(4))

    run(main)
