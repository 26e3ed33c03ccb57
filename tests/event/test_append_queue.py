"""Appends that share a batch keep their own results, conditions and order."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import (
    OutcomeUnknown,
    RequestTimeout,
    TopicNotFound,
    WrongExpectedVersion,
)
from aegis_cluster.event import Appended, Event, EventStore, ExpectedVersion, Outgoing
from aegis_cluster.testing import simulated
from tests.places import in_simulated_time

if TYPE_CHECKING:
    from tests.event.conftest import Run


def test_a_refused_append_does_not_affect_those_in_its_batch(store_run: Run) -> None:
    async def work(store: EventStore) -> None:
        def append(number: int) -> Any:
            expected = 7 if number % 10 == 3 else ExpectedVersion.NO_STREAM
            events = [Event("E", [number, place]) for place in range(1 + number % 3)]
            return store.append(f"s-{number}", events, expected_version=expected)

        found = await asyncio.gather(*map(append, range(60)), return_exceptions=True)
        for number, result in enumerate(found):
            events = await store.load(f"s-{number}")
            if number % 10 == 3:
                assert isinstance(result, WrongExpectedVersion)
                assert result.details["stream"] == f"s-{number}"
                assert events == []
                continue
            assert isinstance(result, Appended)
            assert [event.data for event in events] == [[number, n] for n in range(1 + number % 3)]
            assert (result.first_version, result.version) == (0, number % 3)
            assert (result.partition, result.offset) == (events[0].partition, events[0].offset)

    store_run(work)


def test_waiting_appends_to_one_partition_share_batches(store_run: Run) -> None:
    async def work(store: EventStore) -> None:
        await asyncio.gather(*(store.append(f"s-{n}", Event("E", n)) for n in range(40)))
        deadline = store.engine.deadline(None)
        batches = [await store.link.scan(partition, 0, 1 << 20, deadline) for partition in (0, 1)]
        assert sum(map(len, batches[0])) + sum(map(len, batches[1])) == 40
        assert len(batches[0]) + len(batches[1]) < 10

    store_run(work)


def test_appends_to_one_stream_keep_their_order_after_a_shared_batch_is_refused(
    store_run: Run,
) -> None:
    """Each append expects the version that the one before it makes, and none waits for another."""

    async def work(store: EventStore) -> None:
        appends, refused = [], []
        for number in range(30):
            wrong = store.append(f"other-{number}", Event("E"), expected_version=7)
            refused.append(asyncio.create_task(wrong))
            expected = number - 1 if number else ExpectedVersion.NO_STREAM
            right = store.append("s", Event("E", number), expected_version=expected)
            appends.append(asyncio.create_task(right))
            for _ in range(number % 7):
                await asyncio.sleep(0)
        assert [event.version for event in await asyncio.gather(*appends)] == list(range(30))
        errors = await asyncio.gather(*refused, return_exceptions=True)
        assert all(isinstance(error, WrongExpectedVersion) for error in errors)

    store_run(work)


@in_simulated_time
def test_appends_to_one_stream_share_a_batch_and_keep_their_own_results(store_run):
    async def work(store):
        repeated = Event("E", "first")
        await store.append("s", repeated)
        expected = [0, 1, ExpectedVersion.ANY, 2, 3]
        calls = [
            store.append("s", Event("E", n), expected_version=v) for n, v in enumerate(expected)
        ]
        calls += [store.append("s", repeated), store.append("s", Event("E", 5))]
        found = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(found.pop(3), WrongExpectedVersion)
        assert [(event.version, event.offset) for event in found] == [
            (n, n) for n in (1, 2, 3, 4, 0, 5)
        ]
        batches = await store._scan(await store.partition_of("s"), 1, 10)
        assert len(batches[0]) == 3

    store_run(work)


@pytest.mark.slow
@in_simulated_time
def test_a_request_has_no_more_names_than_a_node_accepts(store_run):
    async def work(store):
        store = EventStore(store.engine, "one", partitions=1)
        names = [f"{number:05}" + "🐘" * 250 for number in range(1_200)]
        await asyncio.gather(*(store.append(name, Event("E")) for name in names))
        assert all(await asyncio.gather(*map(store.load, names)))
        assert [info.stream for info in await store.streams()] == names

    store_run(work)


@pytest.mark.parametrize("turns", [1, 2, 3, 4])
@in_simulated_time
def test_calls_go_on_after_a_program_has_cancelled_all_tasks(store_run, turns):
    async def work(store):
        await store.append("s", Event("first"))
        before = asyncio.all_tasks()
        calls = asyncio.gather(
            store.append("s", Event("E")), store.load("s"), return_exceptions=True
        )
        for _ in range(turns):
            await asyncio.sleep(0)
        for task in asyncio.all_tasks() - before:
            task.cancel()
        await calls
        await store.append("s", Event("last"))
        assert (await store.load("s"))[-1].event_type == "last"

    store_run(work)


@pytest.mark.slow
def test_each_append_ends_at_its_own_deadline_and_says_whether_it_was_sent():
    async def main(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            store = EventStore(engine, partitions=1)
            await store.append("first", Event("E"))
            patient = asyncio.create_task(store.append("a", Event("patient")))
            sent = asyncio.create_task(store.append("b", Event("E"), timeout=0.5))
            world.nodes[0].pause()
            await asyncio.sleep(0.01)
            with pytest.raises(RequestTimeout):
                await store.append("a", Event("waiting"), timeout=0.2)
            with pytest.raises(OutcomeUnknown):
                await sent
            world.nodes[0].resume()
            await patient
            return [event.event_type for event in await store.load("a")]

    with simulated(1) as world:
        assert world.run(main(world)) == ["patient"]


@pytest.mark.slow
def test_appends_of_every_kind_keep_the_order_of_their_calls_at_a_failover():
    async def main(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("mails", partitions=1)
            calls = []
            for number in range(24):
                for name in "abcd":
                    events = {name: Event("E", number)}
                    if number % 7 == 5:
                        events[f"other-{number}"] = Event("E")
                    mails = [Outgoing("mails", [name, number])] if number % 4 == 1 else []
                    append = EventStore(engine, partitions=3).append_many(events, publish=mails)
                    calls.append(asyncio.create_task(append))
                if number == 8:
                    await calls[8]
                    world.nodes[0].kill()
                await asyncio.sleep(0.002)
            await asyncio.gather(*calls)
            mailed = [message.payload for message in await engine.history("mails", 100)]
            for name in "abcd":
                assert [e.data for e in await EventStore(engine).load(name)] == list(range(24))
                assert [number for to, number in mailed if to == name] == list(range(1, 24, 4))

    with simulated(3) as world:
        world.run(main(world))


@pytest.mark.slow
@in_simulated_time
def test_appends_share_a_transaction_and_fail_only_for_their_own_reasons(store_run):
    async def work(store):
        engine, repeated = store.engine, Event("E")
        await engine.create_topic("mails", partitions=1)

        def append(number, event=None, topic="mails", **options):
            mail = Outgoing(topic, number)
            return store.append(f"s-{number}", event or Event("E"), publish=mail, **options)

        await asyncio.gather(append(0, repeated), *map(append, range(1, 10)))
        assert (await engine.offsets("mails"))[0].high_watermark <= 12, "a marker for each"
        odd = append(0, repeated), append(20, expected_version=3), append(21, topic="missing")
        found = await asyncio.gather(*odd, *map(append, range(10, 14)), return_exceptions=True)
        assert list(map(type, found[:3])) == [Appended, WrongExpectedVersion, TopicNotFound]
        assert found[1].details.keys() == {"stream", "expected", "actual"}
        assert sorted(message.payload for message in await engine.history("mails", 100)) == list(
            range(14)
        )
        assert [info.version for info in await store.streams()] == [0] * 14

    store_run(work)


def test_a_subclass_that_overrides_append_many_sees_every_append(store_run: Run) -> None:
    seen = []

    class Watched(EventStore):
        async def append_many(self, events: Any, *rest: Any, **options: Any) -> Any:
            seen.extend(events)
            return await super().append_many(events, *rest, **options)

    async def work(store: EventStore) -> None:
        watched = Watched(store.engine, store.topic)
        await watched.append("s", Event("E"), expected_version=ExpectedVersion.NO_STREAM)
        assert (await watched.append("s", Event("E"), expected_version=0)).version == 1

    store_run(work)
    assert seen == ["s", "s"]
