"""Consumer groups as programs use them, embedded and on a cluster."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import defaultdict
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import (
    AckMode,
    DeliveryMode,
    EventFilter,
    Message,
    Offset,
    ProducerConfig,
    StreamingEngine,
    SubscribeConfig,
    Subscriber,
    TopicConfig,
    TopicPartition,
)
from aegis_cluster.client.connection.coordinators import internal_topic
from aegis_cluster.client.connection.link import Link
from aegis_cluster.errors import (
    ConfigError,
    GroupNotEmpty,
    GroupNotFound,
    MemberFenced,
    MemberInUse,
    Misuse,
    OffsetOutOfRange,
    OutcomeUnknown,
    RequestTimeout,
    TopicNotFound,
)
from aegis_cluster.ids import INTERNAL_TOPICS
from tests.engine.members import fill, member, read, until
from tests.places import everywhere, in_simulated_time
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import Api, Reply
    from tests.places import Run


@everywhere
def test_a_restarted_consumer_continues_at_its_position(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 10)
        async with engine.subscribe(topic, member(group)) as subscriber:
            assert await read(subscriber, 4) == [0, 1, 2, 3]
        async with engine.subscribe(topic, member(group)) as two:
            assert await read(two, 6) == [4, 5, 6, 7, 8, 9]
        assert (await engine.group(group).lag()) == {TopicPartition(topic, 0): 0}

    engine_run(work)


@everywhere
def test_a_group_that_has_read_everything_has_no_lag(
    engine_run: Run, topic: str, group: str
) -> None:
    """This holds even if the last record is the marker that ends a transaction."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        async with engine.producer(ProducerConfig(transactional_id=group)) as producer:
            for number in range(2):
                async with producer.transaction() as tx:
                    await tx.send(topic, Message(payload=number))
        async with engine.subscribe(topic, member(group)) as subscriber:
            assert await read(subscriber, 2) == [0, 1]
            async with asyncio.timeout(WAIT_MAX_S):
                while await engine.group(group).lag() != {TopicPartition(topic, 0): 0}:
                    assert await subscriber.poll(timeout=0.1) == []

    engine_run(work)


