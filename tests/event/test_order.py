"""One order of all events, and reads whose work follows the streams that are asked for."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import PersistentConfig, StreamingEngine
from aegis_cluster.broker.events import requests, stream_index
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.errors import Misuse
from aegis_cluster.event import Event, EventStore, Outgoing, link, reader
from aegis_cluster.testing import simulated
from aegis_cluster.wire.event_frames import encode_annotation
from tests.places import in_simulated_time

pytestmark = pytest.mark.slow


async def ordered(store, streams="*", order="global", **options):
    return [e.data async for e in store.subscribe(streams, live=False, order=order, **options)]


@in_simulated_time
def test_the_order_is_that_of_the_calls_live_and_from_every_position(store_run):
    async def work(store):
        store, now = EventStore(store.engine, "wide", partitions=4), store.engine.cluster.now
        await store.append("first", Event("E", 0))
        async with store.subscribe(order="global", from_now=True) as live:
            await store.append_many({f"s-{n}": Event("E", n) for n in range(1, 7)})
            for number in range(1, 10):
                if number >= 7:
                    await asyncio.sleep(0.3)
                    await store.append(f"s-{number}", Event("E", number))
                begun = now()
                assert (await anext(live)).data == number
                assert now() - begun < 0.05, "idle partitions delay it"
                for position in (live.position, str(live.checkpoint)):
                    assert await ordered(store, position=position) == list(range(number + 1, 7))
        assert await ordered(store) == list(range(10))
        with pytest.raises(Misuse, match="order"):
            store.subscribe(order="time")

    store_run(work)


@in_simulated_time
def test_events_without_stamps_are_ordered_by_their_times(store_run, monkeypatch):
    async def work(store):
        with monkeypatch.context() as patch:
            patch.setattr(requests, "encode_annotation", lambda rows, *_: encode_annotation(rows))
            for number in range(8):
                await store.append(f"s-{number}", Event("E", number))
                await asyncio.sleep(0.02)
        for number in range(8, 12):
            await store.append(f"s-{number}", Event("E", number))
        assert await ordered(store) == list(range(12))

    store_run(work)


def test_a_seal_far_ahead_of_the_clocks_holds_after_a_snapshot_and_a_restart():
    async def main(world):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            store = EventStore(engine, partitions=1)
            await store.append("a", Event("E"))
            sealed = 2 * store.link._seen
            for stamp in (sealed - 2**25, sealed):  # the second one needs no write
                await store.link.seal([0], stamp)
            world.nodes[0].partition((await store.info()).identity).want_snapshot()
            await asyncio.sleep(2)
            world.nodes[0].kill()
            world.nodes[0].start()
            engine.cluster.event_stamps.clear()
            await store.append("a", Event("E"))
            assert store.link._seen > sealed

    with simulated(1) as world:
        world.run(main(world))


def test_writers_of_the_same_streams_in_several_partitions_all_get_their_turn():
    async def write(world, writer):
        async with StreamingEngine.connect(world.bootstrap) as engine:
            store, names = EventStore(engine, partitions=3), "abcdef"[:: (-1) ** writer]
            for number in range(3):
                await store.append_many({name: Event("E", [writer, number]) for name in names})
            return await ordered(store)

    async def main(world):
        return await asyncio.gather(*(write(world, writer) for writer in range(4)))

    with simulated(3) as world:
        seen = world.run(main(world))
    whole = max(seen, key=len)
    assert (len(whole), whole) == (72, [data for data in whole[::6] for _ in range(6)])
    assert all(part == whole[: len(part)] and not len(part) % 6 for part in seen)


@in_simulated_time
def test_reads_to_the_end_wait_for_what_lies_behind_an_open_transaction(store_run, monkeypatch):
    right = transaction_calls.end

    async def end(*arguments, **options):
        await asyncio.sleep(0.6)
        return await right(*arguments, **options)

    async def work(store):
        store = EventStore(store.engine, "one", partitions=1)
        await store.engine.create_topic("mails", partitions=1)
        await store.append("a", Event("E", 0), publish=Outgoing("mails", 0))
        monkeypatch.setattr(transaction_calls, "end", end)
        slow = asyncio.create_task(store.append("a", Event("E", 1), publish=Outgoing("mails", 1)))
        await asyncio.sleep(0.3)
        await store.append("b", Event("E", 2))
        plain, history = ordered(store, order="partition"), store.engine.history("one", 9)
        found = await asyncio.gather(ordered(store), plain, history, slow)
        assert list(map(len, found[:3])) == [3, 3, 3]

    store_run(work)


@in_simulated_time
def test_a_prefix_is_read_and_listed_through_the_index(store_run, monkeypatch):
    monkeypatch.setattr(stream_index, "FRAMES_AT_ONCE", 2)
    monkeypatch.setattr(link, "READ_BYTES", 1)
    records, right = [], reader.EventReader._arrived

    def arrived(self, partition, batches):
        records.extend(map(len, batches))
        right(self, partition, batches)

    async def work(store):
        for number in range(9):
            await store.append_many(
                {f"{kind}-{number}": Event("E", number) for kind in ("a%", "z")}
            )
            await asyncio.gather(
                *(store.append(f"ab-{n}", [Event("E") for _ in range(35)]) for n in range(8))
            )
        monkeypatch.setattr(reader.EventReader, "_arrived", arrived)
        async with store.subscribe("a%*", order="global") as live:
            assert [(await anext(live)).data for _ in range(4)] == [0, 1, 2, 3]
            assert await ordered(store, "a%*", position=live.checkpoint) == [4, 5, 6, 7, 8]
            await store.append("a%-9", Event("E", 9))
            assert [(await anext(live)).data for _ in range(6)] == [4, 5, 6, 7, 8, 9]
        assert sum(records) <= 30
        await store.delete("a%-3")
        listed = await store.streams("a%*", after="a%-1", limit=3)
        assert [info.stream for info in listed] == ["a%-2", "a%-4", "a%-5"]
        assert len(await store.streams()) == 9 + 8 + 9
        with pytest.raises(Misuse):
            await store.streams("\ud800")

    store_run(work)


@in_simulated_time
def test_a_bad_event_fails_alone_and_only_for_those_who_want_it(store_run):
    async def work(store):
        store = EventStore(
            store.engine, "one", partitions=1, upcasters={"Bad": lambda e: e.data[0]}
        )
        kinds = [("a-1", "E"), ("b", "E"), ("b", "Bad"), ("c", "Bad"), ("a-2", "E")]
        await asyncio.gather(*(store.append(name, Event(kind)) for name, kind in kinds))
        for streams, count in (("*", 2), ("b", 1)):
            async with store.subscribe(streams, order="global") as events:
                assert len(await events.poll()) == count
                for _ in range(2):
                    with pytest.raises(KeyError):
                        await events.poll()
        config = PersistentConfig(max_deliveries=1)
        for streams, count, errors in (("a-*", 2, 0), ("*", 3, 2)):
            got, failed = [], 0
            while len(got) < count:
                try:
                    async with store.persistent_subscription(
                        f"n{count}", streams, config=config
                    ) as consumer:
                        while len(got) < count:
                            events = await consumer.poll(timeout=5)
                            assert events, "a sound event was parked"
                            await consumer.ack(events)
                            got += events
                except KeyError:
                    failed += 1
            assert failed == errors

    store_run(work)
