"""Publishing: single messages, many at once, to several topics, and with a producer."""

from __future__ import annotations

import asyncio
import time
from datetime import datetime
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import (
    BatchReceipt,
    Message,
    Offset,
    Pending,
    ProducerConfig,
    Receipt,
    StreamingEngine,
    SubscribeConfig,
    TopicConfig,
)
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.publish.partition_queue import EPOCH_MAX
from aegis_cluster.errors import (
    ConfigError,
    MessageTooLarge,
    Misuse,
    OutcomeUnknown,
    PartlyPublished,
    RequestTimeout,
    TopicExists,
    TopicNotFound,
    UnsupportedPayload,
)
from tests.places import everywhere
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from tests.places import Run

EARLIEST = SubscribeConfig(start=Offset.EARLIEST)


async def read(engine: StreamingEngine, topic: str, count: int) -> list[Any]:
    """The payloads of the first `count` messages."""
    found: list[Any] = []
    async with engine.subscribe(topic, EARLIEST) as subscriber:
        while len(found) < count:
            polled = await subscriber.poll(count - len(found), timeout=WAIT_MAX_S)
            assert polled, f"only {len(found)} of {count} came"
            found.extend(message.payload for message in polled)
    return found


@everywhere
def test_topics_can_be_created_listed_described_and_deleted(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=3, retention="1h"))
        assert topic in await engine.list_topics()
        found = await engine.describe_topic(topic)
        assert (found.partitions, found.settings.retention_ms) == (3, 3_600_000)
        assert sorted(found.replicas) == [0, 1, 2]
        with pytest.raises(TopicExists):
            await engine.create_topic(topic)
        await engine.create_topic(topic, exist_ok=True)
        await engine.delete_topic(topic)
        assert topic not in await engine.list_topics()
        with pytest.raises(TopicNotFound):
            await engine.describe_topic(topic)

    engine_run(work)


@everywhere
def test_a_receipt_has_the_place_and_time_of_its_message(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        before = time.time()
        first = await engine.publish(topic, Message(payload="a"))
        second = await engine.publish(topic, Message(payload="b"))
        assert (first.topic, first.partition, first.offset) == (topic, 0, 0)
        assert second.offset == 1
        assert before - 1 < first.timestamp.timestamp() < time.time() + 1
        offsets = await engine.offsets(topic)
        assert offsets[0].high_watermark == 2

    engine_run(work)


def test_messages_with_the_same_key_go_to_one_partition(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=4))
        receipts = [await engine.publish(topic, Message(key="k", payload=n)) for n in range(5)]
        assert len({receipt.partition for receipt in receipts}) == 1
        assert [receipt.offset for receipt in receipts] == [0, 1, 2, 3, 4]

    engine_run(work)


def test_the_receipts_of_publish_many_count_every_message(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=2))
        receipts = await engine.publish_many(topic, range(1_000), keys=map(str, range(1_000)))
        assert all(isinstance(receipt, BatchReceipt) for receipt in receipts)
        assert sum(receipt.count for receipt in receipts) == 1_000
        assert sorted(await read(engine, topic, 1_000)) == list(range(1_000))

    engine_run(work)