def test_messages_after_an_unacknowledged_one_are_delivered_again(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        async with engine.subscribe(topic, member(group)) as subscriber:
            messages = await subscriber.poll(5)
            await messages[0].ack()
            await messages[2].ack()  # message 1 is still open, so the position stays before it
        async with engine.subscribe(topic, member(group)) as two:
            assert await read(two, 4) == [1, 2, 3, 4]

    engine_run(work)


@in_simulated_time
def test_two_members_share_the_partitions_and_the_last_one_gets_all(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 40, partitions=4)
        assigned: list[TopicPartition] = []
        revoked: list[TopicPartition] = []
        async with engine.subscribe(topic, member(group)) as reader:
            reader.on_assigned, reader.on_revoked = assigned.extend, revoked.extend
            assert len(reader.assignment) == 4
            two = engine.subscribe(topic, member(group))
            async with two:
                await until(lambda: len(reader.assignment) == len(two.assignment) == 2)
                assert not set(reader.assignment) & set(two.assignment)
                assert sorted(revoked) == two.assignment
                state = await engine.group(group).describe()
                assert state.state == "stable"
                assert len(state.members) == 2
                found = await asyncio.gather(*(_drain(subscriber) for subscriber in (reader, two)))
                assert sorted(itertools.chain(*found)) == list(range(40))
            await until(lambda: len(reader.assignment) == 4)
            assert sorted(assigned) == sorted(revoked)

    engine_run(work)


@in_simulated_time
def test_a_group_description_has_commit_times_and_unacknowledged_messages(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        described = engine.group(group).describe
        async with engine.subscribe(topic, member(group, session_timeout="9s")) as subscriber:
            assert len(await subscriber.poll(3)) == 3
            async with asyncio.timeout(WAIT_MAX_S):
                while (await described()).members[0].unacknowledged != 3:  # noqa: ASYNC110 - as above
                    await asyncio.sleep(0.01)
            assert (await described()).members[0].session_timeout_ms == 9_000
        left = (await described()).last
        assert left is not None
        assert (left.client, left.unacknowledged) != ("", 0)
        async with engine.subscribe(topic, member(group)) as two:
            await (await two.poll(1))[0].ack()
        found = await described()
        assert found.committed_ms.keys() == found.positions.keys() == {(topic, 0)}
        assert found.committed_ms[topic, 0] > 1_700_000_000_000

    engine_run(work)


async def _drain(subscriber: Subscriber) -> list[Any]:
    found = []
    while polled := await subscriber.poll(timeout=0.5):
        for message in polled:
            found.append(message.payload)
            await message.ack()
    return found


@in_simulated_time
def test_a_member_with_a_blocked_event_loop_stays_in_its_group(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 2)
        config = member(group, session_timeout="1s")
        async with engine.subscribe(topic, config) as subscriber:
            message = await anext(subscriber)
            time.sleep(2.5)  # noqa: ASYNC251 - the test blocks the loop on purpose
            await message.ack()
            await subscriber.commit()
            assert (await engine.group(group).positions()) == {TopicPartition(topic, 0): 1}
            assert await read(subscriber, 1) == [1]

    engine_run(work)


@in_simulated_time
def test_a_member_that_was_silent_for_too_long_is_fenced_and_joins_again(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        async with engine.subscribe(topic, member(group, session_timeout="1s")) as subscriber:
            message = await anext(subscriber)
            engine.session.background.call(lambda: time.sleep(5))  # stops its heartbeats
            began = time.monotonic()
            await _until_it_is(engine, group, "empty")
            assert 0.5 < time.monotonic() - began < 2
            await message.ack()
            with pytest.raises(MemberFenced):
                await subscriber.commit()
            # It joins again by itself, and gets the uncommitted messages again.
            assert await read(subscriber, 3) == [0, 1, 2]

    engine_run(work)


@in_simulated_time
@pytest.mark.parametrize("case", ["uncommitted", "committed before", "read again"])
def test_a_commit_reports_an_exclusion_also_after_the_member_has_joined_again(
    engine_run: Run, topic: str, group: str, case: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        is_back = asyncio.Event()

        async def assigned(_: object) -> None:
            await subscriber.commit()  # an error in a callback would end the membership
            is_back.set()

        async with engine.subscribe(topic, member(group, session_timeout="1s")) as subscriber:
            message = await anext(subscriber)
            if case == "committed before":
                await message.ack()
                await subscriber.commit()
            subscriber.on_assigned = assigned
            engine.session.background.call(lambda: time.sleep(5))  # stops its heartbeats
            await is_back.wait()
            if case == "read again":
                message = await anext(subscriber)
            await message.ack()
            if case == "uncommitted":
                with pytest.raises(MemberFenced, match="delivered again"):
                    await subscriber.commit()
            await subscriber.commit()
            position = 0 if case == "uncommitted" else 1
            assert await engine.group(group).positions() == {TopicPartition(topic, 0): position}

    engine_run(work)


async def _until_it_is(engine: StreamingEngine, group: str, state: str) -> None:
    async with asyncio.timeout(WAIT_MAX_S):
        while (await engine.group(group).describe()).state != state:  # noqa: ASYNC110 - as above
            await asyncio.sleep(0.05)


@in_simulated_time
def test_a_static_member_keeps_its_partitions_over_a_restart(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 8, partitions=4)
        moved: list[TopicPartition] = []
        async with engine.subscribe(topic, member(group, member_id="left")) as left:
            async with engine.subscribe(topic, member(group, member_id="right")) as right:
                await until(lambda: len(left.assignment) == len(right.assignment) == 2)
                mine, epoch = right.assignment, (await engine.group(group).describe()).epoch
            left.on_assigned = moved.extend
            async with engine.subscribe(topic, member(group, member_id="right")) as again:
                await until(lambda: again.assignment == mine)
            assert not moved
            assert (await engine.group(group).describe()).epoch == epoch

    engine_run(work)


def test_a_second_member_with_the_same_name_is_refused(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 1)
        async with engine.subscribe(topic, member(group, member_id="me")) as subscriber:
            with pytest.raises(MemberInUse, match="me"):
                await engine.subscribe(topic, member(group, member_id="me")).__aenter__()
            assert await read(subscriber, 1) == [0]

    engine_run(work)


def test_at_most_once_commits_before_the_handler_has_the_message(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 6)
        config = member(group, delivery_mode=DeliveryMode.AT_MOST_ONCE, max_poll_records=2)
        async with engine.subscribe(topic, config) as subscriber:
            assert (await anext(subscriber)).payload == 0
            positions = await engine.group(group).positions()
            assert positions == {TopicPartition(topic, 0): 2}
        async with engine.subscribe(topic, config) as two:
            assert await read(two, 5, ack=False) == [1, 2, 3, 4, 5], (
                "a member that closes gives unread messages back"
            )

    engine_run(work)


@in_simulated_time
def test_at_most_once_loses_nothing_when_a_partition_moves(
    engine_run: Run, topic: str, group: str
) -> None:
    """The next member gets the messages that were committed ahead but not delivered."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 40, partitions=2)
        config = member(group, delivery_mode=DeliveryMode.AT_MOST_ONCE)
        async with engine.subscribe(topic, config) as reader:
            found = [(await anext(reader)).payload]
            async with engine.subscribe(topic, config) as two:
                await until(lambda: len(reader.assignment) == len(two.assignment) == 1)
                for subscriber in (reader, two):
                    while polled := await subscriber.poll(timeout=0.5):
                        found += [message.payload for message in polled]
            assert sorted(found) == list(range(40))

    engine_run(work)


def test_automatic_acknowledgement_leaves_out_returned_messages(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        async with engine.subscribe(topic, member(group, ack_mode=AckMode.AUTO)) as subscriber:
            await anext(subscriber)
            await (await anext(subscriber)).nack(delay=WAIT_MAX_S)
            assert await subscriber.poll(timeout=0.1) == []
        async with engine.subscribe(topic, member(group)) as two:
            assert await read(two, 2) == [1, 2]

    engine_run(work)


def test_batches_and_filters_move_the_position(engine_run: Run, topic: str, group: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 4)
        async with engine.subscribe(topic, member(group)) as subscriber:
            batches = subscriber.batches()
            assert (await anext(batches)).values == [0, 1, 2, 3]
            await engine.publish_many(topic, [4, 5])
            await anext(batches)
            await until_it_has_come_to(engine, group, 4)
        assert (await engine.group(group).positions()) == {TopicPartition(topic, 0): 6}
        await engine.publish_many(topic, [6, 7])
        odd = EventFilter(where=lambda message: message.payload % 2 == 1)
        async with engine.subscribe(topic, member(group), filter=odd) as two:
            assert await read(two, 1) == [7]
        assert (await engine.group(group).positions()) == {TopicPartition(topic, 0): 8}

    engine_run(work)


async def until_it_has_come_to(engine: StreamingEngine, group: str, offset: int) -> None:
    """Wait until the positions in all partitions add up to `offset`. The member commits in the
    background."""
    async with asyncio.timeout(WAIT_MAX_S):
        while sum((await engine.group(group).positions()).values()) != offset:  # noqa: ASYNC110 - as above
            await asyncio.sleep(0.01)


def test_a_batch_in_hand_is_not_delivered_to_another_member(
    engine_run: Run, topic: str, group: str
) -> None:
    """A partition moves when its handler has finished, as with single messages."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 40, partitions=2)
        async with engine.subscribe(topic, member(group)) as subscriber:
            in_hand = subscriber.batches()
            found = [(await anext(in_hand)).values, (await anext(in_hand)).values]
            assert sorted(itertools.chain(*found)) == list(range(40))
            async with engine.subscribe(topic, member(group)) as two:
                await until(lambda: len(subscriber.assignment) == 1)
                assert await two.poll(timeout=0.5) == [], "every message is handled or in hand"

    engine_run(work)


def test_at_most_once_commits_a_batch_before_its_delivery(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 6)
        config = member(group, delivery_mode=DeliveryMode.AT_MOST_ONCE, max_poll_records=2)
        async with engine.subscribe(topic, config) as subscriber:
            found = (await anext(subscriber.batches())).values
            position = (await engine.group(group).positions())[TopicPartition(topic, 0)]
            assert found == list(range(position)), "only the delivered messages are committed"

    engine_run(work)


def test_a_group_that_starts_at_latest_skips_nothing_after_a_restart(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        async with engine.subscribe(topic, member(group, start=Offset.LATEST)):
            pass
        await engine.publish_many(topic, [3, 4])
        async with engine.subscribe(topic, member(group, start=Offset.LATEST)) as two:
            assert await read(two, 2) == [3, 4]

    engine_run(work)


def test_new_topics_of_a_pattern_and_new_partitions_are_read_from_their_beginning(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, f"{topic}.a", 1)
        config = member(group, start=Offset.LATEST)
        async with engine.subscribe(f"{topic}.*", config) as subscriber:
            await until(lambda: len(subscriber.assignment) == 1)
            await engine.create_topic(f"{topic}.b", TopicConfig(partitions=1))
            await engine.publish(f"{topic}.b", _message("new topic"))
            assert await read(subscriber, 1) == ["new topic"]
            await engine.alter_topic(f"{topic}.b", partitions=2)
            await _publish_to(engine, f"{topic}.b", 1, "new partition")
            assert await read(subscriber, 1) == ["new partition"]

    engine_run(work)


def _message(payload: Any, key: str | None = None) -> Any:
    from aegis_cluster import Message

    return Message(key=key, payload=payload)


async def _publish_to(engine: StreamingEngine, topic: str, partition: int, payload: Any) -> None:
    from aegis_cluster.wire.partitioner import partition_for

    key = next(k for k in map(str, range(100)) if partition_for(k.encode(), 2) == partition)
    await engine.publish(topic, _message(payload, key))


def test_a_seek_moves_the_committed_position(engine_run: Run, topic: str, group: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        async with engine.subscribe(topic, member(group)) as subscriber:
            await read(subscriber, 5)
            await subscriber.seek(0, 1)
            assert await read(subscriber, 1) == [1]
        assert (await engine.group(group).positions()) == {TopicPartition(topic, 0): 2}

    engine_run(work)


def test_a_message_returned_after_a_seek_is_delivered_in_order(
    engine_run: Run, topic: str, group: str
) -> None:
    """Otherwise the position would pass the messages that are delivered again before it."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        async with engine.subscribe(topic, member(group)) as subscriber:
            messages = await subscriber.poll(5)
            await subscriber.seek(0, 0)
            await messages[4].nack()
            assert await read(subscriber, 1) == [0]
        async with engine.subscribe(topic, member(group)) as two:
            assert await read(two, 4) == [1, 2, 3, 4]

    engine_run(work)


def test_a_group_can_be_reset_and_deleted_only_without_members(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        handle = engine.group(group)
        place = TopicPartition(topic, 0)
        with pytest.raises(GroupNotFound):
            await handle.describe()
        with pytest.raises(GroupNotFound):
            await handle.reset(Offset.EARLIEST)
        with pytest.raises(GroupNotFound):
            await handle.delete()
        async with engine.subscribe(topic, member(group)) as subscriber:
            await read(subscriber, 5)
            with pytest.raises(GroupNotEmpty):
                await handle.reset(Offset.EARLIEST)
            with pytest.raises(GroupNotEmpty):
                await handle.delete()
        assert await handle.reset(Offset.at(2)) == {place: 2}
        with pytest.raises(OffsetOutOfRange):
            await handle.reset(Offset.at(6))
        assert await handle.positions() == {place: 2}
        assert await handle.reset(Offset.LATEST) == {place: 5}
        assert group in [listed.name for listed in await engine.list_groups()]
        await handle.delete()
        assert group not in [listed.name for listed in await engine.list_groups()]

    engine_run(work)


@pytest.mark.parametrize("error", [ValueError("mine"), TopicNotFound("mine")])
def test_the_error_of_a_callback_is_raised_to_the_reader(
    engine_run: Run, topic: str, group: str, error: Exception
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 1)
        subscriber = engine.subscribe(topic, member(group))

        def broken(places: Any) -> None:
            raise error

        subscriber.on_assigned = broken
        with pytest.raises(Misuse, match="mine"):
            await read(subscriber, 1)

    engine_run(work)


def test_a_callback_can_seek_before_the_first_message(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        subscriber = engine.subscribe(topic, member(group))

        async def wait_at_three(places: list[TopicPartition]) -> None:
            for place in places:
                await subscriber.seek(place, 3)
            subscriber.pause()

        subscriber.on_assigned = wait_at_three
        async with subscriber:
            assert await subscriber.poll(timeout=0.2) == []
            subscriber.resume()
            assert await read(subscriber, 2) == [3, 4]

    engine_run(work)


def test_a_commit_refuses_a_position_beyond_the_end(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        async with engine.subscribe(topic, member(group)) as subscriber:
            await read(subscriber, 5)
            await subscriber.commit()
            await subscriber.seek(0, 1_000)
            with pytest.raises(OffsetOutOfRange, match="ends at offset 5"):
                await subscriber.commit()
        place = TopicPartition(topic, 0)
        assert await engine.group(group).positions() == {place: 5}, (
            "the member does not commit it when it leaves, either"
        )

    engine_run(work)


@pytest.mark.parametrize("mode", [DeliveryMode.AT_LEAST_ONCE, DeliveryMode.EXACTLY_ONCE])
def test_a_start_beyond_the_end_is_not_committed(
    engine_run: Run, topic: str, group: str, mode: DeliveryMode
) -> None:
    """Otherwise the group would stay there, wherever its later members start."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 3)
        beyond = member(group, start=Offset.at(99), delivery_mode=mode)
        async with engine.subscribe(topic, beyond) as subscriber:
            with pytest.raises(OffsetOutOfRange):
                await subscriber.poll(timeout=WAIT_MAX_S)
        async with engine.subscribe(topic, member(group)) as two:
            assert await read(two, 3) == [0, 1, 2]

    engine_run(work)


def test_a_member_at_an_offset_beyond_the_end_still_gives_up_partitions(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 4, partitions=2)
        async with engine.subscribe(topic, member(group)) as subscriber:
            await read(subscriber, 4)
            for partition in range(2):
                await subscriber.seek(partition, 1_000)
            async with engine.subscribe(topic, member(group)) as two:
                await until(lambda: len(two.assignment) == 1)

    engine_run(work)


def test_a_reset_by_time_begins_with_the_first_message_of_that_time(
    engine_run: Run, topic: str, group: str
) -> None:
    """Older messages of the same batch are skipped."""
    begin = datetime(2026, 1, 1, tzinfo=UTC)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(
            topic, [Message(payload=n, timestamp=begin + timedelta(seconds=n)) for n in range(9)]
        )
        async with engine.subscribe(topic, member(group)) as subscriber:
            await read(subscriber, 9)
        place = TopicPartition(topic, 0)
        for seconds, offset in ((4, 4), (4.5, 5), (-1, 0), (9, 9)):
            moment = Offset.at_time(begin + timedelta(seconds=seconds))
            assert await engine.group(group).reset(moment) == {place: offset}

    engine_run(work)


def test_a_start_by_time_is_ignored_if_the_group_has_a_position(
    engine_run: Run, topic: str, group: str
) -> None:
    """A start "an hour ago" is a later time at each restart, and unread messages may be older."""
    begin = datetime(2026, 1, 1, tzinfo=UTC)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(
            topic, [Message(payload=n, timestamp=begin + timedelta(hours=n)) for n in range(6)]
        )
        first = Offset.at_time(begin + timedelta(hours=1))
        async with engine.subscribe(topic, member(group, start=first)) as subscriber:
            assert await read(subscriber, 1) == [1]
        later = Offset.at_time(begin + timedelta(hours=4))
        async with engine.subscribe(topic, member(group, start=later)) as two:
            assert await read(two, 4) == [2, 3, 4, 5]

    engine_run(work)


def test_a_topic_created_again_has_no_old_positions(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5)
        async with engine.subscribe(topic, member(group)) as subscriber:
            await read(subscriber, 5)
        await engine.delete_topic(topic)
        await fill(engine, topic, 2)
        async with engine.subscribe(topic, member(group)) as two:
            assert await read(two, 2) == [0, 1]

    engine_run(work)


def test_late_acknowledgements_do_not_count_in_a_topic_created_again(
    engine_run: Run, topic: str, group: str
) -> None:
    """The program still has messages of the old topic when that is deleted."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 2)
        async with engine.subscribe(topic, member(group)) as subscriber:
            messages = await subscriber.poll(2)
            await engine.delete_topic(topic)
            await fill(engine, topic, 4)
            for message in messages:
                await message.ack()
        async with engine.subscribe(topic, member(group)) as two:
            assert await read(two, 4) == [0, 1, 2, 3]

    engine_run(work)


def test_the_reader_of_a_deleted_topic_reads_the_one_created_again(
    engine_run: Run, topic: str, group: str
) -> None:
    """It reads all messages, even those that were published before the group got the new topic."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 5, partitions=2)
        async with engine.subscribe(topic, member(group)) as subscriber:
            await read(subscriber, 5)
        async with engine.subscribe(topic, member(group, start=Offset.LATEST)) as two:
            for count in (3, 4):
                await engine.delete_topic(topic)
                await fill(engine, topic, count, partitions=2)
                assert sorted(await read(two, count)) == list(range(count))
            await two.commit()
            assert sum((await engine.group(group).positions()).values()) == 4

    engine_run(work)


def test_a_member_survives_a_topic_created_again_with_fewer_partitions(
    engine_run: Run, topic: str, group: str
) -> None:
    """After a seek, a commit asks for the end of the partition, which does not exist any more."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 20, partitions=2)
        async with engine.subscribe(topic, member(group)) as subscriber:
            await read(subscriber, 20)
            await subscriber.seek(1, 2)
            message = await anext(subscriber)
            assert (message.partition, message.offset) == (1, 2)
            await engine.delete_topic(topic)
            await fill(engine, topic, 3)
            await subscriber.commit()
            await message.ack()
            assert await read(subscriber, 3) == [0, 1, 2]

    engine_run(work)


@pytest.mark.parametrize("sought", [False, True])
def test_a_deleted_topic_does_not_prevent_commits_in_other_topics(
    engine_run: Run, topic: str, group: str, sought: bool
) -> None:
    """This holds when the program commits, and when the group gives up the deleted partitions."""

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, f"{topic}.lives", 2)
        await fill(engine, f"{topic}.goes", 2)
        async with engine.subscribe(f"{topic}.*", member(group)) as subscriber:
            messages: list[Any] = []
            while len(messages) < 4:
                messages += await subscriber.poll(4)
            if sought:
                await subscriber.seek(TopicPartition(f"{topic}.goes", 0), 1)
            await engine.delete_topic(f"{topic}.goes")
            for message in messages:
                await message.ack()
            await subscriber.commit()
            positions = await engine.group(group).positions()
            assert positions[TopicPartition(f"{topic}.lives", 0)] == 2
            await _until_it_is(engine, group, "stable")

    engine_run(work)


def test_a_member_survives_the_deletion_of_a_topic_during_its_assignment(
    engine_run: Run, topic: str, group: str
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, f"{topic}.goes", 2)
        await fill(engine, f"{topic}.stays", 3)
        subscriber = engine.subscribe(f"{topic}.*", member(group))

        async def assigned(places: list[TopicPartition]) -> None:
            if TopicPartition(f"{topic}.goes", 0) in places:
                await engine.delete_topic(f"{topic}.goes")

        subscriber.on_assigned = assigned
        async with subscriber:
            assert await read(subscriber, 3) == [0, 1, 2]

    engine_run(work)


def test_programs_cannot_use_the_internal_topics(engine_run: Run, topic: str, group: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 1)
        async with engine.subscribe(topic, member(group)) as subscriber:
            await read(subscriber, 1)
        assert "__groups" not in await engine.list_topics()
        for attempt in (
            engine.publish("__groups", _message(1)),
            engine.delete_topic("__groups"),
            engine.create_topic("__groups"),
            engine.alter_topic("__groups", partitions=9),
        ):
            with pytest.raises(Exception, match=r"cluster itself|reserved|own"):
                await attempt

    engine_run(work)


def test_a_group_reads_each_message_once_and_in_order_while_members_come_and_go(
    engine_run: Run, topic: str, group: str
) -> None:
    """Members join and leave while messages are published. Each one commits its positions before
    another member gets its partitions."""
    # No member is excluded, however slow the machine is: its messages would be delivered again.
    config = member(group, session_timeout="10m")

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, TopicConfig(partitions=5))
        seen: dict[int, list[int]] = defaultdict(list)  # by partition

        async def consume(subscriber: Subscriber) -> None:
            with suppress(asyncio.CancelledError):
                async for message in subscriber:
                    seen[message.partition].append(message.payload)
                    await message.ack()

        async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            readers = []
            for number in range(4):
                first = await stack.enter_async_context(engine.subscribe(topic, config))
                readers.append((first, tasks.create_task(consume(first))))
                values = range(number * 50, number * 50 + 50)
                await engine.publish_many(topic, values, keys=map(str, values))
            for first, _ in readers[:2]:
                await first.close()
            values = range(200, 250)
            await engine.publish_many(topic, values, keys=map(str, values))
            await until(lambda: sum(map(len, seen.values())) >= 250)
            for first, _ in readers[2:]:
                await first.close()
        assert sorted(itertools.chain(*seen.values())) == list(range(250))
        assert all(payloads == sorted(payloads) for payloads in seen.values())

    engine_run(work)


@pytest.mark.parametrize(
    "wrong",
    [
        {"group_id": ""},
        {"group_id": "g" * 256},
        {"member_id": "m"},
        {"session_timeout": "30s"},
        {"group_id": "g", "session_timeout": "1ms"},
        {"group_id": "g", "session_timeout": "soon"},
        {"delivery_mode": DeliveryMode.AT_MOST_ONCE},
    ],
)
def test_invalid_subscribe_settings_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        SubscribeConfig(**wrong)


def test_a_pattern_that_is_too_long_is_refused(engine_run: Run) -> None:
    async def work(engine: StreamingEngine) -> None:
        with pytest.raises(Misuse, match="more than 1024 characters"):
            engine.subscribe("[" * 60_000)

    engine_run(work)


def test_committing_without_a_group_is_refused(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, topic, 1)
        async with engine.subscribe(topic) as subscriber:
            with pytest.raises(Misuse):
                await subscriber.commit()

    engine_run(work)


def test_an_unanswered_read_times_out_and_an_unanswered_deletion_is_unknown(
    engine_run: Run, group: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = Link.request

    async def silent(link: Link, api: Api, *fields: Any, deadline: float) -> Reply:
        if api.name.startswith(("GROUP", "TRANSACTION", "SUBSCRIPTION")):
            raise OutcomeUnknown("No answer came.")
        return await ask(link, api, *fields, deadline=deadline)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(group)
        subscription = engine.persistent_subscription(group, "s")
        for name in INTERNAL_TOPICS:
            await internal_topic(engine.cluster, engine.deadline(None), name)
        monkeypatch.setattr(Link, "request", silent)
        for question in (
            engine.list_groups,
            engine.group(group).describe,
            engine.group(group).lag,
            engine.list_transactions,
            engine.list_subscriptions,
            subscription.describe,
            subscription.parked,
        ):
            with pytest.raises(RequestTimeout):
                await question(timeout=0.1)
        with pytest.raises(OutcomeUnknown):
            await engine.group(group).delete(timeout=0.1)
        monkeypatch.undo()  # closing needs answers, too

    engine_run(work)
