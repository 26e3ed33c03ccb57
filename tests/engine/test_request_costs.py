"""Single requests do no needless work, and bulk traffic keeps its behaviour on the quick paths."""

import asyncio
import threading

from aegis_cluster import ProducerConfig
from aegis_cluster.broker.subscriptions.live import LiveSubscription
from aegis_cluster.client.publish import compressor
from aegis_cluster.wire import batch
from tests.engine.test_tasks import working
from tests.places import everywhere, in_simulated_time

VALUES = [b"%06d" % number * 200 for number in range(3_000)]


@in_simulated_time
def test_one_task_at_a_time_takes_one_poll_each(engine_run, topic, monkeypatch):
    polls = []
    poll = LiveSubscription.poll
    monkeypatch.setattr(
        LiveSubscription, "poll", lambda *call: (polls.append(call[2]), poll(*call))[1]
    )

    async def main(engine):
        await engine.create_topic(topic)
        async with working(engine, topic):
            for number in range(60):
                if number == 10:
                    polls.clear()
                assert await (await engine.enqueue(topic, number)).result() == number
            assert len(polls) <= 52

    engine_run(main)


async def write_and_read(engine, topic):
    await engine.create_topic(topic, partitions=1)
    async with engine.producer(ProducerConfig(compression="lz4")) as producer:
        for value in VALUES:
            producer.post(topic, value)
        await asyncio.sleep(0)
        await producer.send(topic, b"last")
    read = []
    async with engine.subscribe(topic, start="earliest") as subscriber:
        while len(read) <= len(VALUES):
            read += [message.payload for message in await subscriber.poll()]
    assert read == [*VALUES, b"last"]


@everywhere
def test_large_batches_are_compressed_once_and_keep_their_order(engine_run, topic, monkeypatch):
    sizes = []
    compress = batch.compress
    monkeypatch.setattr(
        batch, "compress", lambda codec, body: (sizes.append(len(body)), compress(codec, body))[1]
    )
    engine_run(lambda engine: write_and_read(engine, topic))
    assert max(sizes) >= compressor.LARGE_BYTES
    assert sum(sizes) < 1.1 * sum(map(len, VALUES))


def test_a_batch_is_sent_although_its_thread_has_failed(engine_run, topic, monkeypatch):
    failed = threading.Event()

    def fail():
        failed.set()
        raise MemoryError

    monkeypatch.setattr(batch.BatchBuilder, "compression", lambda _: fail)
    engine_run(lambda engine: write_and_read(engine, topic))
    assert failed.is_set()
