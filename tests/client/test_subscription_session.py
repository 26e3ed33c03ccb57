"""A message that the program never received counts no delivery, even if the consumer fails."""

from __future__ import annotations

import asyncio
import gc
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.errors import LockLost, OutcomeUnknown, RequestTimeout
from aegis_cluster.wire.records import Record
from tests.broker.subscriptions.test_coordinator import PLAIN
from tests.client.subscription_harness import play, without_reading_ahead

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Rules
    from aegis_cluster.ids import LogId
    from tests.client.subscription_harness import Consumer, Given, SubscriptionHarness

ONCE = PLAIN._replace(max_deliveries=1)
LOCK_S = 1.0


@pytest.fixture(autouse=True)
def _world(monkeypatch: pytest.MonkeyPatch) -> None:
    without_reading_ahead(monkeypatch)


async def quickly(consumer: Consumer, count: int) -> None:
    """Handle `count` messages one by one, so that the consumer fetches others ahead."""
    for _ in range(count):
        (message,) = await consumer.take()
        await message.settle("ack")


async def ahead(consumer: Consumer) -> int:
    """Handle ten messages, and return how many are fetched ahead after that."""
    await quickly(consumer, 10)
    await asyncio.sleep(0.01)
    return consumer.session._held.waiting


@pytest.mark.parametrize("rules", [ONCE, ONCE._replace(ordered=True)], ids=["plain", "ordered"])
@pytest.mark.parametrize("batch", [1, 20])
def test_a_slow_handler_costs_no_other_message_a_delivery(rules: Rules, batch: int) -> None:
    """Quickly handled messages come first, so that the consumer fetches others ahead."""

    async def test(world: SubscriptionHarness) -> None:
        consumer, shown = world.consumer(), []
        while messages := await consumer.take(batch, timeout=5):
            for message in messages:
                shown.append((message.offset, message.deliveries))
                if message.offset in (100, 150):
                    for _ in range(40):
                        await asyncio.sleep(LOCK_S / 2)
                        await message.settle("extend")
                await message.settle("ack")
        assert sorted(shown) == [(offset, 1) for offset in range(200)]
        assert (world.is_done, world.parked) == (True, {})

    play(test, rules, 200)


def test_each_message_of_a_batch_has_its_whole_lock_time() -> None:
    async def test(world: SubscriptionHarness) -> None:
        messages = await world.consumer().take(20)
        assert len(messages) == 20
        for message in messages:
            await asyncio.sleep(0.8 * LOCK_S)
            await message.settle("ack")
        assert world.is_done

    play(test, ONCE, 20)


@pytest.mark.parametrize("ordered", [False, True])
def test_a_consumer_that_settles_nothing_loses_its_messages(ordered: bool) -> None:
    async def test(world: SubscriptionHarness) -> None:
        still, two = world.consumer(), world.consumer()
        await still.take(5)
        begun = asyncio.get_running_loop().time()
        found: list[Given] = []
        while len(found) < 5:
            found += await two.take(5)
        assert asyncio.get_running_loop().time() - begun < 1.5 * LOCK_S
        assert {message.deliveries for message in found} == {2}

    play(test, PLAIN._replace(ordered=ordered), 5)


def test_messages_fetched_ahead_by_a_busy_consumer_soon_go_to_others() -> None:
    async def test(world: SubscriptionHarness) -> None:
        busy, other = world.consumer(), world.consumer()
        assert await ahead(busy) > 3
        (long,) = await busy.take()
        begun = asyncio.get_running_loop().time()
        settled = 11
        while settled < 40:
            for message in await other.take(40):
                assert message.deliveries == 1
                await message.settle("ack")
                settled += 1
        assert asyncio.get_running_loop().time() - begun < LOCK_S / 2
        await long.settle("ack")
        assert world.is_done

    play(test, ONCE, 40)


@pytest.mark.parametrize("is_dead", [True, False])
def test_a_lost_connection_costs_a_delivery_only_for_messages_in_hand(is_dead: bool) -> None:
    async def test(world: SubscriptionHarness) -> None:
        lost, other = world.consumer(), world.consumer()
        assert await ahead(lost) > 3
        (message,) = await lost.take()
        await asyncio.sleep(0.3 * LOCK_S)
        world.cut(lost, was_silent=not is_dead)
        settled, begun = 11, asyncio.get_running_loop().time()
        while settled < 40:
            for other_message in await other.take(40):
                assert other_message.deliveries == 1
                await other_message.settle("ack")
                settled += 1
        assert asyncio.get_running_loop().time() - begun < LOCK_S / 2
        world.mend(lost)
        assert await lost.take(40, timeout=0.2) == [], (
            "the program gets no messages that others have handled"
        )
        if is_dead:
            assert world.parked == {10: 1}
        else:
            await message.settle("ack")
            assert world.is_done, "the program went on during the network failure"

    play(test, ONCE, 40)


def test_a_coordinator_failover_costs_no_delivery() -> None:
    async def test(world: SubscriptionHarness) -> None:
        consumer = world.consumer()
        assert await ahead(consumer) > 3
        batch = await consumer.take(5)
        world.fail_over()
        for message in batch:
            await asyncio.sleep(0.8 * LOCK_S)
            await message.settle("ack")
        settled = 10 + len(batch)
        while settled < 40:
            for message in await consumer.take(3):
                assert message.deliveries == 1
                await message.settle("ack")
                settled += 1
        assert world.is_done

    play(test, ONCE, 40)


