"""Transactions as programs use them, embedded and on a cluster."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import (
    DeliveryMode,
    Message,
    Offset,
    ProducerConfig,
    StreamingEngine,
    SubscribeConfig,
    TopicConfig,
    TopicPartition,
)
from aegis_cluster.client.connection import coordinators
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.client.publish.transaction import TransactionalProducer, TransactionOutcome
from aegis_cluster.client.read import member_commits
from aegis_cluster.errors import (
    ConfigError,
    GroupNotFound,
    MemberFenced,
    Misuse,
    OutcomeUnknown,
    ProducerFenced,
    RequestTimeout,
    TransactionAborted,
)
from tests.places import everywhere, in_simulated_time
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from aegis_cluster import Subscriber
    from tests.places import Run


@pytest.fixture
def name(suffix: str) -> str:
    return f"producer-{suffix}"


async def payloads(engine: StreamingEngine, topic: str) -> list[Any]:
    return sorted(message.payload for message in await engine.history(topic, 10_000))


def exactly_once(group: str) -> SubscribeConfig:
    return SubscribeConfig(
        group_id=group, start=Offset.EARLIEST, delivery_mode=DeliveryMode.EXACTLY_ONCE
    )


@everywhere
def test_a_transaction_publishes_all_of_its_messages_or_none(
    engine_run: Run, topic: str, name: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=3))
        async with engine.producer(ProducerConfig(transactional_id=name)) as producer:
            for number in range(3):
                async with producer.transaction() as tx:
                    for key in range(4):
                        await tx.send(topic, Message(payload=number, key=str(key)))
            with suppress(ZeroDivisionError):
                async with producer.transaction() as tx:
                    await tx.send_many(topic, [99] * 100)
                    await (await tx.send(topic, Message(payload=99)))
                    raise ZeroDivisionError
            async with producer.transaction():
                pass
            assert await payloads(engine, topic) == sorted([0, 1, 2] * 4)
            async with producer.transaction() as tx:
                await tx.send(topic, Message(payload=3, key="0"))
        assert await payloads(engine, topic) == sorted([0, 1, 2] * 4 + [3])
        everything = SubscribeConfig(start=Offset.EARLIEST, isolation="read_uncommitted")
        async with engine.subscribe(topic, everything) as reader:
            found: list[Any] = []
            async with asyncio.timeout(WAIT_MAX_S):
                while len(found) < 114:
                    found += [message.payload for message in await reader.poll()]
            assert found.count(99) == 101
        ends = await engine.offsets(topic)
        assert all(
            offsets.last_stable_offset == offsets.high_watermark for offsets in ends.values()
        )

    engine_run(work)


@everywhere
def test_messages_of_several_tasks_keep_the_order_of_the_calls(
    engine_run: Run, topic: str, name: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer(ProducerConfig(transactional_id=name)) as producer:
            for start in range(0, 40, 10):  # from the third one on, partitions are known before
                async with producer.transaction() as tx:
                    numbers = range(start, start + 10)
                    await asyncio.gather(*(tx.send(topic, number) for number in numbers))
        found = [message.payload for message in await engine.history(topic, 100)]
        assert found == list(range(40))

    engine_run(work)


def test_readers_wait_for_the_end_of_an_open_transaction(
    engine_run: Run, topic: str, name: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer(ProducerConfig(transactional_id=name)) as producer:
            async with producer.transaction() as tx:
                await (await tx.send(topic, Message(payload="in")))
                await engine.publish(topic, Message(payload="after"))
                (offsets,) = (await engine.offsets(topic)).values()
                assert (offsets.last_stable_offset, offsets.high_watermark) == (0, 2)
                assert await payloads(engine, topic) == []
                everything = SubscribeConfig(start=Offset.EARLIEST, isolation="read_uncommitted")
                async with engine.subscribe(topic, everything) as reader:
                    assert [m.payload for m in await reader.poll(2)] == ["in", "after"]
            assert await payloads(engine, topic) == ["after", "in"]

    engine_run(work)


def test_a_newer_producer_with_the_same_transactional_id_fences_the_old_one(
    engine_run: Run, topic: str, name: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        config = ProducerConfig(transactional_id=name)
        old, new = engine.producer(config), engine.producer(config)
        tx, newer = old.transaction(), new.transaction()
        await tx.__aenter__()
        await (await tx.send(topic, Message(payload="old")))
        async with new, newer:
            await newer.send(topic, Message(payload="new"))
        with pytest.raises(ProducerFenced):
            await tx.__aexit__(None, None, None)
        with pytest.raises(ProducerFenced):
            await old.transaction().__aenter__()
        assert await payloads(engine, topic) == ["new"]
        assert await tx.outcome() is TransactionOutcome.ABORTED
        assert await newer.outcome() is TransactionOutcome.COMMITTED

    engine_run(work)


@in_simulated_time
def test_a_transaction_is_aborted_after_its_timeout(engine_run: Run, topic: str, name: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        config = ProducerConfig(transactional_id=name, transaction_timeout="1s")
        async with engine.producer(config) as producer:
            late = producer.transaction()
            await late.__aenter__()
            await (await late.send(topic, Message(payload="late")))
            async with asyncio.timeout(WAIT_MAX_S):
                while (await engine.offsets(topic))[0].last_stable_offset == 0:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            with pytest.raises(TransactionAborted, match="time-out"):
                await late.__aexit__(None, None, None)
            async with producer.transaction() as tx:
                await tx.send(topic, Message(payload="in time"))
        assert await payloads(engine, topic) == ["in time"]

    engine_run(work)


def test_positions_are_committed_together_with_the_results(
    engine_run: Run, topic: str, name: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        output = f"{topic}-made"
        await engine.create_topic(topic, TopicConfig(partitions=2))
        await engine.create_topic(output)
        await engine.publish_many(topic, range(40), keys=map(str, range(40)))
        group = f"group-of-{name}"
        done = 0
        async with engine.producer(ProducerConfig(transactional_id=name)) as producer:
            for attempt in itertools.count():
                if done == 40:
                    break
                with suppress(ZeroDivisionError):
                    async with engine.subscribe(topic, exactly_once(group)) as subscriber:
                        while done < 40:
                            messages = await subscriber.poll(7)
                            async with producer.transaction() as tx:
                                for message in messages:
                                    await tx.send(output, Message(payload=message.payload))
                                await tx.send_offsets(subscriber)
                                if attempt < 3 and len(messages) > attempt:
                                    raise ZeroDivisionError
                            done += len(messages)
        assert await payloads(engine, output) == list(range(40))
        lag = await engine.group(group).lag()
        assert lag == {TopicPartition(topic, 0): 0, TopicPartition(topic, 1): 0}

    engine_run(work)


def test_the_messages_of_an_aborted_transaction_are_delivered_again(
    engine_run: Run, topic: str, name: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(10))
        async with (
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
            engine.subscribe(topic, exactly_once(f"g-{name}")) as subscriber,
        ):
            with suppress(ZeroDivisionError):
                async with producer.transaction():
                    assert [m.payload for m in await subscriber.poll(4)] == [0, 1, 2, 3]
                    raise ZeroDivisionError
            with pytest.raises(Misuse, match="delivered again"):
                async with producer.transaction() as tx:
                    await tx.send_offsets(subscriber)
            messages = await subscriber.poll(4)
            assert [m.payload for m in messages] == [0, 1, 2, 3]
            await messages[0].ack()  # has no effect in this mode
            with pytest.raises(Misuse):
                await subscriber.commit()
            async with producer.transaction() as tx:
                await tx.send_offsets(subscriber)
            assert [m.payload for m in await subscriber.poll(2)] == [4, 5]
        assert await engine.group(f"g-{name}").positions() == {TopicPartition(topic, 0): 4}

    engine_run(work)


def test_a_group_does_not_lag_behind_offsets_without_a_message(
    engine_run: Run, topic: str, name: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish(topic, 1)

        async def read_on() -> None:
            async with (
                engine.subscribe(topic, exactly_once(name)) as reader,
                engine.producer(ProducerConfig(transactional_id=name)) as producer,
            ):
                while True:
                    if await reader.poll(timeout=WAIT_MAX_S):
                        async with producer.transaction(reader) as tx:
                            await tx.send_offsets(reader)

        reading = asyncio.create_task(read_on())
        other = ProducerConfig(transactional_id=f"{name}-other")
        with suppress(ZeroDivisionError):
            async with engine.producer(other) as producer, producer.transaction() as tx:
                await (await tx.send(topic, 2))
                raise ZeroDivisionError
        async with asyncio.timeout(WAIT_MAX_S):
            while True:
                with suppress(GroupNotFound):
                    if await engine.group(name).lag() == {TopicPartition(topic, 0): 0}:
                        break
                await asyncio.sleep(0.02)
        assert await engine.group(name).positions() == {TopicPartition(topic, 0): 3}
        reading.cancel()
        await asyncio.wait([reading])

    engine_run(work)


async def leave_no_message(engine: StreamingEngine, topic: str) -> None:
    """Take two offsets of a partition: for an aborted message, and for its marker."""
    config = ProducerConfig(transactional_id=f"{topic}-aborts")

    async def abort() -> None:
        with suppress(ZeroDivisionError):
            async with engine.producer(config) as producer, producer.transaction() as tx:
                await (await tx.send(topic, 0))
                raise ZeroDivisionError

    await asyncio.create_task(abort())  # an abort in a task that reads would send its reader back


async def until_committed(
    engine: StreamingEngine, reader: Subscriber, place: TopicPartition, offset: int
) -> None:
    """Read on, without a message, until the group has this position."""
    async with asyncio.timeout(WAIT_MAX_S):
        while (await engine.group(reader.group_id).positions()).get(place) != offset:
            assert await reader.poll(timeout=0.02) == []


def test_a_seek_commits_nothing_before_the_transaction_does(
    engine_run: Run, topic: str, name: str
) -> None:
    """Otherwise the messages before the target are lost if the transaction fails."""

    async def work(engine: StreamingEngine) -> None:
        first, second = TopicPartition(topic, 0), TopicPartition(f"{topic}-b", 0)
        await engine.create_topic(topic)
        await engine.create_topic(second.topic)
        for number in range(2):
            await engine.publish(topic, number)
        async with (
            engine.subscribe([topic, second.topic], exactly_once(name)) as reader,
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
        ):
            assert len(await reader.poll(1, timeout=WAIT_MAX_S)) == 1
            await reader.seek(first, 2)
            await leave_no_message(engine, second.topic)
            await until_committed(engine, reader, second, 2)
            assert (await engine.group(name).positions())[first] == 0
            async with producer.transaction(reader) as tx:
                await tx.send_offsets(reader)
            await leave_no_message(engine, topic)
            await until_committed(engine, reader, first, 4)

    engine_run(work)


def test_a_group_passes_the_markers_that_it_has_read_during_a_transaction(
    engine_run: Run, topic: str, name: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        first, second = TopicPartition(topic, 0), TopicPartition(f"{topic}-b", 0)
        await engine.create_topic(topic)
        await engine.create_topic(second.topic)
        await engine.publish(topic, 1)
        async with (
            engine.subscribe([topic, second.topic], exactly_once(name)) as reader,
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
        ):
            assert len(await reader.poll(timeout=WAIT_MAX_S)) == 1
            async with producer.transaction(reader) as tx:
                await tx.send_offsets(reader)
                await leave_no_message(engine, topic)
                while reader.position(first) < 3:
                    assert await reader.poll(timeout=0.02) == []
                await leave_no_message(engine, second.topic)
                await until_committed(engine, reader, second, 2)
            await until_committed(engine, reader, first, 3)

    engine_run(work)


def test_a_revoked_partition_does_not_leave_the_others_behind_their_markers(
    engine_run: Run, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit, refusals = coordinators.commit_positions, []

    async def unless_refused(*args: Any, **more: Any) -> None:
        if refusals:
            raise refusals.pop()
        await commit(*args, **more)

    monkeypatch.setattr(member_commits, "commit_positions", unless_refused)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await leave_no_message(engine, topic)
        async with engine.subscribe(topic, exactly_once(name)) as reader:
            await until_committed(engine, reader, TopicPartition(topic, 0), 2)
            await leave_no_message(engine, topic)
            refusals.append(MemberFenced("other/0 was revoked.", partition="other/0"))
            await until_committed(engine, reader, TopicPartition(topic, 0), 4)
            assert not refusals

    engine_run(work)


def test_a_failed_commit_of_the_start_position_is_retried(
    engine_run: Run, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit, tries = coordinators.commit_positions, []

    async def after_a_while(*args: Any, **more: Any) -> None:
        tries.append(args)
        if len(tries) < 3:
            raise RequestTimeout("The coordinator could not be reached.")
        await commit(*args, **more)

    monkeypatch.setattr(member_commits, "commit_positions", after_a_while)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(3))
        async with engine.subscribe(topic, exactly_once(f"g-{name}")) as subscriber:
            assert len(await subscriber.poll()) == 3
            async with engine.producer(transactional_id=name) as p, p.transaction() as tx:
                await tx.send_offsets(subscriber)

    engine_run(work)


def test_two_callers_can_ask_for_a_new_identity_at_once(
    engine_run: Run, topic: str, name: str
) -> None:
    """After an unanswered commit, a reader and the next transaction may both need it."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer(ProducerConfig(transactional_id=name)) as producer:
            async with producer.transaction() as tx:
                await tx.send(topic, Message(payload=1))
            owner = producer._transactional
            assert owner is not None
            owner.ended(None, owner.identity)  # as after a commit without an answer
            deadline = engine.deadline(10)
            await asyncio.gather(owner.ready(deadline), owner.ready(deadline))
            async with producer.transaction() as tx:
                await tx.send(topic, Message(payload=2))
        assert await payloads(engine, topic) == [1, 2]

    engine_run(work)


