"""A consumer group commits the messages that were handled, and gets the others again."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import (
    AckMode,
    Misuse,
    Offset,
    StreamingEngine,
    SubscribeConfig,
    Subscriber,
    TopicConfig,
    TopicPartition,
)
from aegis_cluster.errors import RequestTimeout
from tests.engine.members import fill, member, read, until
from tests.places import everywhere
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from tests.places import Place, Run

    Take = Callable[[Subscriber], Awaitable[list[Any]]]


async def polled(subscriber: Subscriber) -> list[Any]:
    return [message.payload for message in await subscriber.poll(timeout=WAIT_MAX_S)]


async def polled_in_a_task(subscriber: Subscriber) -> list[Any]:
    """Poll in a new task, as `asyncio.gather` does."""
    return await asyncio.create_task(polled(subscriber))


async def stepped(subscriber: Subscriber) -> list[Any]:
    found = []
    async for message in subscriber:
        found.append(message.payload)
        if len(found) == 3:
            break
    return found


async def batched(subscriber: Subscriber) -> list[Any]:
    async for batch in subscriber.batches():
        return batch.values
    return []


async def polled_batch(subscriber: Subscriber) -> list[Any]:
    batch = await subscriber.poll_batch(timeout=WAIT_MAX_S)
    return [] if batch is None else batch.values


async def rest(engine: StreamingEngine, topic: str, group: str) -> list[Any]:
    """The messages that the next run of the group gets."""
    await engine.publish(topic, _end())
    found: list[Any] = []
    async with engine.subscribe(topic, member(group)) as subscriber:
        while "end" not in found:
            found += await read(subscriber, 1)
    return found[:-1]


def _end() -> Any:
    from aegis_cluster import Message

    return Message(payload="end")


TAKES: dict[str, tuple[Take, AckMode]] = {
    "poll": (polled, AckMode.AUTO),
    "poll in a task": (polled_in_a_task, AckMode.AUTO),
    "async for": (stepped, AckMode.AUTO),
    "batches": (batched, AckMode.AUTO),
    "poll_batch": (polled_batch, AckMode.AUTO),
    "batches, manual": (batched, AckMode.MANUAL),
    "poll_batch, manual": (polled_batch, AckMode.MANUAL),
}
by_asking = pytest.mark.parametrize(("take", "mode"), TAKES.values(), ids=list(TAKES))


@by_asking
def test_a_job_that_reads_once_and_ends_commits_its_messages(
    engine_run: Run, topic: str, group: str, take: Take, mode: AckMode
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        async with engine.subscribe(topic, member(group, ack_mode=mode)) as subscriber:
            assert await take(subscriber) == [0, 1, 2]
        assert await rest(engine, topic, group) == []

    engine_run(work)


@by_asking
def test_unhandled_messages_are_delivered_again_after_an_exception(
    engine_run: Run, topic: str, group: str, take: Take, mode: AckMode
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        with suppress(ZeroDivisionError):
            async with engine.subscribe(topic, member(group, ack_mode=mode)) as subscriber:
                await take(subscriber)
                raise ZeroDivisionError
        assert await rest(engine, topic, group) == ([2] if take is stepped else [0, 1, 2])

    engine_run(work)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("end", ["subscriber", "engine"])
def test_closing_without_a_block_commits_only_without_an_exception(
    place: Place, topic: str, group: str, end: str, fails: bool
) -> None:
    """The program or the engine calls `close()`, with or without an exception under way."""

    async def work() -> None:
        with suppress(ZeroDivisionError):
            async with place.new_engine() as engine:
                await fill(engine, topic, 3)
                subscriber = engine.subscribe(topic, member(group, ack_mode=AckMode.AUTO))
                try:
                    await polled(subscriber)
                    if fails:
                        raise ZeroDivisionError
                finally:
                    if end == "subscriber":
                        await subscriber.close()
        async with place.new_engine() as engine:
            assert await rest(engine, topic, group) == ([0, 1, 2] if fails else [])

    place.run(work())


@by_asking
def test_commit_covers_all_delivered_messages(
    engine_run: Run, topic: str, group: str, take: Take, mode: AckMode
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        async with engine.subscribe(topic, member(group, ack_mode=mode)) as subscriber:
            assert await take(subscriber) == [0, 1, 2]
            await subscriber.commit()
            assert await engine.group(group).positions() == {TopicPartition(topic, 0): 3}

    engine_run(work)


@pytest.mark.parametrize("end", ["is cancelled", "fails", "runs on"])
def test_messages_in_hand_of_another_task_are_delivered_again(
    engine_run: Run, topic: str, group: str, end: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        has_two = asyncio.Event()

        async def consume(subscriber: Subscriber) -> None:
            async for message in subscriber:
                if message.payload == 1:
                    has_two.set()
                    if end == "fails":
                        raise ZeroDivisionError
                    await asyncio.Event().wait()

        async with engine.subscribe(topic, member(group, ack_mode=AckMode.AUTO)) as reader:
            task = asyncio.create_task(consume(reader))
            await has_two.wait()
            if end == "is cancelled":
                task.cancel()
            if end != "runs on":
                await asyncio.wait([task])
        assert await rest(engine, topic, group) == [1, 2]
        task.cancel()
        await asyncio.wait([task])

    engine_run(work)
    assert ("ZeroDivisionError" in caplog.text) == (end == "fails")


@everywhere
def test_a_cancelled_task_commits_the_acknowledged_messages(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        has_three = asyncio.Event()

        async def consume() -> None:
            async with engine.subscribe(topic, member(group)) as subscriber:
                async for message in subscriber:
                    if message.payload == 2:
                        has_three.set()
                        await asyncio.Event().wait()
                    await message.ack()

        task = asyncio.create_task(consume())
        await has_three.wait()
        task.cancel()
        await asyncio.wait([task])
        assert await rest(engine, topic, group) == [2, 3, 4]

    engine_run(work)


def test_a_returned_message_is_not_committed(engine_run: Run, topic: str, group: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 4)
        async with engine.subscribe(topic, member(group, ack_mode=AckMode.AUTO)) as subscriber:
            messages = await subscriber.poll(3)
            await messages[1].nack(delay=WAIT_MAX_S)
            await subscriber.commit()
            assert await engine.group(group).positions() == {TopicPartition(topic, 0): 1}
        assert await rest(engine, topic, group) == [1, 2, 3]

    engine_run(work)


def test_commit_works_with_a_pattern_a_seek_and_a_pause(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        for name in ("a", "b", "c"):
            await fill(engine, f"{topic}.{name}", 4)
        a, b, c = (TopicPartition(f"{topic}.{name}", 0) for name in ("a", "b", "c"))
        async with engine.subscribe(
            f"{topic}.*", member(group, ack_mode=AckMode.AUTO)
        ) as subscriber:
            subscriber.pause([c])
            found: list[Any] = []
            while len(found) < 8:
                found += await subscriber.poll(timeout=WAIT_MAX_S)
            await subscriber.seek(a, 1)
            await subscriber.commit()
            assert await engine.group(group).positions() == {a: 1, b: 4, c: 0}
            subscriber.resume()
            while len(found) < 15:
                found += await subscriber.poll(timeout=WAIT_MAX_S)
            await subscriber.commit()
            assert await engine.group(group).positions() == {a: 4, b: 4, c: 4}

    engine_run(work)


def test_a_member_can_commit_while_partitions_move(engine_run: Run, topic: str, group: str) -> None:
    """The program can still commit the messages in hand of partitions that it has to give up."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 40, partitions=4)
        config = member(group, ack_mode=AckMode.AUTO)
        async with engine.subscribe(topic, config) as subscriber:
            found: list[Any] = []
            while len(found) < 40:
                found += await polled(subscriber)
            async with engine.subscribe(topic, config) as two:
                await until(lambda: len(subscriber.assignment) == 2)  # it waits for the commit
                await subscriber.commit()
                await until(lambda: len(two.assignment) == 2)
                assert await two.poll(timeout=0.5) == []
            assert sum((await engine.group(group).positions()).values()) == 40

    engine_run(work)


