"""What counts as finished, and what does not, beyond the loops of `test_loops`."""

from __future__ import annotations

import asyncio
import copy
import pickle
import signal
import subprocess
import sys
from contextlib import aclosing, suppress
from itertools import islice

import pytest

from aegis_cluster import Message, Misuse, TopicPartition, sync
from aegis_cluster.client.read.buffer import ReadBuffer
from aegis_cluster.event import Event
from tests.engine.members import fill, until
from tests.places import in_simulated_time
from tests.waiting import WAIT_MAX_S

FIRST = TopicPartition("t", 0)


def payloads(messages):
    return [message.payload for message in messages]


def leave_at(messages, payload):
    for message in messages:
        if message.payload == payload:
            break


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    path = tmp_path_factory.mktemp("log")
    with sync.StreamingEngine.open(path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("t")
        engine.publish_many("t", range(5))
        yield engine


USES = {
    "no loop": (len, 5),
    "index": (lambda messages: messages[0], 5),
    "slice": (lambda messages: payloads(messages[:2]), 5),
    "list": (list, 5),
    "reversed": (lambda messages: payloads(reversed(messages)), 5),
    "comprehension": (payloads, 5),
    "zip": (lambda messages: list(zip(range(5), messages, strict=False)), 5),
    "clear": (lambda messages: (payloads(messages), messages.clear()), 5),
    "search after a loop": (lambda m: (payloads(m), any(each.payload == 1 for each in m)), 5),
    "loop after a search": (lambda messages: (next(iter(messages)), payloads(messages)), 5),
    "break at the end": (lambda messages: leave_at(messages, 4), 5),
    "break": (lambda messages: leave_at(messages, 1), 2),
    "break after a loop": (lambda messages: (payloads(messages), leave_at(messages, 1)), 2),
    "break after reverse": (lambda messages: (messages.reverse(), leave_at(messages, 1)), 0),
    "islice": (lambda messages: list(islice(messages, 3)), 3),
    "kept iterator": (lambda messages: (steps := iter(messages), next(steps)), 1),
}


@pytest.mark.parametrize(("use", "position"), USES.values(), ids=list(USES))
def test_a_list_is_acknowledged_as_far_as_loops_have_reached(engine, group, use, position):
    with engine.subscribe("t", group=group, start="earliest") as subscriber:
        kept = use(subscriber.poll())
        assert subscriber.positions == {0: position}
    assert engine.group(group).positions() == {FIRST: position}, kept


def test_the_result_of_a_poll_is_a_list(engine):
    with engine.subscribe("t", start="earliest") as subscriber:
        messages = subscriber.poll()
    plain = messages[:]
    assert isinstance(messages, list)
    assert (messages, repr(messages), [*messages, *plain]) == (plain, repr(plain), plain * 2)
    assert pickle.loads(pickle.dumps(messages)) == copy.copy(messages) == plain


def test_a_slice_of_the_iterator_keeps_its_acknowledgements(engine, group):
    with engine.subscribe("t", group=group, start="earliest") as subscriber:
        assert payloads(list(islice(subscriber, 2))) == [0, 1]
        subscriber.commit()
        assert engine.group(group).positions() == {FIRST: 2}
        assert payloads(islice(subscriber, 2)) == [2, 3]
    assert engine.group(group).positions() == {FIRST: 4}


def test_a_handler_that_only_sets_a_flag_interrupts_nothing(engine, group):
    signals = []
    before = signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    try:
        with engine.subscribe("t", group=group, start="earliest") as subscriber:
            for _ in subscriber.poll():
                signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert len(signals) == 5
    assert engine.group(group).positions() == {FIRST: 5}


@pytest.mark.parametrize("is_shown", [False, True], ids=["caught", "in a notebook"])
def test_reading_on_after_an_error_delivers_the_whole_list_again(
    engine, group, monkeypatch, is_shown
):
    with engine.subscribe("t", group=group, start="earliest") as subscriber:
        try:
            for message in subscriber.poll():
                1 / (message.payload - 2)
        except ZeroDivisionError as error:
            if is_shown:
                monkeypatch.setattr(sys, "last_value", error, raising=False)
        assert payloads(subscriber.poll()) == [0, 1, 2, 3, 4]


ENDS = """
import signal, sys
from aegis_cluster.sync import StreamingEngine

signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
engine = StreamingEngine.open(sys.argv[1]).start()
engine.create_topic("t")
engine.publish_many("t", range(5))
subscriber = engine.subscribe("t", group="g", start="earliest")
for _ in range(3):
    next(subscriber)
eval(sys.argv[2])
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("end", "position"),
    [("0", 3), ("1 / 0", 2), ("signal.raise_signal(2)", 2), ("signal.raise_signal(15)", 2)],
)
def test_the_end_of_the_interpreter_acknowledges_only_finished_work(tmp_path, end, position):
    command = [sys.executable, "-c", ENDS, tmp_path, end]
    subprocess.run(command, capture_output=True, timeout=WAIT_MAX_S, check=False)
    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        assert engine.group("g").positions() == {FIRST: position}


@in_simulated_time
def test_timeouts_within_the_work_interrupt_nothing(engine_run, topic, group):
    async def give_up():
        with suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await asyncio.Event().wait()

    async def work(engine):
        await fill(engine, topic, 6)
        async with engine.subscribe(topic, group=group, start="earliest") as subscriber:
            found = [await anext(subscriber)]
            await give_up()
            async for message in subscriber:
                found.append(message)
                await give_up()
                if message.payload == 3:
                    break
            found += await subscriber.poll()
            await give_up()
        assert payloads(found) == list(range(6))
        assert await engine.group(group).positions() == {TopicPartition(topic, 0): 6}

    engine_run(work)


@in_simulated_time
def test_a_message_is_delivered_again_as_it_was_stored(engine_run, topic, group):
    async def change(subscriber):
        async with asyncio.timeout(5), aclosing(subscriber.batches()) as batches:
            async for batch in batches:
                batch.values[0].clear()
                await asyncio.Event().wait()

    async def work(engine):
        await engine.create_topic(topic)
        await engine.publish_many(topic, [[1], [2]])
        async with engine.subscribe(topic, group=group, start="earliest") as subscriber:
            with pytest.raises(TimeoutError):
                await change(subscriber)
            assert (await anext(subscriber)).payload == [1]
        assert await engine.group(group).positions() == {TopicPartition(topic, 0): 1}

    engine_run(work)


@pytest.mark.parametrize("has_group", [False, True])
def test_nack_and_seek_before_a_break_repeat_nothing_else(engine_run, topic, group, has_group):
    async def work(engine):
        await fill(engine, topic, 5)
        options = {"group": group} if has_group else {}
        async with engine.subscribe(topic, start="earliest", **options) as subscriber:
            for message in await subscriber.poll():
                if message.payload == 1:
                    await message.nack()
                if message.payload == 2:
                    break
            messages = await subscriber.poll()
            assert payloads(messages) == [1, 3, 4]
            leave_at(messages, 1)
            await subscriber.seek(0, 4)
            assert payloads(await subscriber.poll()) == [4]

    engine_run(work)


@in_simulated_time
def test_a_rebalance_hands_over_what_a_loop_has_not_reached(engine_run, topic, group):
    async def work(engine):
        await engine.create_topic(topic, partitions=2)
        await engine.publish_many(topic, [Message(str(n), n) for n in range(12)])
        handled = []
        async with engine.subscribe(topic, group=group, start="earliest") as first:
            await until(lambda: len(first.assignment) == 2)
            second = engine.subscribe(topic, group=group, start="earliest")
            for message in await first.poll():
                handled.append(message.payload)
                await second.__aenter__()
                await until(lambda: len(first.assignment) == 1)
                await asyncio.sleep(1)  # for commits in the background
                break
            while len(handled) < 12:
                handled += payloads(await first.poll(timeout=1) + await second.poll(timeout=1))
            await second.close()
        assert sorted(handled) == list(range(12))

    engine_run(work)


def test_a_signal_within_a_poll_loses_nothing(engine_run, topic, group, monkeypatch):
    take = ReadBuffer.take_messages

    def interrupted(*arguments):
        if take(*arguments):
            raise KeyboardInterrupt
        return []

    async def work(engine):
        await fill(engine, topic, 3)
        async with engine.subscribe(topic, group=group, start="earliest") as subscriber:
            with monkeypatch.context() as patch:
                patch.setattr(ReadBuffer, "take_messages", interrupted)
                with pytest.raises(KeyboardInterrupt):
                    await subscriber.poll()
            assert payloads(await subscriber.poll()) == [0, 1, 2]

    engine_run(work)


def test_unreached_messages_of_a_queue_have_had_no_attempt(engine_run, topic):
    async def work(engine):
        await fill(engine, topic, 3)
        async with engine.persistent_subscription(topic, "q") as queue:
            for message in await queue.poll(3, timeout=WAIT_MAX_S):
                await message.ack()
                break
        async with engine.persistent_subscription(topic, "q") as queue:
            messages = [await anext(queue), await anext(queue)]
        assert [(m.payload, m.delivery_count) for m in messages] == [(1, 1), (2, 1)]

    engine_run(work)


@in_simulated_time
@pytest.mark.parametrize("wait_s", [0, 40], ids=["at the end", "while it runs"])
def test_exactly_once_without_a_transaction_is_refused(engine_run, topic, group, wait_s):
    async def work(engine):
        await fill(engine, topic, 3)
        options = {"group": group, "start": "earliest", "delivery_mode": "exactly_once"}
        async with engine.subscribe(topic, **options) as subscriber:
            assert payloads(await subscriber.poll()) == [0, 1, 2]
            await subscriber.poll(timeout=wait_s)
            await subscriber.poll(timeout=0)
            assert not wait_s

    with pytest.raises(Misuse, match="send_offsets"):
        engine_run(work)


def test_an_interrupted_event_comes_again_without_the_programs_changes(engine):
    store = sync.EventStore(engine, "changed", partitions=1)
    for stream in ("a", "b", "a"):
        store.append(stream, Event("Created", {"items": ["tea"]}))
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with store.subscribe() as events:
            with suppress(KeyboardInterrupt):
                for event in events.poll(timeout=WAIT_MAX_S):
                    event.data["items"].clear()
                    signal.raise_signal(signal.SIGINT)
            again = [next(events) for _ in range(3)]
    finally:
        signal.signal(signal.SIGINT, before)
    assert [(event.aggregate_id, event.data) for event in again] == [
        (s, {"items": ["tea"]}) for s in "aba"
    ]