def test_a_producer_asks_again_for_an_identity_after_a_lost_answer(
    engine_run: Run, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The coordinator has assigned an identity, and the producer has not received it."""
    begin = transaction_calls.begin_producer
    lost: list[Any] = []

    async def unanswered_once(*args: Any, **more: Any) -> Any:
        identity = await begin(*args, **more)
        if not lost:
            lost.append(identity)
            raise OutcomeUnknown("No answer came in time.")
        return identity

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer(ProducerConfig(transactional_id=name)) as producer:
            async with producer.transaction() as tx:
                await tx.send(topic, Message(payload=1))
            owner = producer._transactional
            assert owner is not None
            owner.ended(None, owner.identity)  # as after a commit without an answer
            monkeypatch.setattr(transaction_calls, "begin_producer", unanswered_once)
            with pytest.raises(OutcomeUnknown):
                await producer.transaction().__aenter__()
            async with producer.transaction() as tx:
                await tx.send(topic, Message(payload=2))
        assert await payloads(engine, topic) == [1, 2]

    engine_run(work)


def test_an_abort_returns_all_messages_while_a_partition_moves(
    engine_run: Run, topic: str, name: str
) -> None:
    """The other member gets the messages of that partition. The first one gets the rest again."""
    config = exactly_once(f"g-{name}")

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=2))
        await engine.publish_many(topic, range(20), keys=map(str, range(20)))
        async with (
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
            engine.subscribe(topic, config) as subscriber,
            asyncio.TaskGroup() as tasks,
        ):
            with suppress(ZeroDivisionError):
                async with producer.transaction(subscriber):
                    count = 0
                    while count < 20:
                        count += len(await subscriber.poll())
                    two = engine.subscribe(topic, config)
                    entering = tasks.create_task(two.__aenter__())
                    while len(subscriber.assignment) > 1:  # noqa: ASYNC110 - there is no event
                        await asyncio.sleep(0.01)
                    raise ZeroDivisionError
            found = [message.payload for message in await subscriber.poll()]
            await entering
            while len(found) < 20:
                found += [message.payload for message in await two.poll()]
            assert sorted(found) == list(range(20))
            await two.close()

    engine_run(work)


def test_an_abort_returns_all_messages_while_a_partition_is_assigned(
    engine_run: Run, topic: str, name: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish(topic, Message(payload=0))
        is_coming, may_come = asyncio.Event(), asyncio.Event()

        async def assigned(places: list[TopicPartition]) -> None:
            if TopicPartition(topic, 1) in places:
                is_coming.set()
                await may_come.wait()

        async with (
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
            engine.subscribe(topic, exactly_once(name)) as source,
        ):
            source.on_assigned = assigned
            assert [message.payload for message in await source.poll(timeout=WAIT_MAX_S)] == [0]
            await engine.alter_topic(topic, partitions=2)
            async with asyncio.timeout(WAIT_MAX_S):
                await is_coming.wait()
            with suppress(ZeroDivisionError):
                async with producer.transaction(source):
                    raise ZeroDivisionError
            assert [message.payload for message in await source.poll(timeout=WAIT_MAX_S)] == [0]
            may_come.set()

    engine_run(work)


def test_a_reset_is_not_undone_by_a_transaction_that_commits_later(
    engine_run: Run, topic: str, name: str
) -> None:
    """The member leaves the group before its transaction is committed."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(4))
        group = engine.group(f"g-{name}")
        async with (
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
            producer.transaction() as tx,
        ):
            async with engine.subscribe(topic, exactly_once(group.name)) as subscriber:
                await subscriber.poll(4)
                await tx.send_offsets(subscriber)
            moved = await group.reset(Offset.at(1))
        assert await group.positions() == moved

    engine_run(work)


@pytest.mark.parametrize("another_task_reads", [False, True])
def test_messages_are_delivered_again_if_their_transaction_cannot_begin(
    engine_run: Run,
    topic: str,
    name: str,
    monkeypatch: pytest.MonkeyPatch,
    another_task_reads: bool,
) -> None:
    async def unreachable(*_: object) -> None:
        raise RequestTimeout("no coordinator answers")

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(4))
        config = ProducerConfig(transactional_id=name)
        async with (
            engine.producer(config) as producer,
            engine.subscribe(topic, exactly_once(f"g-{name}")) as subscriber,
        ):
            reading = subscriber.poll(2)
            first = await (asyncio.create_task(reading) if another_task_reads else reading)
            assert [message.payload for message in first] == [0, 1]
            with monkeypatch.context() as patch:
                patch.setattr(TransactionalProducer, "ready", unreachable)
                with pytest.raises(RequestTimeout):
                    async with producer.transaction(subscriber):
                        pass
            again = [message.payload for message in await subscriber.poll(2)]
            assert again == [0, 1]
            async with producer.transaction() as tx:
                await tx.send_offsets(subscriber)
            assert [message.payload for message in await subscriber.poll(2)] == [2, 3]

    engine_run(work)


