"""Every call that publishes takes models, and every reader gives them back with `type=`."""

import re

import pytest

from aegis_cluster import EventFilter, Message, UnsupportedPayload, sync
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.wire.payload import EncodedPayload
from tests.places import in_simulated_time
from tests.shop_models import AS_JSON, KINDS, MISFIT, NAMES_THE_FIELD, NOON, Line, Order, order
from tests.waiting import WAIT_MAX_S


@in_simulated_time
@pytest.mark.parametrize("kind", KINDS)
def test_every_call_takes_and_gives_models(place, kind):
    sent = [order(kind, number) for number in range(1, 9)]

    async def work(engine):
        await engine.create_topic("t", partitions=1)
        channel = engine.channel("t", type=kind)
        await engine.publish("t", sent[0])
        await engine.publish_many("t", sent[1:3])
        await channel.publish_many(iter([Message(payload=sent[3])]))
        async with engine.producer() as producer:
            await producer.send("t", sent[4])
            producer.post("t", sent[5])
        async with engine.producer(transactional_id="x") as producer, producer.transaction() as tx:
            await tx.send("t", sent[6])
            await tx.send_many("t", sent[7:])
        async with engine.subscribe("t", type=kind, start="earliest", group="g") as reader:
            assert [(await anext(reader)).payload for _ in sent] == sent
        async with channel.subscribe(start="earliest") as reader:
            values = []
            while len(values) < len(sent):
                values += (await reader.poll_batch()).values
            assert values == sent
        async with channel.persistent_subscription("q") as jobs:
            assert [(await anext(jobs)).payload for _ in sent] == sent
        assert [message.payload for message in await channel.history(8)] == sent
        after = await engine.history_after("t", NOON.replace(year=1971), type=kind)
        assert [message.payload for message in after] == sent
        assert (await engine.history("t", 8))[0].payload == AS_JSON

    place.run_with_engine(work)


@in_simulated_time
@pytest.mark.parametrize("way", ["steps", "poll", "batch"])
def test_reading_stops_at_a_misfit_until_seek(place, way):
    async def work(engine):
        await engine.create_topic("t", partitions=1)
        await engine.publish_many("t", [AS_JSON, AS_JSON, MISFIT, AS_JSON])
        async with engine.subscribe("t", type=Order, start="earliest", group="g") as reader:
            steps = aiter(reader)

            async def take():
                if way == "batch":
                    return (await reader.poll_batch()).values
                taken = await reader.poll() if way == "poll" else [await anext(steps)]
                return [message.payload for message in taken]

            got = await take()
            assert got + (await take() if len(got) < 2 else []) == [order()] * 2
            for _ in range(2):
                with pytest.raises(CorruptRecord, match=f"offset 2 of t/0.*{NAMES_THE_FIELD}"):
                    await take()
            await reader.seek(0, 3)
            assert await take() == [order()]
        with pytest.raises(CorruptRecord, match=f"offset 2 of t/0.*{NAMES_THE_FIELD}"):
            await engine.history("t", 2, type=Order)
        assert len(await engine.history("t", 1, type=Order)) == 1

    place.run_with_engine(work)


@in_simulated_time
def test_a_filter_chooses_among_the_types_of_a_topic(place):
    async def work(engine):
        await engine.create_topic("t", partitions=1)
        await engine.publish("t", Line("tea"), headers={"is": "line"})
        for number in (1, 2):
            await engine.publish("t", order(number=number), headers={"is": "order"})
        second = EventFilter(headers={"is": "order"}, where=lambda got: got.payload.id.int == 2)
        async with engine.subscribe("t", type=Order, filter=second, start="earliest") as reader:
            assert (await anext(reader)).payload == order(number=2)

    place.run_with_engine(work)


@in_simulated_time
@pytest.mark.parametrize("dead_letter", [None, "dead"])
@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_queue_puts_aside_what_it_cannot_decode(place, dead_letter, is_damaged):
    said = "not what its header says" if is_damaged else NAMES_THE_FIELD

    async def work(engine):
        await engine.create_topic("t", partitions=1)
        await engine.publish("t", order(), key="k")
        misfit = EncodedPayload(b"{", [("aegis", b"j")]) if is_damaged else MISFIT
        await engine.publish_many("t", [misfit], ["k"])
        await engine.publish("t", order(), key="k")
        kind = None if is_damaged else Order
        async with engine.persistent_subscription(
            "t", "q", type=kind, dead_letter=dead_letter, ordered=True, max_deliveries=None
        ) as jobs:
            for offset in (0, 2):
                job = await anext(jobs)
                assert job.offset == offset
                await job.ack()
            assert sum((await jobs.lag()).values()) == 0
            if dead_letter is None:
                (parked,) = await jobs.parked()
                assert parked.message.payload == (b"{" if is_damaged else MISFIT)
                assert re.search(said, parked.reason)
            else:
                async with engine.subscribe("dead", start="earliest") as letters:
                    letter = await anext(letters)
                assert letter.payload == (b"{" if is_damaged else MISFIT)
                assert re.search(said, letter.headers["aegis-dead-letter-error"])

    place.run_with_engine(work)


def test_the_blocking_engine_has_the_same_types(tmp_path):
    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("t", partitions=1)
        channel = engine.channel("t", type=Order)
        channel.publish(order())
        for wrong in (
            lambda: channel.publish(MISFIT),
            lambda: channel.publish_many([order(), MISFIT]),
        ):
            with pytest.raises(UnsupportedPayload, match=NAMES_THE_FIELD):
                wrong()
        with engine.subscribe("t", type=Order, start="earliest") as reader:
            assert next(reader).payload == order()
        with channel.persistent_subscription("q") as jobs:
            assert [job.payload for job in jobs.poll(timeout=WAIT_MAX_S)] == [order()]
        assert [message.payload for message in channel.history(5, type=dict)] == [AS_JSON]
