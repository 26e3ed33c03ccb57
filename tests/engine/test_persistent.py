"""Persistent subscriptions as programs use them, embedded and on a cluster."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import (
    LeasedMessage,
    LockLost,
    Message,
    Offset,
    PersistentConfig,
    PersistentSubscription,
    StreamingEngine,
    TopicConfig,
    TopicPartition,
)
from aegis_cluster.broker.maintenance import retention
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.client.read import time_lookup
from aegis_cluster.client.subscriptions import dead_letters, settling, settling_transaction
from aegis_cluster.client.subscriptions.holdings import LockedMessages
from aegis_cluster.errors import (
    ConfigError,
    Misuse,
    OffsetOutOfRange,
    SubscriptionInUse,
    SubscriptionNotFound,
    TopicNotFound,
)
from aegis_cluster.ids import RecordOffset
from aegis_cluster.wire.partitioner import partition_for
from tests.places import everywhere, in_simulated_time
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.broker.replica.partition import Partition
    from tests.places import Place, Run


SHORT = "1s"


async def some(subscription: PersistentSubscription, count: int) -> list[LeasedMessage]:
    """Get `count` messages, and leave them unsettled."""
    found: list[LeasedMessage] = []
    async with asyncio.timeout(WAIT_MAX_S):
        while len(found) < count:
            found += await subscription.poll(count - len(found))
    return found


@pytest.fixture
def much_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    """Consumers fetch ahead as many messages as they may hold, as with a fast program."""
    monkeypatch.setattr(LockedMessages, "_ahead", lambda self, _now: self.free)


async def none_is_left(subscription: PersistentSubscription) -> None:
    async with asyncio.timeout(WAIT_MAX_S):
        while any((await subscription.lag()).values()):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.02)


async def fill(engine: StreamingEngine, topic: str, count: int, partitions: int = 1) -> None:
    await engine.create_topic(topic, TopicConfig(partitions=partitions))
    await engine.publish_many(topic, range(count), keys=[str(n % 10) for n in range(count)])


@everywhere
def test_only_unacknowledged_messages_are_delivered_again(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 30, partitions=3)
        async with engine.persistent_subscription(topic, "work") as queue:
            messages = await some(queue, 30)
            assert {message.delivery_count for message in messages} == {1}
            await messages[0].ack()
            await queue.ack(messages[10:])
            left = sorted(message.payload for message in messages[1:10])
        async with engine.persistent_subscription(topic, "work") as two:
            again = await some(two, 9)
            assert sorted(message.payload for message in again) == left
            assert {message.delivery_count for message in again} == {2}
            await asyncio.gather(*(message.ack() for message in again))
            await none_is_left(two)
            assert await two.poll(timeout=0.2) == []
            with pytest.raises(LockLost):
                await again[0].ack()
        with pytest.raises(Misuse):
            await again[0].ack()

    engine_run(work)


@pytest.mark.usefixtures("much_ahead")
@pytest.mark.parametrize("ordered", [False, True])
def test_messages_fetched_ahead_go_to_another_consumer_after_closing(
    engine_run: Run, topic: str, ordered: bool
) -> None:
    """The other consumer gets them at once, and they have counted no delivery."""
    config = PersistentConfig(ordered=ordered, max_deliveries=1, ack_timeout="10m")

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 10)
        for _ in range(3):
            async with engine.persistent_subscription(topic, "work", config) as queue:
                async with asyncio.timeout(WAIT_MAX_S):
                    while (await queue.describe()).held < 10:  # noqa: ASYNC110 - there is no event
                        await asyncio.sleep(0.02)
            assert not (await queue.describe()).consumers
        async with engine.persistent_subscription(topic, "work", config) as two:
            found = await some(two, 10)
            assert sorted(message.payload for message in found) == list(range(10))
            assert await two.parked() == []

    engine_run(work)


@in_simulated_time
def test_a_cancelled_close_still_ends_the_consumer(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        queue = engine.persistent_subscription(topic, "work")
        assert await queue.poll(timeout=0.1) == []
        closing = asyncio.create_task(queue.close())
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.gather(closing, return_exceptions=True)
        async with engine.persistent_subscription(topic, "work") as two:
            await engine.publish_many(topic, range(20))
            assert {message.delivery_count for message in await some(two, 20)} == {1}

    engine_run(work)


@in_simulated_time
def test_messages_that_the_only_consumer_never_settles_are_delivered_again(
    engine_run: Run, topic: str
) -> None:
    """This holds even if the consumer has as many messages as it may hold."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        config = PersistentConfig(max_in_flight=2, ack_timeout=SHORT, max_deliveries=None)
        async with engine.persistent_subscription(topic, "work", config) as queue:
            found = await some(queue, 6)
            assert max(message.delivery_count for message in found) > 1
            async with asyncio.timeout(WAIT_MAX_S):
                while any((await queue.lag()).values()):
                    for message in await queue.poll(timeout=0.1):
                        await message.ack()

    engine_run(work)


