"""Durable subscriptions are shared, acknowledge each event, and keep the order of versions."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.subscriptions import dispatcher
from aegis_cluster.client.subscriptions.persistent import PersistentConfig
from aegis_cluster.errors import LockLost
from aegis_cluster.event import Event, EventStore, LeasedEvent
from tests.places import in_simulated_time
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from tests.event.conftest import Run

STREAMS = ("account-1", "account-2", "account-3", "order-1")


async def fill(store: EventStore, count: int, first: int = 0) -> None:
    for number in range(first, first + count):
        for stream in STREAMS:
            kind = "Odd" if number % 2 else "Even"
            await store.append(stream, [Event(kind, {"n": number}), Event("Noise")])


def test_acknowledged_events_are_not_delivered_again_after_a_restart(store_run: Run) -> None:
    seen: dict[str, list[int]] = {}

    async def take(store: EventStore, count: int) -> None:
        config = PersistentConfig(ordered=True, ack_timeout="10m")
        chosen = store.persistent_subscription(
            "billing", "account-*", event_types=["Odd", "Even"], config=config
        )
        async with asyncio.timeout(WAIT_MAX_S), chosen as consumer:
            async for event in consumer:
                assert event.data == {"n": (event.version or 0) // 2}
                seen.setdefault(event.aggregate_id or "", []).append(event.version or 0)
                await event.ack()
                count -= 1
                if not count:
                    return

    async def first(store: EventStore) -> None:
        await fill(store, 2)
        await store.delete("order-1")  # the store's internal streams are not delivered
        await take(store, 4)

    async def again(store: EventStore) -> None:
        await fill(store, 1, first=2)
        await take(store, 5)

    store_run(first)
    store_run(again)
    assert seen == {stream: [0, 2, 4] for stream in STREAMS[:3]}


def test_opening_a_subscription_without_a_config_keeps_its_config(store_run: Run) -> None:
    async def work(store: EventStore) -> None:
        await fill(store, 1)
        config = PersistentConfig(max_deliveries=9)
        async with store.persistent_subscription("billing", config=config):
            pass
        async with (
            asyncio.timeout(WAIT_MAX_S),
            store.persistent_subscription("billing") as consumer,
        ):
            assert await consumer.poll(1)
            assert (await consumer.subscription.describe()).config.max_deliveries == 9
        async with store.persistent_subscription("new") as consumer:
            assert (await consumer.subscription.describe()).config.ordered

    store_run(work)


def test_many_events_are_settled_in_one_call(store_run: Run) -> None:
    async def work(store: EventStore) -> None:
        await store.append("a", [Event("E") for _ in range(6)])
        config = PersistentConfig(ordered=False, max_deliveries=9)
        async with (
            asyncio.timeout(WAIT_MAX_S),
            store.persistent_subscription("all", config=config) as consumer,
        ):
            events: list[LeasedEvent] = []
            while len(events) < 6:
                events += await consumer.poll(6)
            await consumer.extend(events)
            await consumer.park(events[:2], "odd")
            await consumer.nack(events[2:4])
            await consumer.ack(events[4:])
            again: list[LeasedEvent] = []
            while len(again) < 2:
                again += await consumer.poll(6)
            assert {event.version for event in again} == {e.version for e in events[2:4]}
            assert [entry.reason for entry in await consumer.subscription.parked()] == [
                "odd",
                "odd",
            ]

    store_run(work)


@in_simulated_time
def test_consumers_share_a_subscription_and_rejected_events_are_delivered_again(
    store_run: Run,
) -> None:
    async def work(store: EventStore) -> None:
        await fill(store, 4)
        config = PersistentConfig(max_in_flight=4, ordered=True, ack_timeout="10s")
        handled: dict[str, list[int]] = {}
        missed = 0

        async def consume() -> None:
            nonlocal missed
            shared = store.persistent_subscription("shared", event_types=["Even"], config=config)
            async with shared as consumer:
                while sum(map(len, handled.values())) < 2 * len(STREAMS):
                    for event in await consumer.poll(4, timeout=0.2):
                        if event.delivery_count == 1 and event.aggregate_id == STREAMS[0]:
                            missed += 1
                            await event.nack()
                            continue
                        handled.setdefault(event.aggregate_id or "", []).append(event.version or 0)
                        await consumer.ack([event])

        async with asyncio.timeout(WAIT_MAX_S):
            await asyncio.gather(consume(), consume())
        assert handled == {stream: [0, 4] for stream in STREAMS}
        assert missed == 2

    store_run(work)


def test_an_event_that_was_scavenged_after_its_lease_is_settled(
    store_run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event's message was leased, but the event was scavenged before the consumer read it."""

    async def work(store: EventStore) -> None:
        await store.append("account-1", [Event("Paid", {"n": n}) for n in range(4)])
        right = store._scan

        async def scan(partition: int, offset: int, count: int):
            found = await right(partition, offset, count)
            return [
                b.part(n, n + 1) for b in found for n, at in enumerate(b.offsets) if at in (0, 3)
            ]

        monkeypatch.setattr(store, "_scan", scan)
        versions: list[int | None] = []
        async with asyncio.timeout(WAIT_MAX_S), store.persistent_subscription("all") as consumer:
            while len(versions) < 2:
                for event in await consumer.poll(10):
                    versions.append(event.version)
                    await event.ack()
            assert versions == [0, 3]
            while any((await consumer.subscription.lag()).values()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    store_run(work)


def test_events_delivered_out_of_log_order_are_scanned_once(
    store_run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Events of one stream are delivered one at a time while other streams go on, so offsets
    interleave."""

    async def work(store: EventStore) -> None:
        await store.append("a", [Event("E") for _ in range(20)])
        partition, right = await store.partition_of("a"), store._scan
        scanned: list[int] = []

        async def scan(partition: int, offset: int, count: int):
            scanned.append(offset)
            return [(await right(partition, offset, count))[0].part(0, 5)]

        monkeypatch.setattr(store, "_scan", scan)
        consumer = store.persistent_subscription("all")
        for offset in (0, 10, 1, 11, 2, 12):
            event = await consumer._event_at(partition, offset)
            assert event is not None
            assert event.version == offset
        assert scanned == [0, 10]

    store_run(work)


def test_events_of_a_cancelled_poll_go_to_the_next_poll(
    store_run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The poll is cancelled after the events were leased and while the log is scanned for them."""

    async def work(store: EventStore) -> None:
        await store.append("account-1", [Event("Paid", {"n": n}) for n in range(4)])
        looking, right = asyncio.Event(), store._scan

        async def slowly(*_: int) -> list[Event]:
            looking.set()
            await asyncio.Event().wait()
            return []

        async def give_up(asking: Coroutine[Any, Any, Any]) -> None:
            monkeypatch.setattr(store, "_scan", slowly)
            looking.clear()
            task = asyncio.create_task(asking)
            await looking.wait()
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            monkeypatch.setattr(store, "_scan", right)

        # The locks outlast this test, so a consumer that waited for them to expire would fail it.
        config = PersistentConfig(ordered=True, ack_timeout="10m", max_deliveries=1)
        async with asyncio.timeout(WAIT_MAX_S):
            async with store.persistent_subscription("all", config=config) as consumer:
                await give_up(consumer.poll())
                (event,) = await consumer.poll()
                assert (event.version, event.delivery_count) == (0, 1)
                await event.ack()
                consumer._read.clear()
                await give_up(anext(consumer))
                event = await anext(consumer)
                assert event.version == 1
                await event.ack()
                consumer._read.clear()
                await give_up(consumer.poll())
            async with store.persistent_subscription("all", config=config) as consumer:
                assert (await anext(consumer)).version == 2

    store_run(work)


def test_a_lost_lock_on_a_filtered_event_does_not_stop_the_consumer(
    store_run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(store: EventStore) -> None:
        await store.append("account-1", [Event("Noise"), Event("Paid")])
        async with asyncio.timeout(WAIT_MAX_S):
            config = PersistentConfig(ordered=False, ack_timeout="10m")
            chosen = store.persistent_subscription("all", event_types=["Paid"], config=config)
            async with chosen as consumer:

                async def refuse(_: object) -> None:
                    raise LockLost("It took too long.")

                monkeypatch.setattr(consumer.subscription, "ack", refuse)
                assert (await anext(consumer)).version == 1

    store_run(work)


async def settle_all(consumer, failing=()) -> list[str]:
    """Take events until none comes, and return the types of those that were acknowledged."""
    handled = []
    while events := await consumer.poll(timeout=5):
        await consumer.nack([event for event in events if event.event_type in failing], 0)
        good = [event for event in events if event.event_type not in failing]
        await consumer.ack(good)
        handled += [event.event_type for event in good]
    return handled


@in_simulated_time
@pytest.mark.parametrize("options", [{}, {"max_deliveries": 2}, {"limit": 5}], ids=str)
@pytest.mark.parametrize("resolve", ["replay_parked", "dismiss_parked"])
def test_a_parked_event_holds_its_stream_and_no_other(store_run, monkeypatch, options, resolve):
    monkeypatch.setattr(dispatcher, "SUBSCRIPTION_READY_MAX", 5)
    config = PersistentConfig(**options) if options else None

    async def work(store: EventStore) -> None:
        await store.append("cart", [Event("Poison"), *(Event(str(n)) for n in range(20))])
        async with store.persistent_subscription("stock", config=config) as consumer:
            assert await settle_all(consumer, {"Poison"}) == []
            await store.append("cart", Event("20"))
            for number in range(4):
                await store.append(f"other-{number}", Event("Other"))
            assert await settle_all(consumer) == ["Other"] * 4
            await consumer.subscription.update(ack_timeout="20s")  # makes a new dispatcher
            assert await settle_all(consumer) == []
            assert await getattr(consumer.subscription, resolve)() == 1
            first = ["Poison"] * (resolve == "replay_parked")
            assert await settle_all(consumer) == [*first, *map(str, range(21))]

    store_run(work)


@in_simulated_time
def test_an_event_that_its_consumer_parks_holds_its_stream(store_run):
    async def work(store: EventStore) -> None:
        await store.append("cart", [Event("First"), Event("Next")])
        async with store.persistent_subscription("stock") as consumer:
            await (await anext(consumer)).park("later")
            assert await settle_all(consumer) == []
            await consumer.subscription.replay_parked()
            assert await settle_all(consumer) == ["First", "Next"]

    store_run(work)