@pytest.mark.parametrize("again", [False, True])
def test_a_transaction_is_not_committed_without_its_positions(
    engine_run: Run, topic: str, name: str, monkeypatch: pytest.MonkeyPatch, again: bool
) -> None:
    """The program ignores the error of `send_offsets`, or calls it again."""

    async def unanswered(*_: object, **__: object) -> None:
        raise OutcomeUnknown("The coordinator did not answer in time.")

    async def work(engine: StreamingEngine) -> None:
        output = f"{topic}-made"
        await engine.create_topic(topic)
        await engine.create_topic(output)
        await engine.publish_many(topic, range(3))
        async with (
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
            engine.subscribe(topic, exactly_once(f"g-{name}")) as subscriber,
        ):
            with pytest.raises(TransactionAborted) if not again else nullcontext():
                async with producer.transaction() as tx:
                    await tx.send_many(
                        output, [message.payload for message in await subscriber.poll(3)]
                    )
                    with monkeypatch.context() as patch, suppress(OutcomeUnknown):
                        patch.setattr(member_commits, "commit_positions", unanswered)
                        await tx.send_offsets(subscriber)
                    if again:
                        await tx.send_offsets(subscriber)
        assert await payloads(engine, output) == ([0, 1, 2] if again else [])

    engine_run(work)