def test_concurrent_decisions_on_one_message_have_their_own_results(
    engine_run: Run, topic: str
) -> None:
    """A program may extend locks while its handlers settle messages."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 4)
        async with engine.persistent_subscription(topic, "work") as queue:
            first, second, third, _ = messages = await some(queue, 4)
            outcomes = await asyncio.gather(
                first.ack(), first.extend(), second.nack(9), second.ack(), return_exceptions=True
            )
            assert [type(outcome) for outcome in outcomes] == [type(None), LockLost] * 2
            await queue.ack([third, third])
            await queue.ack(messages[3])

    engine_run(work)


def test_acknowledging_many_messages_settles_all_that_have_a_lock(
    engine_run: Run, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        async with engine.persistent_subscription(topic, "work") as queue:
            messages = await some(queue, 5)
            await messages[0].ack()
            with monkeypatch.context() as patch:
                patch.setattr(settling, "SUBSCRIPTION_IN_FLIGHT_MAX", 2)
                with pytest.raises(LockLost):
                    await queue.ack(messages)
            await none_is_left(queue)

    engine_run(work)


@in_simulated_time
def test_settling_a_message_after_its_lock_has_ended_raises(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 2)
        config = PersistentConfig(ack_timeout=SHORT)
        async with engine.persistent_subscription(topic, "work", config) as queue:
            slow, patient = await some(queue, 2)
            again: list[LeasedMessage] = []
            async with asyncio.timeout(WAIT_MAX_S):
                while not again:
                    await patient.extend()
                    again = await queue.poll(timeout=0.1)
            await patient.ack()
            assert again[0].payload == slow.payload
            assert again[0].delivery_count > slow.delivery_count
            for late in (slow.ack(), slow.nack(), slow.park("late"), slow.extend()):
                with pytest.raises(LockLost, match="ack_timeout"):
                    await late

    engine_run(work)


@in_simulated_time
def test_unsettled_messages_make_space_for_others_when_their_locks_end(
    engine_run: Run, topic: str
) -> None:
    """A failed handler never settles its messages, and they are delivered again."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 1)
        config = PersistentConfig(max_in_flight=1, ack_timeout=SHORT, max_deliveries=None)
        async with engine.persistent_subscription(topic, "work", config) as queue:
            first = (await some(queue, 1))[0]
            again = (await some(queue, 1))[0]
            assert again.delivery_count == 2
            with pytest.raises(LockLost):
                await first.ack()
            await again.ack()
            await engine.publish_many(topic, [1, 2])
            for _ in range(2):
                await (await some(queue, 1))[0].ack()
            await none_is_left(queue)

    engine_run(work)


def test_a_consumer_takes_no_messages_after_its_close_was_cancelled(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 1)
        queue = await engine.persistent_subscription(topic, "work").__aenter__()
        await (await some(queue, 1))[0].ack()
        closing = asyncio.get_running_loop().create_task(queue.close())
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait([closing])
        async with engine.persistent_subscription(topic, "work") as two:
            for number in range(20):
                await engine.publish(topic, Message(payload=number))
                assert (await some(two, 1))[0].payload == number

    engine_run(work)


