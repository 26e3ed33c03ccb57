"""`Background` on three simulated nodes."""

import asyncio
from contextlib import suppress

import pytest

from aegis_cluster import Background, Misuse, Schedule, TopicNotFound, Worker
from aegis_cluster.stream import ProcessingFailed, StreamProcessor
from tests.places import place_for


@pytest.fixture
def place(request):
    yield from place_for(request, "simulated")


def errors_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


async def broken():
    await asyncio.sleep(1)
    raise KeyError("price")


def noting(payloads, seconds=0):
    async def note(job):
        await asyncio.sleep(seconds)
        payloads.append(job.payload)

    return Worker("jobs", "noting", note)


def test_a_failure_is_logged_shown_and_raised_while_other_parts_go_on(place, caplog):
    done = []

    async def main(engine):
        await engine.create_topic("jobs")
        async with Background(engine, noting(done), [broken]) as background:
            assert await background.healthy()
            await asyncio.sleep(2)
            reason = "broken() has stopped: KeyError('price')"
            assert errors_in(caplog) == [(await background.healthy()).reason] == [reason]
            await engine.publish("jobs", 1)
            await asyncio.sleep(1)

    with pytest.raises(KeyError):
        place.run_with_engine(main)
    assert done == [1]


def test_a_failure_is_raised_once_and_never_hides_the_blocks_own(place):
    async def fail_too(engine):
        async with Background(engine, broken):
            await asyncio.sleep(2)
            raise ZeroDivisionError

    async def main(engine):
        async with Background(engine, broken()) as background:
            with pytest.raises(KeyError):
                await background.wait()
        with pytest.raises(ZeroDivisionError):
            await fail_too(engine)

    place.run_with_engine(main)


def test_a_worker_recovers_when_its_topic_is_created_again(place):
    async def main(engine):
        await engine.create_topic("jobs")
        async with Background(engine, noting(done := []), restart=True) as background:
            await engine.delete_topic("jobs")
            await asyncio.sleep(3)
            assert "Worker noting of jobs" in (await background.healthy()).reason
            await engine.create_topic("jobs")
            await engine.publish("jobs", 1)
            await asyncio.sleep(15)
            assert (done, (await background.healthy()).reason) == ([1], "")

    place.run_with_engine(main)


def test_a_part_that_cannot_start_stops_the_earlier_ones(place):
    async def main(engine):
        await engine.create_topic("jobs")
        with pytest.raises(TopicNotFound):
            await Background(engine, noting([]), Schedule("none", "tick", every=1)).__aenter__()
        assert not (await engine.persistent_subscription("jobs", "noting").describe()).consumers
        with pytest.raises(Misuse, match="cannot run"):
            Background(engine, print)

    place.run_with_engine(main)


@pytest.mark.parametrize(("grace", "finished"), [(5, [1]), (1, [])])
def test_running_jobs_get_their_grace(place, grace, finished):
    async def main(engine):
        await engine.create_topic("jobs")
        await engine.publish("jobs", 1)
        async with Background(engine, noting(done := [], 4), grace=grace):
            await asyncio.sleep(1)
        left = await engine.persistent_subscription("jobs", "noting").lag()
        assert (done, sum(left.values())) == (finished, 1 - len(finished))

    place.run_with_engine(main)


def test_the_engine_raises_the_failure_of_work_without_a_block(place, tmp_path, caplog):
    async def main(engine):
        await engine.create_topic("jobs")
        processor = StreamProcessor(engine, "shares", state_dir=tmp_path)
        running = await processor.source("jobs").map(lambda n: 1 / n).sink(repr).start()
        await engine.publish("jobs", 0)
        await asyncio.sleep(3)
        assert errors_in(caplog) == [(await running.healthy()).reason]

    with pytest.raises(ProcessingFailed):
        place.run_with_engine(main)


def test_a_function_that_swallows_its_cancellation_is_named_and_ended(place, caplog):
    async def stubborn():
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    async def main(engine):
        async with Background(engine, stubborn, grace=1):
            await asyncio.sleep(1)

    place.run_with_engine(main)
    assert "stubborn() is still running although it was cancelled." in caplog.messages