def test_closing_gives_messages_back_and_counts_only_received_ones_as_delivered() -> None:
    async def test(world: SubscriptionHarness) -> None:
        consumer, other = world.consumer(), world.consumer()
        assert await ahead(consumer) > 3
        shown = await consumer.take(2)
        assert len(shown) == 2
        acks = [asyncio.create_task(shown[0].settle("ack"))]
        await asyncio.sleep(0)
        await consumer.session.close()
        await asyncio.gather(*acks)
        begun = asyncio.get_running_loop().time()
        found: dict[int, int] = {}
        while len(found) < 29:
            for message in await other.take(40):
                found[message.offset] = message.deliveries
                await message.settle("ack")
        assert asyncio.get_running_loop().time() - begun < 0.2
        assert [offset for offset, n in found.items() if n > 1] == [shown[1].offset]
        assert world.is_done

    play(test, PLAIN._replace(ordered=True), 40)


def test_acknowledgements_are_sent_although_the_loop_cancels_all_tasks() -> None:
    """An interrupted `asyncio.run` does that, and the consumer's own tasks are among them."""

    async def test(world: SubscriptionHarness) -> None:
        consumer = world.consumer()
        (message,) = await consumer.take()
        acking = asyncio.create_task(message.settle("ack"))
        await asyncio.sleep(0)
        consumer.session._tasks.cancel()
        await consumer.session.close()
        await acking
        assert world.is_done

    play(test, ONCE, 1)


def test_closing_logs_unconfirmed_acknowledgements(caplog: pytest.LogCaptureFixture) -> None:
    async def test(world: SubscriptionHarness) -> None:
        consumer = world.consumer()
        messages = await consumer.take(3)
        consumer.is_cut = True
        acks = [asyncio.create_task(message.settle("ack", timeout=5)) for message in messages]
        await asyncio.sleep(0)
        begun = asyncio.get_running_loop().time()
        await consumer.session.close()
        assert asyncio.get_running_loop().time() - begun < 10
        for ack in acks:
            with pytest.raises(OutcomeUnknown):
                await ack

    play(test, PLAIN, 3)
    assert "has not confirmed 3 acknowledgements" in caplog.text


def test_a_lost_lock_of_a_message_fetched_ahead_leaves_no_unretrieved_error() -> None:
    async def test(world: SubscriptionHarness) -> None:
        reported: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: reported.append(context)
        )
        consumer = world.consumer()
        (message,) = await consumer.take()
        consumer.session.settling._coming = lambda: [message.lock._replace(offset=1, count=7)]
        await message.settle("ack")
        gc.collect()
        assert reported == []

    play(test, PLAIN, 40)


@pytest.mark.parametrize("at_once", [1, 10], ids=["one", "batch"])
def test_a_message_that_ends_every_consumer_is_parked_alone(at_once: int) -> None:
    poison = 4

    async def test(world: SubscriptionHarness) -> None:
        handled: set[int] = set()
        for _ in range(20):
            consumer = world.consumer()
            while messages := await consumer.take(at_once, timeout=0.2):
                for message in messages:
                    if message.offset == poison:
                        break
                    await message.settle("ack")
                    handled.add(message.offset)
                else:
                    continue
                break
            world.cut(consumer)
            await asyncio.sleep(0.5)
        assert world.parked == {poison: 3}
        assert handled == set(range(30)) - {poison}

    play(test, PLAIN, 30)


def test_a_partition_that_cannot_be_read_delays_no_other(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The odd offsets stand for a partition without a leader."""

    async def test(world: SubscriptionHarness) -> None:
        consumer = world.consumer()
        is_away = True

        async def read(log: LogId, first: int, end: int, deadline: float) -> list[Record]:
            if is_away and first % 2:
                await asyncio.sleep(deadline - asyncio.get_running_loop().time())
                raise RequestTimeout("nobody leads it")
            return [Record(offset, 0, None, None, []) for offset in range(first, first + 1)]

        consumer.session.loader.reader = SimpleNamespace(read=read)  # type: ignore[assignment]
        shown = []
        while len(shown) < 3:
            shown += await consumer.take()
        assert [message.offset for message in shown] == [0, 2, 4]
        is_away = False
        while len(shown) < 6:
            shown += await consumer.take()
        assert sorted(message.offset for message in shown) == list(range(6))
        assert {message.deliveries for message in shown} == {1}

    play(test, ONCE, 6)
    assert "nobody leads it" in caplog.text


def test_each_lock_of_a_message_gets_its_own_answer() -> None:
    """The message was delivered again while the program still had it. The program acknowledges
    both deliveries at the same time."""

    async def test(world: SubscriptionHarness) -> None:
        consumer = world.consumer()
        (late,) = await consumer.take()
        await asyncio.sleep(3 * LOCK_S)
        (again,) = await consumer.take()
        assert (late.offset, again.offset) == (0, 0)
        found = await asyncio.gather(
            late.settle("ack"), again.settle("ack"), return_exceptions=True
        )
        assert [type(outcome) for outcome in found] == [LockLost, type(None)]
        assert world.is_done

    play(test, PLAIN, 1)


@pytest.mark.parametrize("at_most", [1, 5])
def test_a_batch_is_returned_at_once_when_the_consumer_may_hold_no_more(at_most: int) -> None:
    """Each batch has as many messages as the consumer may hold."""

    async def test(world: SubscriptionHarness) -> None:
        consumer, begun = world.consumer(at_most), asyncio.get_running_loop().time()
        for _ in range(10):
            messages = await consumer.take(100)
            assert len(messages) == at_most
            for message in messages:
                assert message.lock.count == 1, "it was not delivered before"
                await message.settle("ack")
        assert asyncio.get_running_loop().time() - begun < LOCK_S
        assert world.is_done

    play(test, ONCE, 10 * at_most)
