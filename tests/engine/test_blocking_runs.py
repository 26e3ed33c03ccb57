"""The blocking client sends and reads in its own thread, with the results of the general way."""

from __future__ import annotations

import copy
import dataclasses
import itertools
import pickle
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from aegis_cluster import sync
from aegis_cluster.client.message import from_record, to_row
from aegis_cluster.client.portal import Portal
from aegis_cluster.client.publish import posting
from aegis_cluster.errors import CorruptRecord, Misuse
from aegis_cluster.wire.payload import IS_JSON, EncodedPayload
from aegis_cluster.wire.records import Record
from tests.engine.endings import forked
from tests.waiting import WAIT_MAX_S

pytestmark = pytest.mark.slow
COUNT = 3_000


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    place = tmp_path_factory.mktemp("data")
    with sync.StreamingEngine.open(place, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("t", partitions=1)
        engine.publish_many("t", range(COUNT))
        yield engine


@pytest.fixture
def loop_calls(monkeypatch):
    """The calls of the event loop's thread."""
    calls = []
    run = Portal.run
    monkeypatch.setattr(Portal, "run", lambda *given: calls.append(None) or run(*given))
    return calls


def payloads(subscriber, count):
    return [message.payload for message in itertools.islice(subscriber, count)]


@pytest.mark.parametrize("through_iterator", [False, True])
def test_next_needs_few_calls_of_the_event_loop(engine, loop_calls, through_iterator):
    group = f"next-{through_iterator}"
    with engine.subscribe("t", group=group, start="earliest") as reader:
        steps = iter(reader) if through_iterator else reader
        assert [next(steps).payload for _ in range(1_000)] == list(range(1_000))
        assert len(loop_calls) < 100
        next(steps).nack()
        assert next(steps).payload == 1_000
    assert list(engine.group(group).positions().values()) == [1_001]


def test_next_repeats_a_message_whose_error_has_ended_a_cell(engine, monkeypatch):
    with engine.subscribe("t", start="earliest") as reader:
        assert [next(reader).payload for _ in range(10)] == list(range(10))
        monkeypatch.setattr(sys, "last_value", ValueError(), raising=False)
        assert [next(reader).payload for _ in range(2)] == [9, 10]


def test_a_blocking_message_can_be_replaced_as_a_dataclass(engine):
    engine.create_topic("copies", partitions=1)
    with engine.subscribe("t", start="earliest") as reader:
        for message in (next(reader), next(reader), *reader.poll(1)):
            changed = dataclasses.replace(message, payload="new")
            assert (changed.payload, changed.timestamp) == ("new", message.timestamp)
            engine.publish("copies", changed)
            changed.ack()
            with pytest.raises(Misuse, match="cannot be given back"):
                changed.nack()
    assert [message.payload for message in engine.history("copies", 10)] == ["new"] * 3


@pytest.mark.parametrize("kind", [bytearray, memoryview])
def test_buffers_are_published_as_the_bytes_that_they_had(engine, kind):
    topic, data = kind.__name__, bytearray(b"\xffold")
    buffer = data if kind is bytearray else memoryview(data)
    engine.create_topic(topic, partitions=1)
    engine.publish(topic, buffer, key=buffer, headers={"h": buffer})
    engine.publish_many(topic, [buffer], [buffer])
    with engine.producer() as producer:
        producer.send(topic, buffer, key=buffer)
        producer.post(topic, buffer, buffer)
        data[1:] = b"new"
    messages = engine.history(topic, 10)
    assert [(message.key, message.payload) for message in messages] == [(b"\xffold",) * 2] * 4
    assert messages[0].headers == {"h": b"\xffold"}


@pytest.mark.parametrize(
    "copied", [copy.copy, copy.deepcopy, lambda m: pickle.loads(pickle.dumps(m))]
)
def test_a_copied_message_keeps_repeated_and_null_headers(copied):
    headers = [("hop", b"1"), ("hop", b"2"), ("none", None)]
    message = from_record("t", 0, Record(0, 1, None, b"value", headers))
    assert copied(message) == message
    assert to_row(copied(message), 0)[3] == headers


@pytest.mark.parametrize("kind", [None, int])
def test_a_loop_gets_blocking_messages_with_few_calls_of_the_event_loop(engine, loop_calls, kind):
    with engine.subscribe("t", group=f"few-{kind is None}", start="earliest", type=kind) as reader:
        for number, message in enumerate(reader):
            assert type(message) is sync.ReceivedMessage
            assert message.payload == number
            if number == COUNT - 1:
                break
    assert len(loop_calls) < COUNT / 10
    assert list(engine.group(reader.group_id).positions().values()) == [COUNT]


@pytest.mark.parametrize("ending", ["break", "error", "signal"])
def test_the_group_continues_at_the_first_unfinished_message(engine, ending):
    def read():
        with engine.subscribe("t", group=ending, start="earliest") as reader:
            for message in reader:
                if message.payload == 700 and ending == "break":
                    return
                if message.payload == 700 and ending == "error":
                    raise KeyError
                if message.payload == 700:
                    signal.raise_signal(signal.SIGINT)

    if ending == "break":
        read()
    else:
        with pytest.raises((KeyError, KeyboardInterrupt)):
            read()
    with engine.subscribe("t", group=ending) as reader:
        assert next(reader).payload == (701 if ending == "break" else 700)


def test_a_seek_and_a_nack_take_effect_at_the_next_step(engine):
    seen = []
    with engine.subscribe("t", start="earliest") as reader:
        for message in reader:
            seen.append(message.payload)
            if len(seen) == 10:
                message.nack()
            elif len(seen) == 20:
                reader.seek(0, 500)
            elif len(seen) == 30:
                assert reader.position(0) == 510
                break
    assert seen == [*range(10), *range(9, 19), *range(500, 510)]


def test_no_message_is_skipped_or_repeated_while_the_event_loop_ends_runs(engine):
    is_done = threading.Event()
    interval = sys.getswitchinterval()
    with engine.subscribe("t", group="raced", start="earliest") as reader:

        async def end_run():
            reader._inner.consumer.buffer.end_run()
            reader._inner.consumer.buffer.positions()

        def disturb():
            while not is_done.is_set():
                reader._portal.run(end_run())

        with ThreadPoolExecutor(1) as pool:
            disturbing = pool.submit(disturb)
            sys.setswitchinterval(5e-4)
            try:
                read = payloads(reader, COUNT)
            finally:
                sys.setswitchinterval(interval)
                is_done.set()
            disturbing.result()
    assert read == list(range(COUNT))
    assert list(engine.group("raced").positions().values()) == [COUNT]


def test_a_damaged_message_stops_the_loop_at_its_offset(engine):
    engine.create_topic("damaged", partitions=1)
    engine.publish_many("damaged", [*range(9), EncodedPayload(b"{", [IS_JSON]), 10])
    seen = []

    def read(reader):
        for message in reader:
            seen.append(message.payload)  # noqa: PERF401 - those before the error count

    with engine.subscribe("damaged", start="earliest") as reader:
        for _ in range(2):
            with pytest.raises(CorruptRecord, match="offset 9"):
                read(reader)
    assert list(dict.fromkeys(seen)) == list(range(9))


def test_a_forked_child_gets_no_message_of_its_parent(engine):
    with engine.subscribe("t", start="earliest") as reader:
        steps = iter(reader)

        def step():
            with pytest.raises(Misuse, match="forked"):
                next(steps)

        for message in steps:
            if message.payload == 5:
                assert forked(step) == 0
            if message.payload == 6:
                break


def test_threads_that_send_get_the_receipts_of_their_messages(engine, loop_calls):
    engine.create_topic("sent", partitions=3)
    with engine.producer() as producer, ThreadPoolExecutor(3) as pool:

        def send(key):
            return [producer.send("sent", number, key=key) for number in range(COUNT)]

        sent = dict(zip("abc", pool.map(send, "abc"), strict=True))
        assert len(loop_calls) < 3 * COUNT
        receipts = {(key, n): sent[key][n].result() for key in sent for n in range(0, COUNT, 29)}
    read = sorted(engine.history("sent", 4 * COUNT), key=lambda message: message.offset)
    by_place = {(m.partition, m.offset): (m.key, m.payload) for m in read}
    assert all(by_place[r.partition, r.offset] == wanted for wanted, r in receipts.items())
    for key in sent:
        assert [m.payload for m in read if m.key == key] == list(range(COUNT))


def test_the_result_of_a_queued_message_does_not_wait_for_its_queue(engine, monkeypatch):
    monkeypatch.setattr(posting, "SHARE_S", 60.0)
    engine.create_topic("waited", partitions=1)
    with engine.producer(linger="60s") as producer:
        offsets = [producer.send("waited", number).result().offset for number in range(9)]
    assert offsets == list(range(9))


def test_the_result_of_a_delayed_message_can_be_cancelled(engine):
    engine.create_topic("delayed", partitions=1)
    with engine.producer() as producer:
        receipt = producer.send("delayed", 1, delay=3_600).result()
    assert (receipt.topic, receipt.offset) == ("delayed", -1)
    assert receipt.cancel()