def test_one_message_can_be_published_to_many_topics(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        names = [f"{topic}-{n}" for n in range(3)]
        for name in names:
            await engine.create_topic(name)
        receipts = await engine.publish_to_many(names, Message(payload={"to": "all"}))
        assert [receipt.topic for receipt in receipts] == names
        for name in names:
            assert await read(engine, name, 1) == [{"to": "all"}]

    engine_run(work)


def test_publishing_to_many_topics_reports_a_missing_one(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        with pytest.raises(PartlyPublished) as caught:
            await engine.publish_to_many([topic, f"{topic}-none"], Message(payload=1))
        assert (caught.value.failed, caught.value.unknown) == ([1], [])
        assert [receipt.topic for receipt in caught.value.receipts] == [topic]
        with pytest.raises(TopicNotFound):
            await engine.publish_to_many([f"{topic}-none"], Message(payload=1))

    engine_run(work)


@pytest.mark.parametrize(
    ("message", "error"),
    [
        (Message(payload=b"x" * 2_000_000), MessageTooLarge),
        (Message(payload=(1, 2)), UnsupportedPayload),
        (Message(payload={1: "one"}), UnsupportedPayload),
        (Message(payload=float("nan")), UnsupportedPayload),
        (Message(key=5, payload=1), UnsupportedPayload),  # type: ignore[arg-type]
        (Message(payload=1, headers={"aegis": "x"}), Misuse),
        (Message(payload=1, timestamp=datetime(2026, 1, 1)), Misuse),  # noqa: DTZ001 - no zone
    ],
)
def test_a_message_that_cannot_be_stored_is_refused_at_once(
    engine_run: Run, topic: str, message: Message, error: type[Exception]
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        with pytest.raises(error):
            await engine.publish(topic, message)
        async with engine.producer() as producer:
            with pytest.raises(error):
                await producer.send(topic, message)
        assert (await engine.offsets(topic))[0].high_watermark == 0

    engine_run(work)


def test_a_producer_sends_without_waiting(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer(ProducerConfig(linger="1ms", compression="lz4")) as producer:
            pending = [await producer.send(topic, Message(payload=n)) for n in range(500)]
            assert isinstance(pending[0], Pending)
            receipts = [await sent for sent in pending]
            assert all(sent.done for sent in pending)
        assert all(isinstance(receipt, Receipt) for receipt in receipts)
        assert [receipt.offset for receipt in receipts] == list(range(500))
        assert await read(engine, topic, 500) == list(range(500))

    engine_run(work)


def test_plain_bytes_keep_their_order_and_limits_among_other_messages(
    engine_run: Run, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Within one millisecond, `send` takes fewer steps for them."""
    now = time.time_ns()
    monkeypatch.setattr(time, "time_ns", lambda: now)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=1, max_message_size="2KB"))
        values = [b"%d" % number if number % 13 else f"text {number}" for number in range(600)]
        pendings = {}
        async with engine.producer(batch_size="5KB") as producer:
            for number, value in enumerate(values):
                if number % 50 == 7:
                    producer.post(topic, value)
                else:
                    pendings[number] = await producer.send(topic, value)
                if number % 100 == 3:
                    with pytest.raises(MessageTooLarge):
                        await producer.send(topic, bytes(3_000))
        assert [(await sent).offset for sent in pendings.values()] == list(pendings)
        assert await read(engine, topic, len(values)) == values
        with pytest.raises(Misuse):
            await producer.send(topic, b"late")

    engine_run(work)


def test_flush_waits_for_all_messages(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        producer = engine.producer(ProducerConfig(linger="60s"))
        pending = [await producer.send(topic, Message(payload=n)) for n in range(10)]
        await producer.flush()
        assert all(sent.done for sent in pending)
        assert (await engine.offsets(topic))[0].high_watermark == 10
        await producer.flush()
        await producer.close()
        with pytest.raises(Misuse, match="closed"):
            await producer.send(topic, Message(payload=1))

    engine_run(work)


def test_flush_raises_the_error_of_a_message_that_was_not_awaited(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        producer = engine.producer()
        await producer.send(topic, Message(payload=1))
        await producer.flush()
        await producer.send(topic, Message(payload=2), timeout=1e-9)
        with pytest.raises((RequestTimeout, OutcomeUnknown)):
            await producer.flush()
        await producer.flush()  # the error is raised only once
        await producer.close()

    engine_run(work)


def test_a_full_buffer_slows_its_sender_down(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer(ProducerConfig(buffer_size="8MB", batch_size="1MB")) as producer:
            for _ in range(60):
                await producer.send(topic, Message(payload=b"x" * 500_000))
                assert producer.buffered_bytes <= 8 * 1024 * 1024
        assert (await engine.offsets(topic))[0].high_watermark == 60

    engine_run(work)


def test_publish_many_fills_its_batches(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        many = [b"x" * 1_000] * 3_000
        counts = [receipt.count for receipt in await engine.publish_many(topic, many)]
        assert sum(counts) == 3_000
        assert max(counts) * 1_000 > 1_000_000

    engine_run(work)


def test_a_producer_without_idempotence_stores_its_messages(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer(ProducerConfig(idempotent=False)) as producer:
            for number in range(20):
                await producer.send(topic, Message(payload=number))
        assert await read(engine, topic, 20) == list(range(20))

    engine_run(work)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"acks": "all"}, """allowed: "quorum" or "leader" or "none"."""),
        ({"acks": "leader", "idempotent": True}, "idempotent = True does not work with acks"),
        ({"acks": "none", "idempotent": True}, "idempotent = True does not work with acks"),
        ({"linger": "5"}, "linger"),
        ({"batch_size": "9GB"}, "batch_size"),
        ({"buffer_size": "1KB"}, "buffer_size"),
        ({"compression": "rar"}, "compression"),
        ({"request_timeout": "soon"}, "request_timeout"),
    ],
)
def test_invalid_producer_settings_are_refused(options: dict[str, Any], said: str) -> None:
    engine = StreamingEngine.connect("tcp://127.0.0.1:1")
    with pytest.raises(ConfigError, match=said):
        engine.producer(**options)


def test_a_channel_is_the_engine_bound_to_a_topic(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        channel = engine.channel(topic)
        assert channel.topic == topic
        await channel.publish(Message(payload=1))
        await channel.publish_many([2, 3])
        assert (await channel.offsets())[0].high_watermark == 3
        assert (await channel.describe()).name == topic
        assert [message.payload for message in await channel.history(2)] == [2, 3]
        async with channel.subscribe(EARLIEST) as subscriber:
            assert (await subscriber.poll(1, timeout=WAIT_MAX_S))[0].payload == 1
        async with channel.persistent_subscription("work") as work_to_do:
            assert (await anext(work_to_do)).payload == 1
        await channel.delete()
        assert topic not in await engine.list_topics()

    engine_run(work)


def test_concurrent_first_messages_request_one_producer_id(
    engine_run: Run, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    given: list[int] = []
    ask = ClusterClient.new_producer_id

    async def counted(cluster: ClusterClient, deadline: float) -> int:
        given.append(await ask(cluster, deadline))
        return given[-1]

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await asyncio.gather(*(engine.publish(topic, Message(payload=n)) for n in range(50)))
        assert len(given) == 1

    monkeypatch.setattr(ClusterClient, "new_producer_id", counted)
    engine_run(work)


def test_concurrent_publishers_of_one_engine_store_all_messages(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=2))
        await asyncio.gather(
            *(engine.publish(topic, Message(key=str(n), payload=n)) for n in range(200))
        )
        assert sorted(await read(engine, topic, 200)) == list(range(200))

    engine_run(work)


def test_stats_count_topics_partitions_and_messages(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        before = await engine.stats()
        await engine.create_topic(topic, TopicConfig(partitions=2))
        await engine.publish_many(topic, range(7))
        after = await engine.stats()
        assert after.topics == before.topics + 1
        assert after.partitions == before.partitions + 2
        assert after.messages == before.messages + 7
        assert (after.nodes in (1, 3), after.buffered_bytes) == (True, 0)

    engine_run(work)


def test_a_producer_gets_a_new_id_after_the_last_epoch(engine_run: Run, topic: str) -> None:
    """KIP-98: epochs are int16. The caller does not notice the change."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish(topic, Message(payload="0"))
        (implicit,) = engine.session.producers
        assert implicit._accumulator is not None
        queue = implicit._accumulator._partitions[topic, 0].queue
        first_id = queue.producer_id
        queue.epoch = EPOCH_MAX - 1  # as after many batches with unknown outcomes
        queue.next_sequence = 0
        for number in range(1, 6):
            await engine.publish(topic, Message(payload=str(number)))
            queue._new_epoch()
        assert queue.producer_id != first_id
        assert await read(engine, topic, 6) == [str(number) for number in range(6)]

    engine_run(work)


@pytest.mark.parametrize("acks", ["leader", "none"])
def test_producers_with_fewer_acks_store_their_messages(
    engine_run: Run, topic: str, acks: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=2))
        async with engine.producer(ProducerConfig(acks=acks)) as producer:
            pending = [
                await producer.send(topic, Message(key=str(n), payload=n)) for n in range(100)
            ]
            receipts = [await sent for sent in pending]
            await producer.flush()
            assert producer.buffered_bytes == 0
        if acks == "none":
            assert {receipt.offset for receipt in receipts} == {-1}
        else:
            assert len({(receipt.partition, receipt.offset) for receipt in receipts}) == 100
        assert sorted(await read(engine, topic, 100)) == list(range(100))
        with pytest.raises(TopicNotFound):
            async with engine.producer(ProducerConfig(acks=acks)) as producer:
                await producer.send(f"{topic}-none", Message(payload=1))

    engine_run(work)


@pytest.mark.parametrize(
    "values",
    [
        [b"bytes %d" % n for n in range(5_100)],
        [f"text {n} ä" for n in range(300)],
        [{"n": n, "list": [n]} for n in range(300)],
        [None, b"mixed", "kinds", 1.5, True, [1], {}, "", b""] * 30,
        [b"x" * (n % 7) * 1_000 for n in range(300)],  # more than one batch, of uneven values
    ],
    ids=["bytes", "text", "json", "mixed", "uneven"],
)
@pytest.mark.parametrize("keyed", [False, True], ids=["bare", "keyed"])
def test_publish_many_keeps_values_and_their_order(
    engine_run: Run, topic: str, values: list[Any], keyed: bool
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=1))
        keys = [f"key {n}" for n in range(len(values))] if keyed else None
        receipts = await engine.publish_many(topic, iter(values), keys)
        assert sum(receipt.count for receipt in receipts) == len(values)
        starts = [receipt.base_offset for receipt in receipts]
        assert starts == sorted(starts)
        assert await read(engine, topic, len(values)) == values

    engine_run(work)


def test_publish_many_names_the_messages_that_were_refused(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        values: list[Any] = [b"a", b"x" * 2_000_000, b"b"]
        with pytest.raises(PartlyPublished) as caught:
            await engine.publish_many(topic, values)
        assert (caught.value.failed, caught.value.unknown) == ([1], [])
        assert await read(engine, topic, 2) == [b"a", b"b"]
        with pytest.raises(PartlyPublished) as caught:
            await engine.publish_many(topic, ["good", "\ud800", "good"], ["k", "k", "\ud800"])
        assert (caught.value.failed, caught.value.unknown) == ([1, 2], [])
        with pytest.raises(Misuse, match="one for each"):
            await engine.publish_many(topic, [1, 2], ["only one"])

    engine_run(work)
