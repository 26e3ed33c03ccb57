"""Engines and subscribers that end early, or with an error, leave nothing behind."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Offset, StreamingEngine, SubscribeConfig, Subscriber, TopicConfig
from tests.places import everywhere
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from tests.places import Place, Run


async def fill(engine: StreamingEngine, topic: str) -> None:
    await engine.create_topic(topic, TopicConfig(partitions=1))
    await engine.publish_many(topic, range(3))


@everywhere
def test_an_engine_is_closed_although_a_callback_raises(
    place: Place, topic: str, group: str
) -> None:
    config = SubscribeConfig(group_id=group, ack_mode="manual", start=Offset.EARLIEST)

    def broken(places: Any) -> None:
        raise ValueError("mine")

    async def work() -> None:
        engine = await place.new_engine().__aenter__()
        await fill(engine, topic)
        subscriber = await engine.subscribe(topic, config).__aenter__()
        await anext(subscriber)  # a coordinator that does not know the topic yet assigns nothing
        subscriber.on_revoked = broken
        with pytest.raises(ValueError, match="mine"):
            await engine.close()
        # Otherwise its directory would still be in use.
        async with place.new_engine() as again, again.subscribe(topic, config) as subscriber:
            assert (await anext(subscriber)).payload == 0

    place.run(work())


async def _joining(
    engine: StreamingEngine, topic: str, config: SubscribeConfig
) -> tuple[Subscriber, asyncio.Task[Any]]:
    """A member that has partitions but reads nothing yet, because its callback never ends."""
    subscriber = engine.subscribe(topic, config)
    called = asyncio.Event()

    async def wait(places: Any) -> None:
        called.set()
        await asyncio.Event().wait()

    subscriber.on_assigned = wait
    entering = asyncio.get_running_loop().create_task(subscriber.__aenter__())
    await called.wait()
    return subscriber, entering


def test_a_member_that_is_cancelled_while_it_joins_leaves_the_group(
    engine_run: Run, topic: str, group: str
) -> None:
    """Otherwise it would keep its partitions and its name as long as the engine is open."""
    config = SubscribeConfig(
        group_id=group, ack_mode="manual", member_id="me", start=Offset.EARLIEST
    )

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic)
        _, entering = await _joining(engine, topic, config)
        entering.cancel()
        with pytest.raises(asyncio.CancelledError):
            await entering
        async with engine.subscribe(topic, config) as subscriber:
            assert (await anext(subscriber)).payload == 0

    engine_run(work)


def test_closing_ends_a_subscriber_that_joins_a_group(
    engine_run: Run, topic: str, group: str
) -> None:
    config = SubscribeConfig(group_id=group, ack_mode="manual", start=Offset.EARLIEST)

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic)
        subscriber, entering = await _joining(engine, topic, config)
        await subscriber.close()
        async with asyncio.timeout(WAIT_MAX_S / 2):
            await entering
            assert [message async for message in subscriber] == []

    engine_run(work)


@pytest.mark.parametrize("when", ["on_assigned", "on_revoked"])
def test_a_callback_may_close_its_subscriber(
    engine_run: Run, topic: str, group: str, when: str
) -> None:
    config = SubscribeConfig(group_id=group, ack_mode="manual", start=Offset.EARLIEST)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=2))
        subscriber = engine.subscribe(topic, config)
        reported: list[Any] = []

        async def close(places: list[Any]) -> None:
            reported.extend(places)
            await subscriber.close()

        setattr(subscriber, when, close)
        async with asyncio.timeout(WAIT_MAX_S), subscriber:
            # The coordinator may not know the new topic yet when the member joins.
            while not reported and len(subscriber.assignment) < 2:  # noqa: ASYNC110 - there is no event
                await asyncio.sleep(0.01)
            async with engine.subscribe(topic, config) as other:
                assert [message async for message in subscriber] == []
                while len(other.assignment) < 2:  # noqa: ASYNC110 - there is no event
                    await asyncio.sleep(0.01)
        assert len(reported) == len(set(reported)) == 2, "the callback gets each partition once"

    engine_run(work)


def test_a_callback_may_call_its_subscriber_while_it_joins(
    engine_run: Run, topic: str, group: str
) -> None:
    config = SubscribeConfig(group_id=group, ack_mode="manual", start=Offset.EARLIEST)

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic)
        subscriber = engine.subscribe(topic, config)
        reported = []

        async def ask(places: Any) -> None:
            reported.append(await subscriber.lag())

        subscriber.on_assigned = ask
        async with asyncio.timeout(WAIT_MAX_S / 2), subscriber:
            assert reported == [{}], "nothing is read yet"

    engine_run(work)


def test_a_named_member_can_join_again_after_a_restart(
    place: Place, topic: str, group: str
) -> None:
    """An embedded coordinator restarts too, and cannot know whether the old member is alive."""
    config = SubscribeConfig(
        group_id=group, ack_mode="manual", member_id="me", start=Offset.EARLIEST
    )

    async def work() -> None:
        async with place.new_engine() as engine:
            await fill(engine, topic)
            async with engine.subscribe(topic, config) as subscriber:
                await (await anext(subscriber)).ack()
        async with place.new_engine() as engine, engine.subscribe(topic, config) as subscriber:
            assert (await anext(subscriber)).payload == 1

    place.run(work())
