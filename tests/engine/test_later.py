"""Messages for a later time, as a program sees them."""

import asyncio
import pickle
from datetime import UTC, datetime, timedelta

import pytest

from aegis_cluster import Message, MessageTooLarge, Misuse, TopicNotFound, sync
from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.errors import InvalidTopic, KeyRequired
from aegis_cluster.wire.partitioner import partition_for
from tests.places import in_simulated_time

without_real_nodes = pytest.mark.parametrize("place", ["simulated", "embedded"], indirect=True)


def now():
    return from_ms(now_ms())


async def payloads(engine, topic):
    return [message.payload for message in await engine.history(topic, 100)]


@without_real_nodes
def test_it_arrives_as_an_ordinary_record(engine_run, topic):
    async def work(engine):
        await engine.create_topic(topic, partitions=3)
        begun = now()
        receipt = await engine.publish(topic, {"a": 1}, key="k", headers={"h": "v"}, delay=0.05)
        async with engine.subscribe(topic, start="earliest") as messages:
            message = await anext(aiter(messages))
        assert now() - begun >= timedelta(milliseconds=50)
        assert (message.key, message.payload, message.headers) == ("k", {"a": 1}, {"h": "v"})
        assert (message.partition, message.offset) == (partition_for(b"k", 3), 0)
        assert (receipt.topic, receipt.partition, receipt.offset) == (topic, -1, -1)
        assert await receipt.cancel() is False
        assert await engine.list_topics() == [topic]

    engine_run(work)


@in_simulated_time
def test_each_comes_within_a_second_of_its_time_and_holds_up_nothing(engine_run, topic):
    async def work(engine):
        await engine.create_topic(topic, partitions=1, retention="2s")
        begun, dated = now(), datetime(2020, 1, 1, tzinfo=UTC)
        await engine.publish(topic, "next year", delay="400d")
        await engine.channel(topic).publish(9, delay="9s")
        await engine.publish_to_many([topic], 6, at=begun + timedelta(seconds=6))
        await engine.publish(topic, 3, delay=timedelta(seconds=3), timestamp=dated)
        await engine.publish(topic, 0, at=dated)
        async with engine.subscribe(topic, start="earliest") as messages:
            for wanted in (0, 3, 6, 9):
                message = await anext(aiter(messages))
                assert message.payload == wanted
                assert wanted <= (now() - begun).total_seconds() < wanted + 2
                age = now() - message.timestamp
                assert message.timestamp == dated if wanted == 3 else age.total_seconds() < 1
        (waiting,) = await engine.list_delayed(topic)
        assert abs(waiting.due - begun - timedelta(days=400)) < timedelta(seconds=2)

    engine_run(work)


@in_simulated_time
def test_messages_for_one_time_keep_their_order(engine_run, topic):
    async def work(engine):
        await engine.create_topic(topic, partitions=1)
        at = now() + timedelta(seconds=3)
        for number in range(20):
            await engine.publish(topic, number, at=at)
        await asyncio.sleep(4)
        assert await payloads(engine, topic) == list(range(20))

    engine_run(work)


@in_simulated_time
def test_a_cancel_says_whether_it_was_in_time(place, topic):
    async def publish(engine):
        await engine.create_topic(topic)
        return [await engine.publish(topic, n, delay="3s") for n in range(3)]

    async def cancel(engine):
        assert [await engine.cancel(first.id) for _ in range(2)] == [True, True]
        name, offset, stored = second.id.split(":")
        assert await engine.cancel(f"{name}:{offset}:{int(stored) + 1}") is False
        await asyncio.sleep(4)
        assert sorted(await payloads(engine, topic)) == [1, 2]
        assert [await engine.cancel(r.id) for r in (first, second)] == [True, False]
        with pytest.raises(Misuse, match=r"engine\.cancel"):
            await third.cancel()

    first, second, third = pickle.loads(pickle.dumps(place.run_with_engine(publish)))
    assert first != second
    place.run_with_engine(cancel)


@in_simulated_time
def test_it_commits_or_aborts_with_its_transaction(engine_run, topic):
    async def work(engine):
        await engine.create_topic(topic, partitions=1)
        async with engine.producer(transactional_id=topic) as producer:
            with pytest.raises(KeyError):  # noqa: PT012
                async with producer.transaction() as tx:
                    aborted = await (await tx.send(topic, "aborted", delay=0))
                    await asyncio.sleep(1)
                    raise KeyError
            async with producer.transaction() as tx:
                await tx.send(topic, "reminder", delay=0.1)
                await tx.send(topic, "placed")
                cancelled = await (await tx.send(topic, "cancelled", delay=0.1))
                await asyncio.sleep(1)
                assert await cancelled.cancel()
                assert await engine.count_delayed() == []
        await asyncio.sleep(1)
        assert await payloads(engine, topic) == ["placed", "reminder"]
        offsets = (await engine.offsets(topic))[0]
        assert offsets.high_watermark == offsets.last_stable_offset == 3  # with one marker
        assert await aborted.cancel()

    engine_run(work)


