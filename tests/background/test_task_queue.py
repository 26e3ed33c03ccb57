"""`TaskQueue`: typed functions as tasks."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal

import pydantic
import pytest

from aegis_cluster import (
    Background,
    ConfigError,
    Misuse,
    StreamingEngine,
    Task,
    TaskFailed,
    TaskQueue,
    UnsupportedPayload,
    sync,
)
from aegis_cluster.background.task_queue.handle import BlockingTaskHandle, TaskHandle
from aegis_cluster.testing import Sandbox, simulated


@dataclass
class Report:
    month: int
    total: Decimal


class Customer(pydantic.BaseModel):
    name: str
    since: date


def run(tasks, work):
    """Run `work(engine)` on simulated nodes, while the queue runs."""

    async def main(bootstrap):
        async with StreamingEngine.connect(bootstrap) as engine, Background(engine, tasks):
            await work(engine)

    with simulated() as world:
        world.run(main(world.bootstrap))


def test_a_call_before_the_first_worker_outlives_the_retention():
    async def main(bootstrap):
        async with StreamingEngine.connect(bootstrap) as engine:
            tasks = TaskQueue("reports", engine=engine, max_deliveries=2)

            @tasks.task
            async def build(month: int) -> int:
                return month

            task = await build.enqueue(5)
            await engine.alter_topic("reports", retention="1s")
            await asyncio.sleep(10)
            async with Background(engine, tasks):
                assert await task.result() == 5

    with simulated(nodes=1) as world:
        world.run(main(world.bootstrap))


def test_arguments_and_results_keep_their_types():
    tasks = TaskQueue("reports")
    seen = []

    @tasks.task(max_deliveries=3)
    async def build(month: int) -> Report:
        return Report(month, Decimal("1.10"))

    @tasks.task
    async def mixed(
        who: Customer, /, at: datetime, *days: date, blob: bytes = b"\xff", **sums: Decimal
    ) -> tuple[Customer, set[int]] | None:
        seen.append((who, at, days, blob, sums))
        return who, {1}

    async def work(engine):
        task = await build.enqueue(month=5)
        assert await task.result() == Report(5, Decimal("1.10"))
        assert await (await build.handle(task.id)).result() == await build(5)
        assert (await task.status()).payload == {"month": 5}
        ann = Customer(name="ann", since=date(2020, 1, 2))
        now = datetime(2030, 1, 1, tzinfo=UTC)
        task = await mixed.enqueue(ann, now, ann.since, net=Decimal("0.10"))
        assert await task.result() == (ann, {1})
        assert seen == [(ann, now, (ann.since,), b"\xff", {"net": Decimal("0.10")})]

    run(tasks, work)


def test_wrong_arguments_store_nothing():
    tasks = TaskQueue("reports")

    @tasks.task
    async def build(month: int, note=None) -> None: ...

    async def work(engine):
        with pytest.raises(TypeError, match="month"):
            await build.enqueue()
        with pytest.raises(UnsupportedPayload, match="month"):
            await build.enqueue("May")
        with pytest.raises(UnsupportedPayload, match="Declare its exact type"):
            await build.enqueue(5, date(2020, 1, 1))
        assert await engine.list_tasks("reports") == []
        assert await (await build.enqueue(5, {"any": ["json"]})).result() is None

    run(tasks, work)


def test_options_of_the_function_and_of_one_call():
    tasks = TaskQueue("reports", retry_delay=0)

    @tasks.task(max_deliveries=3, priority="low")
    async def fail() -> None:
        raise ValueError(tasks.current_job.delivery_count)

    async def work(engine):
        with pytest.raises(TaskFailed, match="ValueError: 3"):
            await (await fail.enqueue()).result()
        task = await fail.using(delay="1h", key="ann", id="a").enqueue()
        status = await task.status()
        assert (status.state, status.key, status.priority) == ("delayed", "ann", "low")
        assert not (await fail.using(id="a").enqueue()).is_new
        assert await task.cancel()
        async with engine.producer(transactional_id="t") as producer, producer.transaction() as tx:
            task = await fail.using(transaction=tx, max_deliveries=1).enqueue()
            assert (await task.status()).state == "unknown"
        assert (await task.wait()).attempts == 1

    run(tasks, work)


def test_a_result_of_another_type_fails_without_a_retry():
    tasks = TaskQueue("reports")

    @tasks.task
    async def build() -> Report:
        return "text"

    async def work(engine):
        status = await (await build.enqueue()).wait()
        assert (status.state, status.attempts) == ("failed", 1)
        assert "result" in status.error

    run(tasks, work)


def test_calls_from_before_a_deployment():
    tasks = TaskQueue("reports", max_deliveries=1)

    @tasks.task(name="build")
    async def renamed(month: int, since: date = date(2020, 1, 1)) -> int:
        return month + since.year

    async def work(engine):
        async def result(name, payload):
            task = await engine.enqueue("reports", payload, headers={"function": name})
            return await task.result()

        assert await result("build", {"month": 5}) == 2025
        for name, payload, why in [("gone", {}, "'gone'"), ("build", {"year": 1}, "year")]:
            task = await engine.enqueue("reports", payload, headers={"function": name})
            await asyncio.sleep(60)
            status = await task.status()
            assert (status.is_final, why in status.waiting_reason) == (False, True)

    run(tasks, work)


def test_mistakes_are_named_at_the_declaration():
    tasks = TaskQueue("reports")
    task = tasks.task(name="a")(lambda: None)
    with pytest.raises(Misuse, match="already"):
        tasks.task(name="a")(run)
    with pytest.raises(ConfigError):
        tasks.task(max_deliveries=0)
    with pytest.raises(Misuse, match="delay"):
        task.using(dealy=3)
    with pytest.raises(Misuse, match="outbox"):
        task.using(transaction=object())
    with pytest.raises(Misuse, match="within a task"):
        _ = tasks.current_job


def test_plain_and_async_functions_share_a_queue(tmp_path):
    tasks = TaskQueue("reports", concurrency=2)

    @tasks.task
    async def inner() -> str:
        await tasks.current_job.progress("half")
        return threading.current_thread().name

    @tasks.task
    def outer() -> list[str]:
        tasks.current_job.progress("half")
        return [threading.current_thread().name, inner.enqueue_blocking().result()]

    @tasks.task
    def wrong() -> int:
        return "text"

    with sync.StreamingEngine.open(tmp_path) as engine, sync.Background(engine, tasks):
        in_thread, on_loop = outer.enqueue_blocking().result("60s")
        assert in_thread == "aegis-handler" != on_loop
        assert wrong.enqueue_blocking().wait("60s").attempts == 1


def test_without_an_engine_it_uses_the_environment_from_any_event_loop():
    tasks = TaskQueue("reports")

    @tasks.task
    async def double(number: int) -> int:
        return 2 * number

    with Sandbox() as aegis:
        task = asyncio.run(double.enqueue(4))
        aegis.run_until_idle(tasks)
        assert asyncio.run(task.result()) == double.handle_blocking(task.id).result() == 8


@pytest.mark.parametrize("blocks", [True, False])
def test_a_handle_retries_and_dismisses_its_failed_task(blocks):
    tasks = TaskQueue("reports")
    attempts = []

    @tasks.task(max_deliveries=1)
    def fail() -> None:
        attempts.append(1)
        raise ValueError

    def outcome(call):
        return call if blocks else asyncio.run(call)

    with Sandbox() as aegis:
        task = outcome(fail.enqueue_blocking() if blocks else fail.enqueue())
        for resolve in task.retry, task.dismiss:
            aegis.run_until_idle(tasks, allow_failures=True)
            assert outcome(resolve())
        assert outcome(task.status()).state == "cancelled"
    assert len(attempts) == 2


@pytest.mark.parametrize("handle", [TaskHandle, BlockingTaskHandle])
def test_a_typed_handle_has_every_call_of_a_task(handle):
    calls = {name for name, member in vars(Task).items() if callable(member)}
    assert {name for name in calls if not name.startswith("_")} <= set(dir(handle))
