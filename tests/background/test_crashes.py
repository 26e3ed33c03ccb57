"""The crash of a consumer's own tasks is logged immediately, shows in its health, and is raised."""

import asyncio

import pytest

from aegis_cluster import Background, Misuse, OutcomeUnknown, TopicNotFound, Worker
from aegis_cluster.background.group import ServiceGroup
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.heartbeats import GroupSession
from aegis_cluster.client.subscriptions.runner import Runner
from aegis_cluster.client.subscriptions.session import SubscriptionSession
from aegis_cluster.stream import StreamProcessor
from tests.background.test_block import errors_in, noting
from tests.places import place_for


@pytest.fixture
def place(request):
    yield from place_for(request, "simulated")


def crash(*_):
    raise KeyError("planted")


CONSUMERS = {
    "heartbeats": (GroupSession, "_beat", lambda engine: engine.subscribe("jobs", group="g")),
    "fetches": (Fetcher, "_fetch_idle", lambda engine: engine.subscribe("jobs")),
    "polls": (
        SubscriptionSession,
        "_wanted",
        lambda engine: engine.persistent_subscription("jobs", "q"),
    ),
}


@pytest.mark.parametrize("is_seen", [False, True])
@pytest.mark.parametrize("task", CONSUMERS)
def test_a_consumer_that_is_not_reading(place, monkeypatch, caplog, task, is_seen):
    owner, method, make = CONSUMERS[task]

    async def main(engine):
        await engine.create_topic("jobs")
        consumer = await make(engine).__aenter__()
        assert await consumer.healthy()
        monkeypatch.setattr(owner, method, crash)
        await asyncio.sleep(30)
        assert errors_in(caplog) == [(await consumer.healthy()).reason]
        assert "in crash" in caplog.text  # the traceback
        with pytest.raises(OutcomeUnknown, match="planted"):
            await (consumer.poll() if is_seen else consumer.__aexit__(None, None, None))
        await consumer.__aexit__(None, None, None)

    place.run_with_engine(main)


@pytest.mark.parametrize("grace", [1, 30])
@pytest.mark.parametrize("error", [KeyError, TopicNotFound], ids=["lock_keeper", "deleted_topic"])
def test_a_worker_in_a_long_job(place, monkeypatch, caplog, error, grace):
    async def main(engine):
        await engine.create_topic("jobs")
        await engine.publish("jobs", 1)
        async with Background(engine, noting([], 15), grace=grace) as background:
            await asyncio.sleep(1)
            if error is KeyError:
                is_broken.append(True)
            else:
                await engine.delete_topic("jobs")
            await asyncio.sleep(5)
            assert errors_in(caplog) == [(await background.healthy()).reason]

    is_broken = []
    monkeypatch.setattr(Runner, "_locks_at", lambda *_: crash() if is_broken else [])
    with pytest.raises(error):
        place.run_with_engine(main)
    assert len(errors_in(caplog)) == 1


def test_a_consumer_may_delete_its_queue(place, caplog):
    async def main(engine):
        await engine.create_topic("jobs")
        async with engine.persistent_subscription("jobs", "q") as jobs:
            await jobs.delete()
            await asyncio.sleep(5)

    place.run_with_engine(main)
    assert errors_in(caplog) == []


def test_a_processor_whose_step_awaits_a_cancelled_task(place, tmp_path, caplog):
    async def step(_):
        raise asyncio.CancelledError

    async def main(engine):
        await engine.create_topic("jobs")
        processor = StreamProcessor(engine, "shares", state_dir=tmp_path)
        running = await processor.source("jobs").map(step).sink(repr).start()
        await engine.publish("jobs", 0)
        await asyncio.sleep(3)
        assert errors_in(caplog) == [(await running.healthy()).reason]

    with pytest.raises(Misuse, match="cancelled task"):
        place.run_with_engine(main)


@pytest.mark.parametrize("what", ["queue", "topic"])
def test_a_worker_does_not_create_its_deleted_queue_again(place, what):
    handled = []

    async def main(engine):
        await engine.create_topic("jobs")
        await engine.publish("jobs", "old")
        worker = Worker("jobs", "q", lambda job: handled.append(job.payload))
        async with ServiceGroup(engine, 1) as group:
            await group.add(worker, restarts=True, must_start=True)
            await asyncio.sleep(3)
            if what == "queue":
                await engine.persistent_subscription("jobs", "q").delete()
                await asyncio.sleep(10)
                assert "was deleted while this worker ran" in (await group.healthy()).reason
                await engine.persistent_subscription("jobs", "q", start="latest").create()
            else:
                await engine.delete_topic("jobs")
                await engine.create_topic("jobs")
            await engine.publish("jobs", "new")
            await asyncio.sleep(40)

    place.run_with_engine(main)
    assert handled == ["old", "new"]
