"""`send` has the same receipts and errors whether it uses a queue or not."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.publish.pending import QueuedPending
from aegis_cluster.client.publish.posting import DIRECT_SENDS
from aegis_cluster.client.publish.sender import STREAM_RECORDS
from aegis_cluster.errors import MessageTooLarge, OutcomeUnknown, RequestTimeout
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import fake_node, mute, run, topic_info


async def open_queue(producer):
    for number in range(DIRECT_SENDS):
        await producer.send("t", -1 - number)


def test_each_receipt_names_its_message_among_posts_and_direct_sends():
    async def test():
        topic = topic_info(partitions=3)
        async with fake_node(topic) as node, StreamingEngine.connect(node.endpoint) as engine:
            sent = {}
            async with engine.producer(batch_size=2_000) as producer:
                for number in range(900):
                    key = [None, "a", "b", "c", "d"][number % 5]
                    if number % 7 == 0:
                        producer.post("t", number, key)
                    else:
                        timeout = 20 if number % 200 == 1 else None
                        sent[number] = await producer.send("t", number, key=key, timeout=timeout)
                assert sum(type(pending) is QueuedPending for pending in sent.values()) > 600
                assert not sent[899].done
                receipts = {number: await pending for number, pending in reversed(sent.items())}
            read = {(m.partition, m.offset): m.payload for m in await engine.history("t", 999)}
            assert len(read) == 900
            assert all(read[r.partition, r.offset] == number for number, r in receipts.items())
            assert all(pending.done for pending in sent.values())
            for partition in range(3):
                numbers = [read[place] for place in sorted(read) if place[0] == partition]
                assert numbers == sorted(numbers)

    run(test())


def test_the_value_is_fixed_at_the_call_and_a_large_one_is_refused_by_it():
    async def test():
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            async with engine.producer() as producer:
                await open_queue(producer)
                value = {"n": 1}
                sending = producer.send("t", value)
                value["n"] = 2
                assert type(await sending) is QueuedPending
                with pytest.raises(MessageTooLarge):
                    await producer.send("t", bytes(1_001))
            assert (await engine.history("t", 1))[0].payload == {"n": 1}

    run(test())


@pytest.mark.parametrize("is_topic_forgotten", [False, True])
def test_a_queued_message_gets_an_error_when_its_producer_gives_up(is_topic_forgotten):
    async def test():
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.PRODUCE] = mute
            producer = engine.producer()
            await open_queue(producer)
            pending = await producer.send("t", 1)
            assert type(pending) is QueuedPending
            if is_topic_forgotten:
                engine.cluster.metadata.topics.clear()
            receipt = asyncio.ensure_future(pending)
            await asyncio.sleep(0)
            with pytest.raises((RequestTimeout, OutcomeUnknown)):
                await producer.close(timeout=0)
            with pytest.raises((RequestTimeout, OutcomeUnknown)):
                await asyncio.wait_for(receipt, 5)
            assert pending.done

    run(test())


def test_a_stream_of_posts_fills_its_batches_and_its_end_leaves_without_a_flush():
    async def test():
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
            engine.producer(linger="60s") as producer,
        ):
            await (await producer.send("t", b"first"))
            for _ in range(20):
                for _ in range(STREAM_RECORDS):
                    producer.post("t", b"value")
                await producer.drain()
            await asyncio.sleep(1)
            assert producer.buffered_bytes == 0
            requests = (request for request in node.requests if request.api == Api.PRODUCE)
            counts = [batch_header(batch).count for request in requests for batch in request.parts]
            assert counts == [1, STREAM_RECORDS, 19 * STREAM_RECORDS]

    run(test())