def test_a_transaction_commits_no_messages_behind_a_returned_one(
    engine_run: Run, topic: str, name: str
) -> None:
    """A partition has one position, and messages behind it are handled again after a restart."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(4))
        async with (
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
            engine.subscribe(topic, exactly_once(f"g-{name}")) as subscriber,
        ):
            await (await subscriber.poll(4))[1].nack()
            with pytest.raises(Misuse, match="given back"):
                async with producer.transaction() as tx:
                    await tx.send_offsets(subscriber)
            async with producer.transaction() as tx:
                for message in (await subscriber.poll(4))[1:]:
                    await message.nack()
                await tx.send_offsets(subscriber)
            assert await engine.group(f"g-{name}").positions() == {TopicPartition(topic, 0): 1}
            assert [message.payload for message in await subscriber.poll(4)] == [1, 2, 3]

    engine_run(work)


def test_an_abort_returns_messages_that_another_task_has_read(
    engine_run: Run, topic: str, name: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(4))
        async with (
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
            engine.subscribe(topic, exactly_once(f"g-{name}")) as subscriber,
        ):
            await asyncio.create_task(subscriber.poll(2))
            with suppress(ZeroDivisionError):
                async with producer.transaction():
                    raise ZeroDivisionError
            await asyncio.create_task(subscriber.poll(2))
            with pytest.raises(Misuse, match="delivered again"):
                async with producer.transaction() as tx:
                    await tx.send_offsets(subscriber)
            again = await asyncio.create_task(subscriber.poll(4))
            assert [message.payload for message in again] == [0, 1, 2, 3]
            async with producer.transaction() as tx:
                await tx.send_offsets(subscriber)

    engine_run(work)


@pytest.mark.parametrize("arrived", [True, False])
def test_the_outcome_of_an_unanswered_commit_can_be_queried(
    engine_run: Run, topic: str, name: str, monkeypatch: pytest.MonkeyPatch, arrived: bool
) -> None:
    right = transaction_calls.end

    async def lost(*args: Any, **kwargs: Any) -> Any:
        if arrived:
            await right(*args, **kwargs)
        raise OutcomeUnknown("The coordinator did not answer in time.")

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.create_topic(f"{topic}-made")
        await engine.publish_many(topic, range(6))
        async with (
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
            engine.subscribe(topic, exactly_once(f"g-{name}")) as subscriber,
        ):
            tx = producer.transaction(subscriber)
            await tx.__aenter__()
            for message in await subscriber.poll(3):
                await tx.send(f"{topic}-made", Message(payload=message.payload))
            await tx.send_offsets(subscriber)
            with monkeypatch.context() as patch:
                patch.setattr(transaction_calls, "end", lost)
                with pytest.raises(OutcomeUnknown, match="outcome"):
                    await tx.__aexit__(None, None, None)
            found = await tx.outcome()
            assert found is (
                TransactionOutcome.COMMITTED if arrived else TransactionOutcome.ABORTED
            )
            assert await tx.outcome() is found
            left = list(range(3, 6) if arrived else range(6))
            while left:
                messages = await subscriber.poll(6)
                async with producer.transaction() as again:
                    for message in messages:
                        assert message.payload == left.pop(0)
                        await again.send(f"{topic}-made", Message(payload=message.payload))
                    await again.send_offsets(subscriber)
        assert await payloads(engine, f"{topic}-made") == list(range(6))

    engine_run(work)


def test_a_message_that_comes_during_the_commit_is_refused(
    engine_run: Run, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It can't belong to the transaction any more, and would be dropped."""
    right = transaction_calls.end

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer(ProducerConfig(transactional_id=name)) as producer:

            async def end(*args: Any, **kwargs: Any) -> Any:
                with pytest.raises(Misuse, match="has ended"):
                    tx.post(topic, "late")
                with pytest.raises(Misuse, match="has ended"):
                    await tx.send(topic, "late")
                return await right(*args, **kwargs)

            monkeypatch.setattr(transaction_calls, "end", end)
            async with producer.transaction() as tx:
                tx.post(topic, "in time")
        assert await payloads(engine, topic) == ["in time"]

    engine_run(work)