@in_simulated_time
def test_they_are_counted_and_listed(engine_run, topic):
    async def work(engine):
        assert await engine.count_delayed() == []
        names = [f"{topic}-{n}" for n in range(9)]  # two of them share a partition
        for name in names:
            await engine.create_topic(name, partitions=2)
        assert await engine.list_delayed(names[0]) == []
        async with engine.producer() as producer:
            for hours in (3, 1, 2):
                for name in names:
                    await producer.send(name, hours, key=str(hours), delay=f"{hours}h")
        counts = await engine.count_delayed()
        assert [(count.topic, count.messages) for count in counts] == [(n, 3) for n in names]
        assert 3_590 < (counts[0].next_due - now()).total_seconds() <= 3_601
        first, second = await engine.channel(names[4]).list_delayed(limit=2)
        assert [first.message, second.message] == [Message("1", 1), Message("2", 2)]
        assert await engine.cancel(first.id)
        assert [w.message.payload for w in await engine.list_delayed(names[4])] == [2, 3]

    engine_run(work)


@in_simulated_time
def test_they_are_deleted_with_their_topic(engine_run, topic, caplog):
    async def work(engine):
        await engine.create_topic(topic)
        old = await engine.publish(topic, "old", delay="3s")
        await engine.delete_topic(topic)
        await engine.create_topic(topic)
        await engine.publish(topic, "new", delay="3s")
        await asyncio.sleep(4)
        assert await payloads(engine, topic) == ["new"]
        assert await old.cancel() is True
        assert await engine.count_delayed() == []

    engine_run(work)
    assert f"1 delayed messages are dropped, because their topic {topic} was" in caplog.text


@in_simulated_time
def test_they_follow_a_topic_that_grows_or_gets_stricter(engine_run, topic):
    async def work(engine):
        await engine.create_topic(topic, partitions=2)
        for number in range(12):
            await engine.publish(topic, "x" * 20_000, key=str(number), delay="3s")
        await asyncio.sleep(1)
        await engine.alter_topic(topic, partitions=5, max_message_size=1_000)
        await asyncio.sleep(3)
        arrived = {message.key: message.partition for message in await engine.history(topic, 100)}
        assert arrived == {str(n): partition_for(str(n).encode(), 5) for n in range(12)}

    engine_run(work)


@in_simulated_time
def test_what_cannot_arrive_is_refused_at_once(engine_run, topic):
    async def work(engine):
        await engine.create_topic(topic, cleanup="compact", max_message_size=100)
        await engine.publish(topic, 1, key="k", delay="1h")
        for error, name, options in [
            (TopicNotFound, "absent", {"delay": 1}),
            (InvalidTopic, "__later+", {"delay": 1}),
            (Exception, "__later+", {}),
            (KeyRequired, topic, {"delay": 1, "key": None}),
            (MessageTooLarge, topic, {"delay": 1, "key": "k" * 200}),
            (Misuse, topic, {"delay": 1, "at": now()}),
            (Misuse, topic, {"at": datetime(2030, 1, 1)}),  # noqa: DTZ001
            (Misuse, topic, {"at": "tomorrow"}),
            (Misuse, topic, {"at": datetime.max.replace(tzinfo=UTC)}),
            *((Misuse, topic, {"delay": d}) for d in (-1, "soon", "4000d", float("inf"), True)),
        ]:
            with pytest.raises(error):
                await engine.publish(name, 1, **{"key": "k", **options})
        for wrong in ("", "orders", f"{topic}:1:x", None):
            with pytest.raises(Misuse, match="id of a receipt"):
                await engine.cancel(wrong)
        with pytest.raises(Misuse, match="idempotent"):
            await engine.producer(acks="none").send(topic, 1, key="k", delay=1)
        assert [count.messages for count in await engine.count_delayed()] == [1]

    engine_run(work)


def test_the_blocking_engine_keeps_them_over_a_restart_without_its_timetable(tmp_path):
    with sync.StreamingEngine.open(tmp_path) as engine:
        engine.create_topic("mail")
        kept, cancelled = (engine.publish("mail", n, delay="1h") for n in range(2))
        assert cancelled.cancel() is True
        assert engine.publish("mail", "now").cancel() is False
    for timetable in tmp_path.rglob("later-*.sqlite"):
        timetable.write_bytes(b"damaged" * 1_000)
    with sync.StreamingEngine.open(tmp_path) as engine:
        assert [waiting.id for waiting in engine.list_delayed("mail")] == [kept.id]
        assert engine.cancel(kept.id) is True
