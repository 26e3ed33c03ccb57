"""`async for` delivers the messages of a fetched batch in one run, which changes nothing else."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.client.publish.accumulator import Accumulator
from aegis_cluster.client.publish.batches import ProducerOptions
from aegis_cluster.errors import CorruptRecord, MemberInUse
from aegis_cluster.wire.records import RecordColumns
from tests.client.fake_node import until
from tests.places import everywhere
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine, Subscriber
    from tests.places import Run


@pytest.mark.parametrize("group", [None, "g"], ids=["no group", "group"])
@pytest.mark.parametrize("last", [0, 1, 2])
def test_closing_ends_the_loop_at_any_message(
    engine_run: Run, topic: str, group: str | None, last: int
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(5))
        subscriber = engine.subscribe(topic, start="earliest", group=group and topic)
        found = []
        async for message in subscriber:
            found.append(message.payload)
            if message.payload == last:
                await subscriber.close()
        assert found == list(range(last + 1))

    engine_run(work)


@everywhere
def test_positions_are_committed_while_slow_handlers_work(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(4))
        async with engine.subscribe(topic, start="earliest", group=topic) as subscriber:

            def is_committed() -> bool:
                """Whether the position is that of the message in hand, and no commit is due."""
                membership = subscriber.consumer.membership
                committed = list(membership.positions.committed.values())
                return committed == [message.offset] and not membership.positions.dirty.is_set()

            async for message in subscriber:
                await until(is_committed)
                if message.payload == 3:
                    break

    engine_run(work)


def test_a_loop_ends_with_the_error_that_has_ended_the_membership(
    engine_run: Run, topic: str
) -> None:
    async def read_until(last: int, subscriber: Subscriber, found: list[int]) -> None:
        async for message in subscriber:
            found.append(message.payload)
            if message.payload == last:
                subscriber.consumer.membership._on_news(
                    MemberInUse("Another program has this name.")
                )

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(5))
        for last in (0, 1, 2):
            found: list[int] = []
            async with engine.subscribe(
                topic, start="earliest", group=f"{topic}.{last}"
            ) as subscriber:
                with pytest.raises(MemberInUse):
                    await read_until(last, subscriber, found)
            assert found == list(range(last + 1))

    engine_run(work)


def test_an_iterator_goes_on_after_a_timeout(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.subscribe(topic, start="earliest") as subscriber:
            messages = aiter(subscriber)
            for number in range(3):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(messages), 0.01)
                await engine.publish(topic, number)
                assert (await anext(messages)).payload == number

    engine_run(work)


@pytest.mark.parametrize("group", [None, "g"], ids=["no group", "group"])
def test_other_calls_in_the_loop_neither_lose_nor_repeat_messages(
    engine_run: Run, topic: str, group: str | None
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        for first in (0, 20, 40):
            await engine.publish_many(topic, range(first, first + 20))
        async with engine.subscribe(topic, start="earliest", group=group and topic) as subscriber:
            found = []
            async for message in subscriber:
                found.append(message.payload)
                if message.payload % 4 == 2:
                    found += [message.payload for message in await subscriber.poll(2)]
                if message.payload % 7 == 3:
                    subscriber.pause()
                    subscriber.resume()
                if message.payload == 25:
                    found += (await subscriber.poll_batch()).values
                if message.payload % 13 == 5:
                    await message.nack()
                    assert (await anext(subscriber)).payload == message.payload
                if len(found) >= 60:
                    break
            assert found == list(range(60))

    engine_run(work)


@pytest.mark.parametrize("good", [1, 2, 3])
def test_a_loop_stops_at_a_record_that_cannot_be_decoded(
    engine_run: Run, topic: str, good: int
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        accumulator = Accumulator(engine.cluster, ProducerOptions())
        deadline = engine.cluster.deadline(WAIT_MAX_S)
        await accumulator.sender.start(deadline)
        info = await engine.cluster.topic(topic, deadline)
        for number in range(5):
            headers = [("aegis", b"?")] if number == good else []
            stored, _ = await accumulator.add(info, 0, (0, None, b"%d" % number, headers), deadline)
        await stored.waiter()
        await accumulator.close()
        async with engine.subscribe(topic, start="earliest") as subscriber:
            messages = aiter(subscriber)
            found = [(await anext(messages)).offset for _ in range(good)]
            for _ in range(2):
                with pytest.raises(CorruptRecord, match=f"offset {good} of"):
                    await anext(messages)
            await subscriber.seek(0, good + 1)
            found += [(await anext(messages)).offset for _ in range(good + 1, 5)]
            assert found == [number for number in range(5) if number != good]

    engine_run(work)


def test_acknowledging_each_message_does_not_copy_the_others(
    engine_run: Run, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    copies = []
    part = RecordColumns.part
    monkeypatch.setattr(RecordColumns, "part", lambda *given: copies.append(given) or part(*given))

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(200))
        async with engine.subscribe(topic, start="earliest", group=topic) as subscriber:
            async for message in subscriber:
                await message.ack()
                if message.payload == 199:
                    break

    engine_run(work)
    assert len(copies) < 20


def test_a_poll_ends_before_a_wrong_record_and_its_messages_are_acknowledged_singly(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, [*([n] for n in range(9)), ["wrong"], [10]])
        options = {"start": "earliest", "group": topic, "ack_mode": "manual", "type": list[int]}
        async with engine.subscribe(topic, **options) as subscriber:
            messages = await subscriber.poll(3) + await subscriber.poll(100)
            assert [message.payload for message in messages] == [[n] for n in range(9)]
            with pytest.raises(CorruptRecord, match="offset 9"):
                await subscriber.poll()
            for message in messages[:5] + messages[6:]:
                await message.ack()
        async with engine.subscribe(topic, **options) as subscriber:
            assert (await anext(subscriber)).offset == 5

    engine_run(work)
