"""The client's shortcuts store and deliver what the general way does."""

from __future__ import annotations

import inspect
import random
from datetime import UTC, datetime

import pytest

from aegis_cluster import Message, Producer, StreamingEngine
from aegis_cluster.client.message import from_columns, from_record, to_row
from aegis_cluster.errors import ConfigError, CorruptRecord, MessageTooLarge, Misuse
from aegis_cluster.wire.batch import decode_batch, decode_columns, encode_batch
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import fake_node, run, topic_info

OPTIONS = {"key": "k", "headers": {"h": "1"}, "timestamp": datetime(2020, 1, 1, tzinfo=UTC)}
LATER = ("delay", "at")


def stored(call, wrap):
    """The outcomes and batches of the same calls. A `Message` always takes the general way."""
    seen = []

    async def test():
        rng = random.Random(1)
        async with (
            fake_node(topic_info(partitions=3)) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            async with engine.producer(batch_size=4_000) as producer:
                await (await producer.send("t", b"first"))
                for _ in range(300):
                    value = rng.randbytes(rng.choice([0, 5, 5, 5, 300, 1_000, 1_001]))
                    options = {
                        name: value for name, value in OPTIONS.items() if rng.random() < 0.05
                    }
                    try:
                        result = getattr(producer, call)("t", wrap(value), **options)
                        if call == "send":
                            await result
                    except MessageTooLarge as error:
                        seen.append(str(error))
            for request in node.requests:
                if request.api == Api.PRODUCE:
                    for partition, batch in zip(request.fields[0], request.parts, strict=True):
                        seen.append((partition, list(decode_batch(batch))))

    run(test())
    return seen


@pytest.mark.parametrize("call", ["send", "post"])
def test_bare_values_are_stored_like_messages(call):
    assert stored(call, bytes) == stored(call, lambda value: Message(payload=value))


@pytest.mark.parametrize("call", [Producer.send, Producer.post])
def test_the_comparison_has_every_option(call):
    """A shortcut must not drop a new one."""
    options = set(list(inspect.signature(call).parameters)[3:])
    assert options - {"timeout", *LATER} == OPTIONS.keys()


@pytest.mark.parametrize("option", LATER)
def test_a_bare_value_for_later_takes_no_shortcut(option):
    async def test():
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
            engine.producer() as producer,
        ):
            await (await producer.send("t", b"first"))
            with pytest.raises((Misuse, ConfigError), match=option):
                await producer.send("t", b"second", **{option: "some day"})

    run(test())


def test_posted_messages_with_and_without_keys_and_headers_keep_their_order():
    async def test():
        rng = random.Random(2)
        async with (
            fake_node(topic_info(partitions=3)) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            posted = []
            async with engine.producer(batch_size=4_000) as producer:
                for number in range(900):
                    key = rng.choice([None, "a", "b", "c", "d", "e"])
                    headers = rng.choice([{}, {}, {"late": str(number)}])
                    value = b"%04d" % number + bytes(rng.choice([0, 30, 900]))
                    producer.post("t", value, key, headers=headers or None)
                    posted.append((value, key, headers))
                    if number % 200 == 0:
                        await producer.drain()
            read = await engine.history("t", 1_000)
            assert sorted((m.payload, m.key, m.headers) for m in read) == posted
            for partition in range(3):
                mine = sorted((m.offset, m.payload) for m in read if m.partition == partition)
                assert [value for _, value in mine] == sorted(value for _, value in mine)
            assert all(m.partition == partition_for(m.key.encode(), 3) for m in read if m.key)
            requests = (request for request in node.requests if request.api == Api.PRODUCE)
            assert max(len(batch) for request in requests for batch in request.parts) <= 4_000

    run(test())


@pytest.mark.parametrize("keys", [None, [f"key-{number % 7}" for number in range(200)]])
@pytest.mark.parametrize("kind", [b"%d".__mod__, str, int])
def test_columns_are_stored_like_single_messages(kind, keys):
    values = list(map(kind, range(200)))

    async def test():
        count = 3 if keys else 1
        topics = topic_info(partitions=count), topic_info("rows", partitions=count, first_log=4)
        async with fake_node(*topics) as node, StreamingEngine.connect(node.endpoint) as engine:
            await engine.publish_many("t", values, keys)
            await engine.publish_many("rows", [Message(payload=value) for value in values], keys)
            columns, rows = [await engine.history(topic, 200) for topic in ("t", "rows")]
            assert len(columns) == 200
            assert sorted(map(contents, columns)) == sorted(map(contents, rows))

    run(test())


def test_a_loop_delivers_what_single_steps_do():
    async def test():
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            for size in (1, 2, 50, 1, 6):
                await engine.publish_many("t", range(size))
            looped = []
            async with engine.subscribe("t", start="earliest") as subscriber:
                async for message in subscriber:
                    looped.append((contents(message), subscriber.position(0)))
                    if len(looped) == 60:
                        break
            async with engine.subscribe("t", start="earliest") as subscriber:
                stepped = [
                    (contents(await anext(subscriber)), subscriber.position(0)) for _ in looped
                ]
            assert looped == stepped

    run(test())


def contents(message):
    return message.partition, message.offset, message.key, message.payload, message.headers


def test_many_small_values_make_few_batches():
    async def test():
        topic = topic_info(partitions=3)
        async with fake_node(topic) as node, StreamingEngine.connect(node.endpoint) as engine:
            receipts = await engine.publish_many("t", [bytes(100)] * 7_500)
            assert [receipt.count for receipt in receipts] == [7_500]

    run(test())


def test_messages_that_are_decoded_together_equal_single_ones_up_to_a_damaged_one():
    kinds = [
        Message(None, b"plain"),
        Message("k", {"a": [1]}),
        Message(b"k", "text"),
        Message("k", None),
        Message("k", 1, {"h": "1"}),
        Message("k", b"plain", {"h": "2"}),
        Message(None, {"at": OPTIONS["timestamp"]}),
    ]
    rows = [to_row(kind, 5) for kind in kinds for _ in range(520)] + [to_row([1], 6)] * 600
    rows = [to_row(kind, 4) for kind in random.Random(1).choices(kinds, k=600)] + rows
    rows.append((6, None, b"[", rows[-1][3]))
    columns = decode_columns(encode_batch(rows))
    messages = from_columns("t", 1, columns, None)
    for record in columns.records()[:-1]:
        assert next(messages) == from_record("t", 1, record)
    with pytest.raises(CorruptRecord):
        next(messages)
