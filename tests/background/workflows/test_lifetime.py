"""What a waiting run costs, and how it ends if its message is removed."""

import asyncio

import pytest

from aegis_cluster import Background, Postpone, TaskExpired, TaskFailed, TaskQueue
from aegis_cluster.broker.subscriptions.workflows.keeper import WorkflowKeeper
from aegis_cluster.monitoring.consumer_collector import collector_of
from aegis_cluster.monitoring.states import summary_of
from tests.background.workflows.test_incidents import play

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]

RETRIES = {"max_deliveries": 1, "retry_delay": 0}


@pytest.mark.parametrize("dead_letter", [None, "dead"])
def test_no_wait_counts_as_an_attempt_after_a_retry(dead_letter):
    async def test(site):
        fences = []

        async def flow(job, _):
            fences.append(job.lock.count)
            if len(fences) == 1:
                raise Postpone(0.1)
            for attempt in (1, 2, 3):
                await job.wait_for("go")
                await job.sleep("pause", 1)
                if attempt not in site.ran:
                    site.ran.append(job.delivery_count)
                    assert attempt == 3

        site.start(flow, dead_letter=dead_letter, **RETRIES)
        task = await site.enqueue()
        for attempt in (1, 2, 3):
            await asyncio.sleep(3)
            status = await task.status()
            assert (status.state, status.attempts) == ("waiting", attempt - 1)
            await task.signal("go")
            assert (await task.wait(30)).attempts == attempt
            await asyncio.sleep(3)
            if attempt < 3 and not dead_letter:
                (parked,) = await site.engine.persistent_subscription("runs", "workers").parked()
                assert parked.delivery_count == attempt
            assert await task.retry() == (attempt < 3)
        assert site.ran == [1, 2, 3]
        assert fences == sorted(set(fences))

    play(test, nodes=1)


@pytest.mark.parametrize("cause", ["size", "compaction"])
def test_a_run_whose_message_is_removed_expires_and_wakes_its_parent(cause):
    async def test(site):
        engine = site.engine
        limit = {"retention_bytes": 8_000} if cause == "size" else {"cleanup": "compact"}
        await engine.create_topic("labels", partitions=1, **limit)
        labels = TaskQueue("labels")

        @labels.task
        async def label() -> None:
            await labels.current_job.step("print", site.note, "print")
            await labels.current_job.sleep("drying", 120 if cause == "compaction" else "1d")

        @labels.task
        async def other(filler: str) -> None:
            pass

        async def flow(job, _):
            await job.join([await job.spawn("label", label.using(key="one"))])

        site.start(flow)
        async with Background(engine, labels):
            parent = await site.enqueue()
            await site.until("print")
            for _ in range(60):
                await (await other.using(key="one").enqueue("x" * 1_000)).result()
        async with Background(engine, labels):  # which has no copy of the message
            with pytest.raises(TaskFailed, match="TaskExpired"):
                await parent.result(150)
            with pytest.raises(TaskExpired):
                await engine.task((await parent.steps())[0].child).result(10)
            assert not any(
                (await engine.persistent_subscription("labels", "workers").lag()).values()
            )
        assert site.ran == ["print"]

    play(test, nodes=1)


def test_a_sleeping_run_adds_nothing_to_the_age_of_a_backlog():
    async def test(site):
        async def flow(job, _):
            await job.sleep("pause", "1d")

        async def lag():
            async with collector_of(site.engine.session) as collector:
                (summary,) = map(summary_of, (await collector.take()).observed)
            return summary.lag, summary.lag_seconds

        worker = site.start(flow)
        await site.enqueue(key="one")
        await asyncio.sleep(40)
        assert await lag() == (1, 0)
        worker.kill()
        await asyncio.sleep(10)
        await site.enqueue(key="one")
        await asyncio.sleep(10)
        assert await lag() == (2, pytest.approx(10, abs=2))

    play(test, nodes=1)


def test_a_child_outlives_a_parent_whose_result_is_kept_only_for_a_moment(monkeypatch):
    async def test(site):
        await site.engine.create_topic("children")
        children = TaskQueue("children")

        @children.task
        async def child() -> str:
            await children.current_job.sleep("pause", 20)
            return "done"

        async def flow(job, _):
            await job.spawn("child", child.using(id="child"))
            await job.sleep("pause", 3)

        site.start(flow, result_ttl="1ms")
        async with Background(site.engine, children):
            await site.enqueue()
            await asyncio.sleep(2)
            with monkeypatch.context() as patch:  # as behind a slow disk
                patch.setattr(WorkflowKeeper, "_review", lambda *_: None)
                await asyncio.sleep(8)
            assert await site.engine.task("children:child").result(60) == "done"

    play(test, nodes=1)


def test_a_parent_hears_at_once_of_a_cancelled_child_that_no_worker_has_met(monkeypatch):
    async def test(site):
        await site.engine.create_topic("children")
        children = TaskQueue("children")

        @children.task
        async def child() -> None:
            pass

        async def flow(job, _):
            await job.join([await job.spawn("child", child.using(delay=1))])

        site.start(flow)
        parent = await site.enqueue()
        await asyncio.sleep(5)
        assert await site.engine.task((await parent.steps())[0].child).cancel()
        with pytest.raises(TaskFailed, match="TaskCancelled"):
            await parent.result(5)

    monkeypatch.setattr(WorkflowKeeper, "sweep", lambda *_: None)
    play(test, nodes=1)