@in_simulated_time
def test_messages_can_be_dead_lettered_parked_and_replayed(engine_run: Run, topic: str) -> None:
    dead = f"{topic}.dead"
    config = PersistentConfig(ack_timeout="5s", max_deliveries=2, dead_letter=dead)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        for value in ("good", "poison", "odd"):
            await engine.publish(topic, Message(key=value, payload=value, headers={"h": value}))
        async with engine.persistent_subscription(topic, "work", config) as queue:
            for message in await some(queue, 3):
                match message.payload:
                    case "good":
                        await message.ack()
                    case "poison":
                        await message.nack(delay=0.1)
                    case _:
                        await message.park("look at this")
            (poison,) = await some(queue, 1)
            assert (poison.payload, poison.delivery_count) == ("poison", 2)
            await poison.nack()
            (parked,) = await queue.parked()
            assert (parked.reason, parked.delivery_count) == ("look at this", 1)
            assert parked.message is not None
            assert parked.message.payload == "odd"
            await none_is_left(queue)
            assert await queue.replay_parked([parked]) == 1
            assert sum((await queue.lag()).values()) == 1
            (odd,) = await some(queue, 1)
            assert (odd.payload, odd.delivery_count) == ("odd", 2)
            await odd.ack()
            state = await queue.describe()
            assert (state.parked, state.unsettled) == (0, 0)
        (letter,) = await engine.history(dead, 10)
        assert (letter.key, letter.payload) == ("poison", "poison")
        assert letter.headers["h"] == "poison"
        assert letter.headers["aegis-dead-letter-offset"] == "1"
        assert letter.headers["aegis-dead-letter-deliveries"] == "2"

    engine_run(work)


def test_dead_letters_follow_the_current_rules(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 2)
        parking = PersistentConfig(max_deliveries=1)
        async with engine.persistent_subscription(topic, "work", parking) as queue:
            for message, dead in zip(await some(queue, 2), ("first", "second"), strict=True):
                dead_letter = f"{topic}.{dead}"
                rules = PersistentConfig(max_deliveries=1, dead_letter=dead_letter)
                await engine.persistent_subscription(topic, "work").update(rules)
                await message.nack()
                async with asyncio.timeout(WAIT_MAX_S):
                    while not await engine.history(dead_letter, 1):  # noqa: ASYNC110
                        await asyncio.sleep(0.02)
            assert await queue.parked() == []

    engine_run(work)


def test_a_change_of_the_rules_loses_no_messages(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 4)
        config = PersistentConfig(max_in_flight=2)
        async with engine.persistent_subscription(topic, "work", config) as queue:
            first = await some(queue, 2)
            await queue.update(PersistentConfig(max_deliveries=7))
            await queue.ack(first)
            second = await some(queue, 2)
            await queue.ack(second)
            assert sorted(message.payload for message in first + second) == [0, 1, 2, 3]
            assert {message.delivery_count for message in first + second} == {1}
            await none_is_left(queue)
            assert (await queue.describe()).config.max_deliveries == 7

    engine_run(work)


@pytest.mark.usefixtures("much_ahead")
@in_simulated_time
def test_the_locks_of_waiting_messages_follow_the_current_rules(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 2)
        patient = PersistentConfig(ack_timeout="10m")
        async with engine.persistent_subscription(topic, "work", patient) as queue:
            async with asyncio.timeout(WAIT_MAX_S):
                while (await queue.describe()).held < 2:  # noqa: ASYNC110 - there is no event
                    await asyncio.sleep(0.02)
                await queue.update(PersistentConfig(ack_timeout=SHORT))
                assert queue._consumer is not None
                while queue._consumer.opened.rules.ack_timeout_ms > 1_000:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
            for _ in range(2):
                await (await some(queue, 1))[0].ack()

    engine_run(work)