def test_a_commit_in_a_callback_leaves_out_messages_in_hand(
    engine_run: Run, topic: str, group: str
) -> None:
    """Programs written for Kafka commit there while they handle messages of other partitions."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=1))
        await fill(engine, f"{topic}.more", 1)
        await engine.publish_many(topic, range(3))
        revoked: list[TopicPartition] = []
        async with engine.subscribe(
            f"{topic}*", member(group, ack_mode=AckMode.AUTO)
        ) as subscriber:

            async def commit(places: list[TopicPartition]) -> None:
                await subscriber.commit()
                revoked.extend(places)

            await until(lambda: len(subscriber.assignment) == 2)
            subscriber.pause([TopicPartition(f"{topic}.more", 0)])
            messages = await subscriber.poll(timeout=WAIT_MAX_S)
            assert len(messages) == 3
            subscriber.on_revoked = commit
            await engine.delete_topic(f"{topic}.more")
            await until(lambda: bool(revoked))
            assert (await engine.group(group).positions())[TopicPartition(topic, 0)] == 0
            await subscriber.commit()
            assert (await engine.group(group).positions())[TopicPartition(topic, 0)] == 3

    engine_run(work)


# ---- warnings


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if record.levelno >= logging.WARNING]


def test_a_commit_without_stored_positions_is_refused(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        async with engine.subscribe(topic, member(group, ack_mode=AckMode.NONE)) as subscriber:
            assert await polled(subscriber) == [0, 1, 2]
            with pytest.raises(Misuse, match="stores no positions"):
                await subscriber.commit()
        assert await engine.group(group).positions() == {}

    engine_run(work)


def test_a_failed_last_commit_logs_which_messages_are_delivered_again(
    engine_run: Run,
    topic: str,
    group: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        config = SubscribeConfig(group_id=group, ack_mode="manual", start=Offset.EARLIEST)
        async with engine.subscribe(topic, config) as subscriber:
            messages = await subscriber.poll(timeout=WAIT_MAX_S)
            await messages[0].ack()
            await subscriber.commit()

            async def refuse(*_: Any, **__: Any) -> None:
                raise RequestTimeout("Nobody answers.")

            monkeypatch.setattr("aegis_cluster.client.read.member_commits.commit_positions", refuse)
            for message in messages[1:4]:
                await message.ack()
        monkeypatch.undo()
        (said,) = warnings(caplog)
        assert "Nobody answers." in said
        assert f"offsets 1 to 3 of {topic}/0" in said
        assert await rest(engine, topic, group) == [1, 2, 3, 4]

    engine_run(work)