def test_a_group_waits_for_the_open_transaction_of_a_dead_member(
    engine_run: Run, topic: str, name: str
) -> None:
    """KIP-447: otherwise the next member could handle messages that are about to be committed."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(4))
        config = ProducerConfig(transactional_id=name)
        dead = engine.producer(config)
        async with engine.subscribe(topic, exactly_once(f"g-{name}")) as subscriber:
            tx = dead.transaction()
            await tx.__aenter__()
            assert len(await subscriber.poll(2)) == 2
            await tx.send_offsets(subscriber)
        async with engine.subscribe(topic, exactly_once(f"g-{name}")) as heir:
            assert await heir.poll(4, timeout=0.5) == []
            async with engine.producer(config):  # ends the open transaction of its predecessor
                assert [m.payload for m in await heir.poll(4)] == [0, 1, 2, 3]

    engine_run(work)


def test_messages_are_delivered_again_after_a_cancelled_commit(
    engine_run: Run, topic: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(*_: Any, **__: Any) -> None:
        await asyncio.Event().wait()

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, range(3))
        async with (
            engine.producer(ProducerConfig(transactional_id=name)) as producer,
            engine.subscribe(topic, exactly_once(f"g-{name}")) as subscriber,
        ):
            tx = producer.transaction(subscriber)
            await tx.__aenter__()
            assert len(await subscriber.poll(3)) == 3
            await tx.send_offsets(subscriber)
            with monkeypatch.context() as patch:
                patch.setattr(transaction_calls, "end", never)
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.1):
                        await tx.__aexit__(None, None, None)
            assert [m.payload for m in await subscriber.poll(3)] == [0, 1, 2]

    engine_run(work)


def test_misuse_of_transactions_is_refused(engine_run: Run, topic: str, name: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        for wrong in (
            {"transactional_id": ""},
            {"transactional_id": "x", "acks": "leader"},
            {"transaction_timeout": "5s"},
            {"transactional_id": "x", "transaction_timeout": "1ms"},
        ):
            with pytest.raises(ConfigError):
                engine.producer(**wrong)
        with pytest.raises(ConfigError):
            SubscribeConfig(delivery_mode=DeliveryMode.EXACTLY_ONCE)
        async with engine.producer() as plain:
            with pytest.raises(Misuse):
                plain.transaction()
        async with engine.producer(ProducerConfig(transactional_id=name)) as producer:
            with pytest.raises(Misuse):
                await producer.send(topic, Message(payload=1))
            async with producer.transaction() as tx:
                with pytest.raises(Misuse):
                    await producer.transaction().__aenter__()
                at_least_once = SubscribeConfig(group_id=f"g-{name}", ack_mode="manual")
                async with engine.subscribe(topic, at_least_once) as subscriber:
                    with pytest.raises(Misuse):
                        await tx.send_offsets(subscriber)
            with pytest.raises(Misuse):
                await tx.send(topic, Message(payload=1))
            async with engine.subscribe(topic, at_least_once) as subscriber:
                with pytest.raises(Misuse, match="EXACTLY_ONCE"):
                    await producer.transaction(subscriber).__aenter__()
            async with producer.transaction() as tx:  # the producer is free for another one
                await tx.send(topic, Message(payload=2))

    engine_run(work)


@everywhere
def test_the_outcome_of_a_transaction_that_never_reaches_the_coordinator(engine_run, name):
    async def work(engine):
        async with engine.producer(transactional_id=name) as producer:
            with suppress(OutcomeUnknown):
                async with producer.transaction() as failed:
                    raise OutcomeUnknown("Another call in the block got no answer.")
            assert await failed.outcome() is TransactionOutcome.ABORTED
            async with producer.transaction() as empty:
                pass
            assert await empty.outcome() is TransactionOutcome.COMMITTED

    engine_run(work)