@pytest.mark.parametrize("step", ["_settle_within", "_write", "end"])
@in_simulated_time
def test_a_consumer_lost_while_it_writes_dead_letters_leaves_all_or_none(
    engine_run: Run, topic: str, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """The first consumer stops at this step, and the next one finishes the work."""
    place: Any = {"end": transaction_calls, "_write": settling_transaction}.get(step, dead_letters)
    original, lost = getattr(place, step), asyncio.Event()

    async def stuck(*args: Any, **named: Any) -> Any:
        if lost.is_set():
            return await original(*args, **named)
        if step != "end":  # the decision is never sent
            await original(*args, **named)
        lost.set()
        return await asyncio.Event().wait()

    monkeypatch.setattr(place, step, stuck)
    config = PersistentConfig(ack_timeout="5s", max_deliveries=1, dead_letter=f"{topic}.dead")

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        async with engine.persistent_subscription(topic, "work", config) as queue:
            await queue.nack(await some(queue, 5))
            async with asyncio.timeout(WAIT_MAX_S):
                await lost.wait()
            state = await queue.describe()
            assert (state.unsettled, sum(state.lag.values())) == (5, 5)
            assert await engine.history(f"{topic}.dead", 10) == []
        async with engine.persistent_subscription(topic, "work") as queue:
            await none_is_left(queue)
            letters = await engine.history(f"{topic}.dead", 10)
            assert [letter.payload for letter in letters] == list(range(5))
            assert (await queue.describe()).to_bury == 0

    engine_run(work)


def test_a_start_beyond_the_end_of_a_partition_begins_at_its_end(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        config = PersistentConfig(start=Offset.at(9))
        async with engine.persistent_subscription(topic, "work", config) as queue:
            await engine.publish(topic, Message(payload="new"))
            assert (await some(queue, 1))[0].payload == "new"

    engine_run(work)


def test_a_reset_delivers_all_messages_from_the_new_position(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 10)
        async with engine.persistent_subscription(topic, "work") as queue:
            await queue.ack((await some(queue, 10))[:4])
            with pytest.raises(SubscriptionInUse):
                await engine.persistent_subscription(topic, "work").reset(Offset.EARLIEST)
        other = engine.persistent_subscription(topic, "work")
        with pytest.raises(OffsetOutOfRange):
            await other.reset(Offset.at(11))
        assert (await other.describe()).lag == {TopicPartition(topic, 0): 6}, (
            "a refused reset changes nothing"
        )
        assert await other.reset(Offset.at(2)) == {TopicPartition(topic, 0): 2}
        assert (await other.describe()).positions == {TopicPartition(topic, 0): 2}
        async with engine.persistent_subscription(topic, "work") as queue:
            again = await some(queue, 8)
            assert sorted(message.payload for message in again) == list(range(2, 10))
            assert {message.delivery_count for message in again} == {1}

    engine_run(work)


@in_simulated_time
def test_more_ordered_consumers_than_partitions_keep_the_order_of_keys(
    engine_run: Run, topic: str
) -> None:
    """Four consumers share the keys of one partition. The messages of a key come one at a time and
    in order."""
    config = PersistentConfig(max_in_flight=5, ordered=True)

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 60)
        busy: set[Any] = set()
        seen: dict[Any, list[int]] = {}
        by_consumer = [0] * 4

        async def consume(number: int, queue: PersistentSubscription) -> None:
            async for message in queue:
                assert message.key not in busy
                busy.add(message.key)
                await asyncio.sleep(0.002)
                seen.setdefault(message.key, []).append(message.payload)
                by_consumer[number] += 1
                busy.remove(message.key)
                await message.ack()

        async with AsyncExitStack() as stack:
            four = [
                await stack.enter_async_context(
                    engine.persistent_subscription(topic, "work", config)
                )
                for _ in range(4)
            ]
            tasks = [asyncio.create_task(consume(n, consumer)) for n, consumer in enumerate(four)]
            async with asyncio.timeout(WAIT_MAX_S):
                while sum(by_consumer) < 60:
                    await asyncio.sleep(0.02)
                    assert not any(task.done() for task in tasks)
        await asyncio.gather(*tasks)
        assert sorted(itertools.chain(*seen.values())) == list(range(60))
        assert all(values == sorted(values) for values in seen.values())
        assert sum(map(bool, by_consumer)) > 1, "the consumers share the partition"

    engine_run(work)


def test_a_new_partition_is_read_although_its_metadata_come_late(
    engine_run: Run, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The coordinator may know new partitions before the node that answers metadata requests."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 1)
        cluster = engine.cluster
        refresh, old, calls = cluster.refresh, cluster.metadata.topics[topic], list[Any]()

        async def late(*arguments: Any) -> None:
            await refresh(*arguments)
            calls.append(arguments)
            if len(calls) <= 3:
                cluster.metadata.topics[topic] = old

        async with engine.persistent_subscription(topic, "work") as queue:
            await (await some(queue, 1))[0].ack()
            monkeypatch.setattr(cluster, "refresh", late)
            await engine.alter_topic(topic, partitions=3)
            async with asyncio.timeout(WAIT_MAX_S):
                while len(calls) < 4:
                    assert await queue.poll(timeout=0.1) == []
            await engine.publish_many(topic, range(20), keys=list(map(str, range(20))))
            assert sorted(m.payload for m in await some(queue, 20)) == list(range(20))

    engine_run(work)


@in_simulated_time
def test_removed_messages_are_skipped_in_their_partition_only(
    engine_run: Run, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Partition 0 is empty, and the subscription has the same position in it."""

    def wanted_start(partition: Partition, _: object) -> RecordOffset:
        return RecordOffset(3 if partition.name == TopicPartition(topic, 1) else 0)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=2))
        key = {partition_for(str(n).encode(), 2): str(n) for n in range(10)}
        async with engine.persistent_subscription(topic, "work"):
            pass  # the subscription starts at offset 0
        await engine.publish_many(topic, range(5), keys=[key[1]] * 5)
        monkeypatch.setattr(retention, "wanted_start", wanted_start)
        monkeypatch.setattr(retention.HoldChecker, "is_needed", False)
        async with asyncio.timeout(WAIT_MAX_S):
            while (await engine.offsets(topic))[1].log_start < 3:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        config = PersistentConfig()
        async with engine.persistent_subscription(topic, "work", config) as queue:
            assert [message.payload for message in await some(queue, 2)] == [3, 4]
            await engine.publish(topic, Message(key=key[0], payload="first"))
            assert (await some(queue, 1))[0].payload == "first"
        async with engine.persistent_subscription(topic, "new", config) as queue:
            assert len(await some(queue, 3)) == 3

    engine_run(work)


def test_tasks_that_poll_without_a_block_share_one_consumer(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 20)
        queue = engine.persistent_subscription(topic, "work")
        polls = await asyncio.gather(*(queue.poll(5, timeout=WAIT_MAX_S) for _ in range(4)))
        assert sorted(message.payload for messages in polls for message in messages) == [*range(20)]
        assert len((await queue.describe()).consumers) == 1
        await queue.close()
        assert (await queue.describe()).consumers == ()

    engine_run(work)


def test_closing_the_engine_ends_a_subscription_that_is_starting(
    place: Place, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The subscription may still be asking for its first offset."""

    async def work() -> None:
        asking, closed = asyncio.Event(), asyncio.Event()

        async def slowly(*given: Any, **named: Any) -> Any:
            asking.set()
            await closed.wait()
            return await time_lookup.offsets_at(*given, **named)

        monkeypatch.setattr("aegis_cluster.client.subscriptions.persistent.offsets_at", slowly)
        async with place.new_engine() as engine:
            await engine.create_topic(topic)
            first, two = (engine.persistent_subscription(topic, name) for name in ("one", "two"))
            stepping = asyncio.create_task(anext(first))
            await asking.wait()
            asking.clear()
            polling = asyncio.create_task(two.poll(timeout=WAIT_MAX_S))
            await asking.wait()
        closed.set()
        with pytest.raises(StopAsyncIteration):
            await stepping
        assert await polling == []
        with pytest.raises(Misuse, match="is closed"):
            await two.poll()

    place.run(asyncio.wait_for(work(), 2 * WAIT_MAX_S))


@in_simulated_time
def test_invalid_calls_of_a_persistent_subscription_are_refused(
    engine_run: Run, topic: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        with pytest.raises(TopicNotFound):
            await anext(engine.persistent_subscription("no-such-topic", "work"))
        await fill(engine, topic, 1)
        with pytest.raises(SubscriptionNotFound):
            await engine.persistent_subscription(topic, "nobody").describe()
        with pytest.raises(ConfigError, match="dead_letter"):
            engine.persistent_subscription(topic, "w", PersistentConfig(dead_letter=topic))
        async with engine.persistent_subscription(
            topic, "work", PersistentConfig(start=Offset.LATEST)
        ) as queue:
            assert await queue.poll(timeout=0.2) == []
            await engine.publish(topic, Message(payload="new"))
            (message,) = await some(queue, 1)
            await queue.update(PersistentConfig(max_deliveries=1, ack_timeout="5s"))
            assert (await queue.describe()).config.max_deliveries == 1
            await engine.persistent_subscription(topic, "work", max_deliveries=2).create()
            with pytest.raises(ConfigError, match="max_deliveries is 2 and not 5"):
                await engine.persistent_subscription(topic, "work", PersistentConfig()).create()
            with pytest.raises(ConfigError, match="another topic"):
                await queue.update(PersistentConfig(dead_letter=topic))
            await engine.create_topic(f"{topic}.events", TopicConfig(kind="eventstore"))
            with pytest.raises(ConfigError, match="a topic for messages"):
                await queue.update(PersistentConfig(dead_letter=f"{topic}.events"))
            for delay in (-1, 31 * 86_400, float("nan")):
                with pytest.raises(Misuse, match="delay"):
                    await message.nack(delay)
            await message.ack()
            names = [found.name for found in await engine.list_subscriptions(topic)]
            assert names == ["work"]
            await queue.delete()
            with pytest.raises(SubscriptionNotFound):
                await queue.poll(timeout=WAIT_MAX_S)
        assert await engine.list_subscriptions(topic) == []

    engine_run(work)


@pytest.mark.parametrize(
    ("wrong", "key"),
    [
        ({"ack_timeout": "1"}, "ack_timeout"),
        ({"ack_timeout": "1ms"}, "ack_timeout"),
        ({"max_in_flight": 0}, "max_in_flight"),
        ({"max_deliveries": 0}, "max_deliveries"),
        ({"strategy": "random"}, "strategy"),
    ],
)
def test_an_invalid_persistent_config_is_refused_when_it_is_created(
    wrong: dict[str, Any], key: str
) -> None:
    with pytest.raises(ConfigError, match=key):
        PersistentConfig(**wrong)


@pytest.mark.parametrize("at_once", [1, 30])
@in_simulated_time
def test_a_long_job_costs_the_messages_behind_it_no_delivery(
    engine_run: Run, topic: str, at_once: int
) -> None:
    """The job takes three times as long as its lock, and extends it in time."""
    config = PersistentConfig(ack_timeout=SHORT, max_deliveries=1)

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 30)
        async with engine.persistent_subscription(topic, "work", config) as queue:
            shown: list[int] = []
            while len(shown) < 30:
                for message in await queue.poll(at_once):
                    assert message.delivery_count == 1
                    for _ in range(15 if message.payload == 10 else 0):
                        await asyncio.sleep(0.2)
                        await message.extend()
                    shown.append(message.payload)
                    await message.ack()
            assert await queue.parked() == []

    engine_run(work)


def test_an_embedded_engine_delivers_unsettled_messages_at_once_after_a_restart(
    tmp_path: Path, topic: str
) -> None:
    """No earlier consumer can be alive, so the locks of ten minutes do not count any more."""
    config = PersistentConfig(ack_timeout="10m")

    async def run(*, close: bool) -> list[LeasedMessage]:
        async with StreamingEngine.open(tmp_path) as engine:
            if topic not in await engine.list_topics():
                await fill(engine, topic, 5)
            queue = engine.persistent_subscription(topic, "work", config)
            found = await some(queue, 5)
            if not close:  # it ends as if it were killed
                engine.session.users.discard(queue)
                assert queue._consumer is not None
                queue._consumer._tasks.cancel()
            return found

    for close in (True, False, True):
        found = asyncio.run(run(close=close))
    assert sorted(message.payload for message in found) == [0, 1, 2, 3, 4]
    assert {message.delivery_count for message in found} == {3}
