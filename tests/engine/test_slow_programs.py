"""A program that is slow, or that never asks, loses no message by that and hears of every loss.

In simulated time, `time.sleep` blocks the event loop as a slow source of values does.
"""

import asyncio
import random
import time
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from aegis_cluster import Message, StreamingEngine
from aegis_cluster.client.publish import losses
from aegis_cluster.errors import AegisError, MessageTooLarge, OutcomeUnknown, TopicNotFound
from aegis_cluster.limits import MESSAGE_BYTES_MAX
from aegis_cluster.testing import simulated
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import fake_node, mute, run, topic_info

COUNT = 40


def slowly(pause_s):
    for number in range(COUNT):
        time.sleep(pause_s)
        yield number


async def post(sender, values):
    for value in values:
        sender.post("t", value)


async def post_and_drain(sender, values):
    for value in values:
        sender.post("t", value)
        if value % 10 == 0:
            await sender.drain()


async def post_and_yield(sender, values):
    for value in values:
        sender.post("t", value)
        await asyncio.sleep(0)


async def post_large(sender, values):
    for value in values:
        sender.post("t", value, headers={"filler": bytes(300_000)})


async def send(sender, values):
    for value in values:
        await sender.send("t", value)


def in_world(work, seed=0):
    async def opened(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("t")
            return await work(engine, world)

    with simulated(seed=seed, nodes=1) as world:
        return world.run(opened(world))


async def payloads(engine):
    return [message.payload for message in await engine.history("t", 10_000)]


@pytest.mark.parametrize("pause_s", [0.04, 0.5, 4.0])
@pytest.mark.parametrize("way", [post, post_and_drain, post_and_yield, post_large, send])
def test_no_message_expires_while_the_program_is_busy(way, pause_s, caplog):
    async def work(engine, _):
        async with engine.producer(request_timeout=1) as producer:
            await way(producer, slowly(pause_s))
        return await payloads(engine)

    assert in_world(work) == list(range(COUNT))
    assert not caplog.messages


@pytest.mark.parametrize("way", [post, post_and_drain, post_and_yield, send])
def test_nor_does_one_of_a_transaction(way):
    async def work(engine, _):
        producer = engine.producer(request_timeout=1, transactional_id="slow")
        async with producer, producer.transaction() as tx:
            await way(tx, slowly(1.2))
        return await payloads(engine)

    assert in_world(work) == list(range(COUNT))


def test_nor_does_one_of_a_slow_iterator():
    async def work(engine, _):
        await engine.publish_many("t", (n for n in slowly(0.5) for _ in range(200)), timeout=1)
        return len(await payloads(engine))

    assert in_world(work) == COUNT * 200


def test_drain_sends_what_a_slow_program_has_posted():
    async def work(engine, _):
        producer = engine.producer()  # it has neither an id nor a link yet
        await post(producer, slowly(1.0))
        await producer.drain()
        return producer.buffered_bytes

    assert in_world(work) == 0


def test_a_deadline_goes_on_when_the_program_does():
    async def test():
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.PRODUCE] = mute
            producer = engine.producer(request_timeout=3)
            producer.post("t", 1)
            time.sleep(10)  # noqa: ASYNC251
            since = time.monotonic()
            with pytest.raises(OutcomeUnknown):
                await producer.flush()
            assert time.monotonic() - since == pytest.approx(3, abs=0.3)

    run(test())


def test_the_end_of_the_event_loop_finds_the_topic_of_posted_messages(caplog):
    async def work(engine, _):
        before = asyncio.all_tasks()
        producer = engine.producer()
        producer.post("t", 1)
        await producer.drain()
        for task in asyncio.all_tasks() - before:  # as `asyncio.run` does
            task.cancel()
        await asyncio.sleep(0)
        await producer.close()
        return await payloads(engine)

    assert in_world(work) == [1]
    assert not caplog.messages


# ---- losses


def counts(caplog):
    return [
        int(reported.split()[0])
        for reported in caplog.messages
        if "not known to be stored" in reported
    ]


