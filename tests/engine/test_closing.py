"""Sent messages are stored or reported as lost, however their producer or program ends."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import (
    Message,
    Offset,
    ProducerConfig,
    StreamingEngine,
    SubscribeConfig,
    sync,
)
from aegis_cluster.errors import (
    AegisError,
    Misuse,
    OutcomeUnknown,
    RequestTimeout,
    TopicNotFound,
    TransactionAborted,
)
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import (
    FakeNode,
    fake_node,
    mute,
    no_leader,
    run,
    run_on_sockets,
    topic_info,
    until,
)
from tests.engine.endings import forked, no_tasks_left
from tests.places import Embedded, in_simulated_time, with_real_threads

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from aegis_cluster import Pending, Producer
    from tests.places import Place


COUNT = 300


async def send(producer: Producer, topic: str) -> list[Pending]:
    return [await producer.send(topic, Message(payload=n)) for n in range(COUNT)]


async def stored(place: Place, topic: str) -> int:
    async with place.new_engine() as engine:
        return len(await engine.history(topic, 2 * COUNT))


class Left(BaseException):
    """Stands for `SystemExit`, which a test cannot raise in an event loop."""


async def by_closing(engine: StreamingEngine, topic: str) -> None:
    producer = engine.producer()
    await send(producer, topic)
    await producer.close()


async def by_the_engine(engine: StreamingEngine, topic: str) -> None:
    await send(engine.producer(), topic)


async def by_an_exception(engine: StreamingEngine, topic: str) -> None:
    async with engine.producer() as producer:
        await send(producer, topic)
        raise ValueError("mine")


async def by_leaving_all(engine: StreamingEngine, topic: str) -> None:
    await send(engine.producer(), topic)
    raise Left


async def by_cancelling(engine: StreamingEngine, topic: str) -> None:
    await send(engine.producer(), topic)
    task = asyncio.current_task()
    assert task is not None
    task.cancel()
    await asyncio.sleep(0)


ENDS = (by_closing, by_the_engine, by_an_exception, by_leaving_all, by_cancelling)


@pytest.mark.parametrize("end", ENDS)
def test_sent_messages_are_stored_however_the_program_leaves_the_engine(
    place: Place,
    topic: str,
    end: Callable[[StreamingEngine, str], Awaitable[None]],
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def work() -> None:
        async with place.new_engine() as engine:
            await engine.create_topic(topic)
            await end(engine, topic)

    async def main() -> None:
        task = asyncio.create_task(work())
        await asyncio.wait([task])
        if not task.cancelled():
            assert task.exception() is None or isinstance(task.exception(), ValueError | Left)
        assert await stored(place, topic) == COUNT

    place.run(main())
    assert not caplog.messages


@with_real_threads
def test_asyncio_run_closes_an_engine_that_was_left_open(place: Place, topic: str) -> None:
    engine = place.new_engine()

    async def work() -> None:
        await engine.__aenter__()
        await engine.create_topic(topic)
        await send(engine.producer(), topic)

    place.run(work())
    assert place.run(stored(place, topic)) == COUNT
    with pytest.raises(Misuse, match="closed with its event loop"):
        place.run(engine.publish(topic, Message(payload=1)))


# ---- where nothing can be stored


@pytest.mark.parametrize(
    ("answer", "reason", "said"),
    [
        (mute, OutcomeUnknown, "closed before an answer came"),
        # A request that is under way at the time may still succeed.
        (no_leader, (RequestTimeout, OutcomeUnknown), "closed before"),
    ],
)
@pytest.mark.parametrize("closed", ["producer", "engine"])
def test_closing_ends_in_time_and_says_how_many_messages_may_be_lost(
    answer: Any,
    reason: type[AegisError] | tuple[type[AegisError], ...],
    said: str,
    closed: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def test() -> None:
        async with fake_node(topic_info()) as node:
            async with StreamingEngine.connect(node.endpoint) as engine:
                node.answers[Api.PRODUCE] = answer
                producer = engine.producer()
                pending = await send(producer, "t")
                await until(lambda: node.count(Api.PRODUCE) > 0)
                waiting = asyncio.create_task(pending[0].receipt())
                await asyncio.sleep(0)
                start = time.monotonic()
                with pytest.raises(reason, match=said):
                    await (producer if closed == "producer" else engine).close(timeout=0.1)
                assert time.monotonic() - start < 0.3
            for future in (waiting, pending[1]):
                with pytest.raises(reason, match=said):
                    await future

    run(test())
    (notices,) = caplog.messages
    assert notices.startswith(f"{COUNT - 1} messages that were sent are not known to be stored:")
    assert said in notices


def test_closing_does_not_log_errors_that_were_raised_before(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            await engine.publish("t", Message(payload=0))
            del node.topics["t"]
            node.answers[Api.PRODUCE] = no_leader
            producer = engine.producer()
            for pending in await send(producer, "t"):
                with pytest.raises(TopicNotFound):
                    await pending
            with pytest.raises(TopicNotFound):
                await engine.publish_many("t", range(10))
            await producer.close()

    run(test())
    assert not caplog.messages


async def close_engine(engine: StreamingEngine) -> None:
    await send(engine.producer(), "t")
    await engine.close()


async def leave_producer(engine: StreamingEngine) -> None:
    async with engine.producer() as producer:
        await send(producer, "t")


@pytest.mark.parametrize("close", [close_engine, leave_producer])
def test_a_cancelled_close_ends_soon(
    close: Callable[[StreamingEngine], Awaitable[None]],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("aegis_cluster.client.session.CLOSE_TIMEOUT_S", 0.1)

    async def test() -> None:
        async with fake_node(topic_info()) as node:
            node.answers[Api.PRODUCE] = mute
            engine = await StreamingEngine.connect(node.endpoint).__aenter__()
            start = time.monotonic()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(close(engine), 0.1)
            assert time.monotonic() - start < 0.3
            with suppress(OutcomeUnknown):  # unless the cancellation has ended the producer's block
                await engine.close()

    run(test())
    assert caplog.messages[0].startswith(f"{COUNT} messages")


def test_closing_counts_lost_messages_that_were_sent_without_acks(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """With `acks="none"`, the receipt comes as soon as the message is sent."""

    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.PRODUCE] = mute
            producer = engine.producer(ProducerConfig(acks="none"))
            await (await producer.send("t", Message(payload=0)))
            with pytest.raises(OutcomeUnknown):
                await producer.close(timeout=0)

    run(test())
    assert caplog.messages[0].startswith("1 messages")


@in_simulated_time
def test_closing_a_producer_aborts_its_open_transaction(place: Place, topic: str) -> None:
    """Otherwise readers of committed messages would wait for its timeout, a minute."""

    async def main() -> None:
        async with place.new_engine() as engine:
            await engine.create_topic(topic)
            producer = engine.producer(ProducerConfig(transactional_id=topic))
            block = producer.transaction()
            tx = await block.__aenter__()
            pending = await tx.send(topic, Message(payload="not committed"))
            await pending
            late = await tx.send(topic, Message(payload="on its way"))
            await producer.close()
            with pytest.raises(TransactionAborted, match="ended without a commit"):
                await late
            with pytest.raises(TransactionAborted, match="ended without a commit"):
                await block.__aexit__(None, None, None)
            await engine.publish(topic, Message(payload="next"))
            async with engine.subscribe(topic, SubscribeConfig(start=Offset.EARLIEST)) as reader:
                assert (await asyncio.wait_for(anext(reader), 10)).payload == "next"

    place.run(main())


# ---- event loops, processes and interpreters that end


def test_a_directory_is_released_although_its_event_loop_was_closed(tmp_path: Path) -> None:
    async def work() -> None:
        await engine.__aenter__()
        await engine.create_topic("t")

    async def close_and_open_again() -> None:
        await engine.close()
        async with StreamingEngine.open(tmp_path) as again:
            assert await again.list_topics() == ["t"]

    engine = StreamingEngine.open(tmp_path)
    loop = asyncio.new_event_loop()
    loop.run_until_complete(work())
    with pytest.raises(Misuse, match="Close it there"):
        asyncio.run(engine.close())
    loop.run_until_complete(no_tasks_left())
    loop.close()
    asyncio.run(close_and_open_again())


def test_messages_that_a_closed_event_loop_has_not_sent_are_counted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def work(engine: StreamingEngine, node: FakeNode) -> None:
        await engine.__aenter__()
        await send(engine.producer(), "t")
        await until(lambda: node.count(Api.PRODUCE) > 0)
        await no_tasks_left()

    async def test() -> None:
        async with fake_node(topic_info()) as node:
            node.answers[Api.PRODUCE] = mute
            engine = StreamingEngine.connect(node.endpoint)
            loop = asyncio.new_event_loop()
            await asyncio.to_thread(loop.run_until_complete, work(engine, node))
            loop.close()
            with pytest.raises(OutcomeUnknown, match="event loop has ended"):
                await engine.close()

    run_on_sockets(test())
    (notices,) = caplog.messages
    assert notices.startswith(f"{COUNT} messages")


def test_a_forked_child_does_not_close_the_engine_of_its_parent(tmp_path: Path) -> None:
    with sync.StreamingEngine.open(tmp_path) as engine:
        engine.create_topic("t")
        subscriber = engine.subscribe("t", SubscribeConfig(start=Offset.EARLIEST)).__enter__()
        producer = engine.producer().__enter__()

        def leave() -> None:
            with pytest.raises(Misuse, match="forked"):
                engine.list_topics()
            producer.__exit__(None, None, None)
            subscriber.__exit__(None, None, None)
            subscriber.close()
            engine.__exit__(None, None, None)
            engine.close()

        assert forked(leave) == 0
        producer.send("t", Message(payload="goes on")).result()
        assert next(subscriber).payload == "goes on"


LEFT_OPEN = """
import sys
from aegis_cluster import Message
from aegis_cluster.sync import StreamingEngine
engine = StreamingEngine.open(sys.argv[1]).__enter__()
engine.create_topic("t")
producer = engine.producer()
for number in range(300):
    producer.send("t", Message(payload=number))
"""
LOOP_CLOSED = """
import asyncio, sys
from aegis_cluster import Message, StreamingEngine
async def main():
    engine = await StreamingEngine.open(sys.argv[1]).__aenter__()
    await engine.create_topic("t")
    producer = engine.producer()
    for number in range(300):
        await producer.send("t", Message(payload=number))
loop = asyncio.new_event_loop()
loop.run_until_complete(main())
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("program", "kept", "said"),
    [(LEFT_OPEN, COUNT, ""), (LOOP_CLOSED, 0, "300 messages that were sent are not known")],
    ids=["sync", "its loop was not ended"],
)
def test_messages_of_a_program_that_closes_nothing_are_stored_or_counted(
    tmp_path: Path, program: str, kept: int, said: str
) -> None:
    data = tmp_path / "data"
    ended = subprocess.run(
        [sys.executable, "-c", program, str(data)], capture_output=True, text=True, check=True
    )
    assert said in ended.stderr if said else not ended.stderr
    assert asyncio.run(stored(Embedded(data), "t")) == kept
