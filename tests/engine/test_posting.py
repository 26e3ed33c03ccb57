"""`post` queues messages without waiting. None is lost without an error or a warning."""

from __future__ import annotations

import asyncio
import gc
import threading
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, ProducerConfig, StreamingEngine, TopicConfig, sync
from aegis_cluster.client.publish import posting, posts
from aegis_cluster.errors import (
    BufferFull,
    KeyRequired,
    MessageTooLarge,
    Misuse,
    OutcomeUnknown,
    RequestTimeout,
    TopicNotFound,
    Unavailable,
    UnsupportedPayload,
)
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import fake_node, mute, run, run_on_sockets, topic_info, until
from tests.engine.endings import forked, no_tasks_left
from tests.places import everywhere
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from aegis_cluster import Producer, ReceivedMessage
    from tests.client.fake_node import Request
    from tests.places import Run

TIME = datetime(2024, 5, 6, 7, 8, 9, tzinfo=UTC)


async def history(engine: StreamingEngine, topic: str) -> list[ReceivedMessage]:
    return sorted(
        await engine.history(topic, 100_000),
        key=lambda message: (message.partition, message.offset),
    )


@pytest.mark.parametrize(
    ("given", "found"),
    [
        ({"value": b"bytes"}, (None, b"bytes", {})),
        ({"value": "täxt"}, (None, "täxt", {})),
        ({"value": {"a": [1, None]}}, (None, {"a": [1, None]}, {})),
        ({"value": None, "key": "k"}, ("k", None, {})),
        ({"value": b"v", "key": "ü"}, ("ü", b"v", {})),
        ({"value": b"v", "key": b"\xff"}, (b"\xff", b"v", {})),
        ({"value": 5, "headers": {"h": "x"}, "timestamp": TIME}, (None, 5, {"h": "x"})),
        ({"value": Message(payload=1, key="m", headers={"h": b"\xff"})}, ("m", 1, {"h": b"\xff"})),
    ],
    ids=lambda value: None if isinstance(value, tuple) else "-".join(value),
)
def test_a_posted_message_comes_back_equal(
    engine_run: Run, topic: str, given: dict[str, Any], found: Any
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer() as producer:
            producer.post(topic, **given)
        (message,) = await engine.history(topic, 10)
        assert (message.key, message.payload, dict(message.headers)) == found
        if "timestamp" in given:
            assert message.timestamp == TIME

    engine_run(work)


@everywhere
def test_a_message_has_the_value_that_it_had_at_the_call(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer() as producer:
            value = {"items": [1]}
            producer.post(topic, value)
            value["items"].append(2)
        assert [message.payload for message in await engine.history(topic, 10)] == [{"items": [1]}]

    engine_run(work)


def test_messages_of_all_calls_keep_their_order(engine_run: Run, topic: str) -> None:
    """Also if they differ in what is packed together: keys, headers, types and timestamps."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, partitions=3)
        number = 0
        async with engine.producer() as producer:
            for kind in range(60):
                for _ in range(kind % 5):
                    headers = {"h": "x"} if kind % 7 == 0 else None
                    value = number if kind % 2 else b"%d" % number
                    producer.post(topic, value, "one key", headers=headers)
                    number += 1
                if kind % 3 == 0:
                    await producer.send(topic, number, key="one key")
                    number += 1
                if kind % 11 == 0:
                    await asyncio.sleep(0)
        assert [int(message.payload) for message in await history(engine, topic)] == list(
            range(number)
        )

    engine_run(work)


def test_many_posted_messages_fill_several_batches_and_partitions(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, partitions=3)
        values = [b"%0100d" % number for number in range(30_000)]
        async with engine.producer() as producer:
            for value in values:
                producer.post(topic, value)
        found = await history(engine, topic)
        assert sorted(message.payload for message in found) == values
        assert {message.partition for message in found} == {0, 1, 2}

    engine_run(work)


def test_a_transaction_has_its_posted_messages_or_none(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer(transactional_id=topic) as producer:
            with pytest.raises(Misuse, match="transaction"):
                producer.post(topic, 0)
            async with producer.transaction() as tx:
                for number in range(100):
                    tx.post(topic, number)
            with pytest.raises(Misuse, match="ended"):
                tx.post(topic, 100)
            with suppress(ZeroDivisionError):
                async with producer.transaction() as tx:
                    tx.post(topic, 200)
                    await tx.drain()
                    tx.post(topic, 1 / 0)
        assert [message.payload for message in await engine.history(topic, 1_000)] == list(
            range(100)
        )

    engine_run(work)


# ---- refusals


def test_what_cannot_be_stored_is_refused_at_once(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, max_message_size="1KB")
        await engine.create_topic(f"{topic}.keys", TopicConfig(cleanup="compact"))
        async with engine.producer() as producer:
            producer.post(topic, b"x" * 1024)
            wrong: Any
            for kind, arguments, named in (
                (MessageTooLarge, (topic, b"x" * 1025), {}),
                (MessageTooLarge, (topic, b"x" * 1024, "key"), {}),
                (UnsupportedPayload, (topic, (1, 2)), {}),
                (UnsupportedPayload, (topic, {1, 2}), {}),
                (UnsupportedPayload, (topic, b"x", 5), {}),
                (UnsupportedPayload, (topic, b"x", "\ud800"), {}),
                (KeyRequired, (f"{topic}.keys", b"x"), {}),
                (Misuse, ([topic], b"x"), {}),
                (Misuse, (None, b"x"), {}),
                (Misuse, (topic, b"x"), {"headers": 5}),
                (Misuse, (topic, b"x"), {"timestamp": datetime(1960, 1, 1, tzinfo=UTC)}),
            ):
                wrong = arguments
                with pytest.raises(kind):
                    producer.post(*wrong, **named)
            producer.post(f"{topic}.keys", b"x", "key")
            with pytest.raises(KeyRequired):
                producer.post(f"{topic}.keys", b"x")
        assert len(await engine.history(topic, 10)) == 1
        assert len(await engine.history(f"{topic}.keys", 10)) == 1
        with pytest.raises(Misuse, match="closed"):
            producer.post(topic, b"x")

    engine_run(work)


def test_a_full_buffer_refuses_messages_until_the_program_waits(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        value = b"x" * 100_000
        async with engine.producer(buffer_size="8MB") as producer:
            while producer.buffered_bytes + len(value) + 64 <= 8 * 1024 * 1024:
                producer.post(topic, value)
            with pytest.raises(BufferFull, match=r"await producer.drain\(\)") as refused:
                producer.post(topic, value)
            assert isinstance(refused.value, BufferError)
            for _ in range(200):
                await producer.drain()
                assert producer.buffered_bytes <= 4 * 1024 * 1024
                producer.post(topic, value)
        assert len(await engine.history(topic, 1_000)) == 283

    engine_run(work)


def test_topics_that_share_a_small_buffer_do_not_fill_it_with_reserved_space(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        names = [f"{topic}.{number}" for number in range(20)]
        for name in names:
            await engine.create_topic(name)
        async with engine.producer(ProducerConfig(buffer_size="8MB")) as producer:
            for _ in range(3):
                for name in names:
                    producer.post(name, b"x")
        for name in names:
            assert len(await engine.history(name, 10)) == 3

    engine_run(work)


# ---- every way out


async def by_flushing(producer: Producer) -> None:
    await producer.flush()


async def by_closing(producer: Producer) -> None:
    await producer.close()


async def by_forgetting(producer: Producer) -> None:
    """The engine still has to send what a producer without any reference has accepted."""
    del producer
    gc.collect()


async def by_cancelling(producer: Producer) -> None:
    posted = asyncio.Event()

    async def sender() -> None:
        async with producer:
            producer.post("t", 1)
            posted.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(sender())
    await posted.wait()
    task.cancel()
    await asyncio.wait([task])


@pytest.mark.parametrize("entered", [True, False], ids=["entered", "not entered"])
@pytest.mark.parametrize("end", [by_flushing, by_closing, by_forgetting, by_cancelling])
def test_posted_messages_are_stored_however_the_program_ends(
    end: Callable[[Producer], Awaitable[None]],
    entered: bool,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def test() -> None:
        async with fake_node(topic_info()) as node:
            async with StreamingEngine.connect(node.endpoint) as engine:
                producer = engine.producer()
                if entered:
                    await producer.__aenter__()
                producer.post("t", 0)
                await end(producer)
                del producer
            stored = [value for batch in node.produced for _, values in batch for value in values]
            assert stored == ([b"0", b"1"] if end is by_cancelling else [b"0"])

    run(test())
    assert not caplog.messages


def test_a_topic_that_is_not_known_yet_is_found_first() -> None:
    async def test() -> None:
        async with fake_node(topic_info()) as node:
            async with StreamingEngine.connect(node.endpoint) as engine:
                node.topics["later"] = topic_info("later", first_log=9, max_message_bytes=100)
                producer = engine.producer()
                for size in (10, 200, 20):  # the second one is refused when the limit is known
                    producer.post("later", b"x" * size)
                assert (await producer.send("later", b"last")).done is False
                with pytest.raises(MessageTooLarge):
                    await producer.flush()
                await producer.flush()
            values = [value for batch in node.produced for _, found in batch for value in found]
            assert values == [b"x" * 10, b"x" * 20, b"last"]

    run(test())


def test_messages_that_wait_for_their_topic_take_no_more_space_than_they_need() -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            is_found = asyncio.Event()

            async def metadata(request: Request) -> Any:
                await is_found.wait()
                return node.metadata(request)

            node.topics["later"] = topic_info("later", first_log=9)
            node.answers[Api.METADATA] = metadata
            producer = engine.producer(buffer_size="8MB")
            for number in range(100):
                producer.post("later", b"%d" % number)
                await producer.drain()
            assert producer.buffered_bytes < 10_000
            with pytest.raises(OutcomeUnknown, match=r"after 0\.01 s"):
                await producer.flush(timeout=0.01)
            is_found.set()
            await producer.flush()
            assert producer.buffered_bytes == 0
            values = [value for batch in node.produced for _, found in batch for value in found]
            assert values == [b"%d" % number for number in range(100)]

    run(test())


def test_each_message_has_its_own_time_until_the_topic_is_found() -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.topics["later"] = topic_info("later", first_log=9)
            node.answers[Api.METADATA] = mute
            hurried = engine.producer(request_timeout=0.05)
            hurried.post("later", b"first")
            await asyncio.sleep(0)
            hurried._request_timeout = 30.0
            hurried.post("later", b"second")
            await until(lambda: hurried._accumulator.buffer.failure is not None)
            node.answers[Api.METADATA] = node.metadata
            with pytest.raises(Unavailable):
                await hurried.flush()
            await hurried.flush()
            assert [found for ((_, found),) in node.produced] == [[b"second"]]

    run(test())


def test_small_messages_share_batches_next_to_one_that_fills_a_batch() -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
            engine.producer(batch_size="1KB") as producer,
        ):
            for number in range(200):
                producer.post("t", b"x" * (1_000 if number == 100 else 10))
            await producer.flush()
            sizes = [len(values) for batches in node.produced for _, values in batches]
            assert sum(sizes) == 200
            assert len(sizes) < 20

    run(test())


def test_flush_says_that_a_topic_does_not_exist(caplog: pytest.LogCaptureFixture) -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            producer = engine.producer()
            producer.post("nowhere", 1)
            producer.post("nowhere", 2)
            with pytest.raises(TopicNotFound, match="nowhere"):
                await producer.flush()
            assert producer.buffered_bytes == 0

    run(test())
    (reported,) = caplog.messages
    assert reported.startswith("2 messages that were sent are not known to be stored:")


@pytest.mark.parametrize("topic", ["t", "nowhere"])
def test_closing_in_a_hurry_logs_the_number_of_posted_messages(
    topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.PRODUCE] = node.answers[Api.METADATA] = mute
            producer = engine.producer()
            for number in range(7):
                producer.post(topic, number)
            with pytest.raises(OutcomeUnknown):
                await producer.flush(timeout=0.05)
            producer.post(topic, 7)
            with pytest.raises((OutcomeUnknown, RequestTimeout)):
                await producer.close(timeout=0.05)

    run(test())
    (reported,) = caplog.messages
    assert reported.startswith("8 messages that were sent are not known to be stored:")


def test_posted_messages_of_a_closed_event_loop_are_counted(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.__aenter__()
        producer = engine.producer()
        for number in range(5):
            producer.post("t", number)
        await asyncio.sleep(0)
        await no_tasks_left()

    async def test() -> None:
        async with fake_node(topic_info()) as node:
            engine = StreamingEngine.connect(node.endpoint)
            loop = asyncio.new_event_loop()
            await asyncio.to_thread(loop.run_until_complete, work(engine))
            loop.close()
            with pytest.raises(OutcomeUnknown):
                await engine.close()

    asyncio.run(test())
    assert [reported for reported in caplog.messages if reported.startswith("5 messages")]


def test_a_message_that_passes_its_deadline_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.PRODUCE] = mute
            producer = engine.producer(request_timeout=0.1)
            producer.post("t", 1)
            with pytest.raises((RequestTimeout, OutcomeUnknown)):
                await producer.flush()

    run(test())
    assert caplog.messages[0].startswith("1 messages that were sent are not known")


# ---- threads


def test_another_thread_learns_to_use_the_blocking_classes() -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
            engine.producer() as producer,
        ):
            with pytest.raises(Misuse, match="Other threads use"):
                await asyncio.to_thread(producer.post, "t", 1)

    run_on_sockets(test())


@pytest.mark.parametrize(
    ("share_s", "count"),
    [(0.0, 150), (posting.SHARE_S, 20_000)],
    ids=["taken at once", "taken later"],
)
def test_many_threads_post_without_asyncio(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, share_s: float, count: int
) -> None:
    """The event loop takes the queues again and again while the threads add to them."""
    monkeypatch.setattr(posting, "SHARE_S", share_s)
    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("t")
        with engine.producer(buffer_size="8MB") as producer:

            def post(thread: int) -> None:
                for number in range(count):
                    producer.post("t", b"%d %d" % (thread, number))

            threads = [threading.Thread(target=post, args=(number,)) for number in range(3)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            producer.flush()
        found = [message.payload.split() for message in engine.history("t", 4 * count)]
    for thread in range(3):
        mine = [int(number) for name, number in found if int(name) == thread]
        assert mine == list(range(count))


def test_a_thread_learns_that_the_producer_was_closed_during_its_call(tmp_path: Path) -> None:
    with sync.StreamingEngine.open(tmp_path) as engine:
        engine.create_topic("t")
        producer = engine.producer()
        producer.post("t", 0)
        queue = posts.PostQueue(producer._inner._accumulator.posts, "t", None, 1_000, 0.0)
        producer.close()
        queue.is_taken = True
        producer._queues = {"t": queue}  # what the thread had found before
        with pytest.raises(Misuse, match="closed"):
            producer.post("t", 1)


def test_a_forked_child_cannot_post(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(posting, "SHARE_S", 60.0)  # the queue is open at the fork
    with sync.StreamingEngine.open(tmp_path) as engine:
        engine.create_topic("t")
        with engine.producer() as producer:
            producer.post("t", 0)

            def post() -> None:
                with pytest.raises(Misuse, match="forked"):
                    producer.post("t", 1)

            assert forked(post) == 0
            producer.post("t", 2)
        assert [message.payload for message in engine.history("t", 10)] == [0, 2]


def test_the_blocking_post_waits_while_the_buffer_is_full(tmp_path: Path) -> None:
    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("t")
        with engine.producer(buffer_size="8MB") as producer:
            for _ in range(300):
                producer.post("t", b"x" * 100_000)
        assert sum(offsets.high_watermark for offsets in engine.offsets("t").values()) == 300