@pytest.mark.parametrize("way", [post, send])
def test_losses_are_logged_when_they_begin_and_then_once_a_minute(way, caplog):
    def refuse(_):
        raise TopicNotFound("t is gone.")

    async def work(world):
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.PRODUCE] = refuse
            producer = engine.producer()
            for second in range(100):
                await way(producer, [second])
                await asyncio.sleep(1)
                assert len(counts(caplog)) == 1 + second // losses.AGAIN_S

    with simulated(nodes=0) as world, pytest.raises(TopicNotFound):  # by closing the engine
        world.run(work(world))
    assert counts(caplog) == [1, 60, 39]
    assert "t is gone" in caplog.messages[0]


def test_an_error_that_is_awaited_late_hides_no_other_loss(caplog):
    async def test():
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.PRODUCE] = mute
            producer = engine.producer(request_timeout=1)
            first = await producer.send("t", 1)
            await asyncio.sleep(3)
            producer.post("t", 2)
            await asyncio.sleep(3)
            with suppress(OutcomeUnknown):
                await first

    with pytest.raises(OutcomeUnknown):  # by closing the engine
        run(test())
    assert counts(caplog) == [1, 1]


# ---- `post` means the same as `send`

VALUES = [b"", b"bytes", bytes(1_024), bytes(1_025), "täxt", 5, {"a": [1.5]}, None, (1,)]
KEYS = [None, None, "", "key", "ü", b"key", b"\xff", 5]
MORE = [{}] * 6 + [
    {"headers": {}},
    {"headers": {"h": "x"}},
    {"timestamp": datetime(2024, 5, 6, tzinfo=UTC)},
]


def calls_of(seed):
    """Runs of similar messages, because `post` packs those together, with pauses between some."""
    chance = random.Random(seed)
    for _ in range(12):
        values = (
            chance.sample([*VALUES, Message("own", b"v")], 2) if chance.random() < 0.5 else [b"v"]
        )
        key, more = chance.choice(KEYS), chance.choice(MORE)
        for _ in range(chance.randrange(1, 6)):
            yield chance.choice([0, 0, 0.001, 2.0]), chance.choice(values), key, more
        if chance.random() < 0.5:
            yield None


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("entered", [True, False], ids=["entered", "not entered"])
def test_a_posted_message_is_the_one_that_send_stores(seed, entered):
    async def stored_by(engine, is_posted):
        topic = f"t{is_posted:d}"
        await engine.create_topic(topic, max_message_size="1KB")
        producer, results, times = engine.producer(), [], []
        if entered:
            await producer.__aenter__()
        for call in calls_of(seed):
            if call is None:
                await producer.drain()
                continue
            pause_s, value, key, more = call
            time.sleep(pause_s)  # noqa: ASYNC251
            try:
                if is_posted:
                    producer.post(topic, value, key, **more)
                else:
                    await producer.send(topic, value, key=key, **more)
            except AegisError as error:
                results.append((type(error), str(error).replace(topic, "")))
            else:
                given = more.get("timestamp")
                times.append(round(given.timestamp() * 1000) if given else time.time_ns() // 10**6)
        await producer.flush()
        stored = sorted(await engine.history(topic, 1_000), key=lambda message: message.offset)
        found = [round(message.timestamp.timestamp() * 1000) for message in stored]
        assert found == pytest.approx(times, abs=0 if is_posted else 100)  # `send` may wait
        return results, [
            (message.key, message.payload, dict(message.headers)) for message in stored
        ]

    async def work(engine, _):
        assert await stored_by(engine, True) == await stored_by(engine, False)

    in_world(work, seed)


@pytest.mark.parametrize(("topic", "limit"), [("t", 1_048_576), ("unknown", MESSAGE_BYTES_MAX)])
def test_a_message_that_is_too_large_is_refused_with_its_size(topic, limit):
    async def work(engine, _):
        with pytest.raises(MessageTooLarge, match=f"of {limit + 1} bytes .*: {limit}"):
            engine.producer().post(topic, bytes(limit + 1))

    in_world(work)
