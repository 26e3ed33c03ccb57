"""Tasks that are enqueued in a transaction of the cluster."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from decimal import Decimal

import pytest

from aegis_cluster import (
    ConfigError,
    Misuse,
    OutcomeUnknown,
    Refused,
    StreamingEngine,
    TaskExpired,
    TaskNotFound,
    TopicNotFound,
    TransactionOutcome,
)
from aegis_cluster.broker.delayed.staged import Forwarder
from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.client.tasks.staged import StagedTasks
from aegis_cluster.testing import simulated
from aegis_cluster.testing.world import FAULTS
from tests.engine.test_tasks import Gate, until_state, working
from tests.places import everywhere, in_simulated_time


class Rollback(Exception):
    pass


@pytest.fixture
def dies_at_the_commit(monkeypatch):
    """The client does nothing after the coordinator has committed its transaction."""

    async def nothing(self):
        pass

    monkeypatch.setattr(StagedTasks, "committed", nothing)


@everywhere
def test_a_task_exists_from_the_commit_on(engine_run, topic):
    async def work(engine):
        await engine.create_topic(topic)
        async with engine.producer(transactional_id=topic) as producer, working(engine, topic):
            async with producer.transaction() as tx:
                task = await tx.enqueue(
                    topic, {"sum": Decimal("1.50")}, key="a", headers={"b": "c"}
                )
                assert (await task.status()).state == "unknown"
                with pytest.raises(Misuse, match="after the transaction's block"):
                    await task.result()
            status = await engine.task(task.id).status()
            assert (status.key, status.headers) == ("a", {"b": "c"})
            assert await task.result() == {"sum": Decimal("1.50")}

    engine_run(work)


@in_simulated_time
def test_a_rollback_leaves_no_task_and_no_name(engine_run, topic):
    async def work(engine):
        await engine.create_topic(topic)
        gate = Gate()
        gate.opened.set()
        async with (
            engine.producer(transactional_id=topic) as producer,
            working(engine, topic, gate),
        ):
            with pytest.raises(Rollback):  # noqa: PT012
                async with producer.transaction() as tx:
                    lost = await tx.enqueue(topic, "lost", id="a", unique="u")
                    await tx.drain()
                    await asyncio.sleep(2)
                    raise Rollback
            with pytest.raises(TaskNotFound):
                await lost.result()
            await asyncio.sleep(5)
            assert await engine.list_tasks(topic) == []
            assert (
                await (await engine.enqueue(topic, "kept", id="a", unique="u")).result() == "kept"
            )
        assert gate.begun == ["kept"]

    engine_run(work)


@in_simulated_time
@pytest.mark.parametrize("client", ["lives", "dies"])
def test_all_options_apply(engine_run, topic, client, request):
    if client == "dies":
        request.getfixturevalue("dies_at_the_commit")

    async def work(engine):
        await engine.create_topic(topic, partitions=1)
        waiting = await engine.enqueue(topic, "waiting", unique="u", id="taken")
        async with engine.producer(transactional_id=topic) as producer:
            async with producer.transaction() as tx:
                absorbed = await tx.enqueue(topic, "absorbed", unique="u")
                await tx.enqueue(topic, "repeated", id="taken")
                later = await tx.enqueue(topic, "later", delay="20s")
                expiring = await tx.enqueue(topic, "expiring", expires="1s")
                cancelled = await tx.enqueue(topic, "cancelled")
                for number in range(3):
                    await tx.enqueue(topic, number, priority="high")
            assert await cancelled.cancel()
        await until_state(later, "delayed")
        await asyncio.sleep(5)
        gate = Gate()
        gate.opened.set()
        async with working(engine, topic, gate):
            assert await absorbed.result() == await waiting.result() == "waiting"
            assert await later.result() == "later"
            with pytest.raises(TaskExpired):
                await expiring.result()
            await asyncio.sleep(5)
        assert gate.begun == [0, 1, 2, "waiting", "later"]
        assert (await engine.task(absorbed.id).status()).result == "waiting"

    engine_run(work)


@in_simulated_time
@pytest.mark.usefixtures("dies_at_the_commit")
def test_the_cluster_forwards_to_the_queue_that_has_the_states(engine_run, topic):
    async def work(engine):
        await engine.create_topic(topic)
        async with working(engine, topic), engine.producer(transactional_id=topic) as producer:
            await (await engine.enqueue(topic, "first")).result()
            async with producer.transaction() as tx:
                tasks = [await tx.enqueue(topic, number) for number in range(20)]
            assert [await task.result() for task in tasks] == list(range(20))

    engine_run(work)


@in_simulated_time
def test_wrong_calls_fail_at_once_and_spare_the_transaction(engine_run, topic):
    async def work(engine):
        await engine.create_topic(topic)
        async with engine.producer(transactional_id=topic) as producer:
            async with producer.transaction() as tx:
                with pytest.raises(TopicNotFound):
                    await tx.enqueue("missing")
                with pytest.raises(ConfigError):
                    await tx.enqueue(topic, priority="urgent")
                task = await tx.enqueue(topic)
            assert (await task.status()).state == "waiting"

    engine_run(work)


def outcomes_under_faults(seed):
    """Return the numbers whose transactions have committed, and those that are tasks."""
    committed = []

    async def enqueue(engine, number):
        async with engine.producer(transactional_id=f"shop-{number}") as producer:
            tx = producer.transaction()
            try:
                async with tx:
                    await tx.enqueue("jobs", number)
                    await tx.drain()
                    if number % 3 == 0:
                        raise Rollback
            except OutcomeUnknown:
                if await retry_transient(tx.outcome) is not TransactionOutcome.COMMITTED:
                    return
            committed.append(number)

    async def main(world):
        async with StreamingEngine.connect(world.bootstrap, request_timeout=120) as engine:
            await engine.create_topic("jobs", exist_ok=True)
            for number in range(8):
                with suppress(Rollback, Refused):
                    await enqueue(engine, number)
                await asyncio.sleep(0.5)
            world.heal()
            await asyncio.sleep(20)
            return [status.payload for status in await engine.list_tasks("jobs")]

    with simulated(seed, faults=dict.fromkeys(FAULTS, 1)) as world:
        return committed, sorted(world.run(main(world)))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.usefixtures("dies_at_the_commit")
@pytest.mark.parametrize("seed", range(10))
def test_exactly_the_committed_tasks_exist_whatever_fails(seed):
    committed, stored = outcomes_under_faults(seed)
    assert stored == committed != []


@pytest.mark.release
@pytest.mark.usefixtures("dies_at_the_commit")
def test_that_check_notices_a_record_that_is_removed_unsent(monkeypatch):
    def drop(self, entries):
        self.forwarded.update(entry.id for entry in entries)

    monkeypatch.setattr(Forwarder, "forward", drop)
    committed, stored = outcomes_under_faults(0)
    assert stored != committed
