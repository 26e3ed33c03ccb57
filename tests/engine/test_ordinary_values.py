"""Values and settings as programs have them: subclasses, times, text for durations."""

from __future__ import annotations

import dataclasses
import enum
import inspect
import json
from collections import Counter, OrderedDict, defaultdict
from datetime import UTC, datetime, timedelta

import pytest

from aegis_cluster import sync
from aegis_cluster.errors import ConfigError, UnsupportedPayload
from aegis_cluster.event import AggregateRoot, Event, EventStore
from aegis_cluster.event.state import packed
from aegis_cluster.stream import Count, Hopping, Max, Session, StreamProcessor, Sum, Tumbling
from aegis_cluster.testing import TopologyTestDriver
from tests.places import in_simulated_time


class Status(enum.StrEnum):
    PAID = "paid"


class Mixed(str, enum.Enum):  # noqa: UP042 - its `str` is its name
    OPEN = "open"


class Level(enum.IntEnum):
    HIGH = 3


class Real(float):
    """As numpy's float64."""


VALUES = [
    Status.PAID, Mixed.OPEN, Level.HIGH, Real(0.1), defaultdict(list, tea=[Level.HIGH]),
    OrderedDict(a=Real(2)), Counter("aab"), {Mixed.OPEN: [Status.PAID]},
]  # fmt: skip


@in_simulated_time
def test_every_call_takes_subclasses_of_the_types_of_json(place):
    async def work(engine):
        topic = Status.PAID
        await engine.create_topic(topic)
        for value in VALUES:
            await engine.publish(topic, value, key=Mixed.OPEN, headers={Mixed.OPEN: Mixed.OPEN})
            await engine.publish_many(topic, [value], keys=[Mixed.OPEN])
            async with engine.producer() as producer:
                await producer.send(topic, value, key=Mixed.OPEN)
                producer.post(topic, value, key=Mixed.OPEN)
        found = await engine.history(topic, 100)
        assert [message.payload for message in found] == [
            value for value in VALUES for _ in range(4)
        ]
        assert {message.key for message in found} == {"open"}
        assert found[0].headers == {"open": "open"}
        store = EventStore(engine, partitions=1)
        await store.append(
            Mixed.OPEN, [Event(Mixed.OPEN, value, {"it": value}) for value in VALUES]
        )
        events = await store.load("open")
        assert (
            [event.data for event in events] == [event.metadata["it"] for event in events] == VALUES
        )

    place.run_with_engine(work)


def test_the_records_of_a_processor_may_have_subclasses():
    app = StreamProcessor(None, "app")
    values = app.source("in").map(VALUES.__getitem__)
    values.to_table().sink("table")
    values.key_by(lambda _: Mixed.OPEN).window("1m", grace=0).aggregate(list).sink("lists")
    app.source("in").map(Real).aggregate({"sum": Sum(), "max": Max()}).sink("numbers")
    driver = TopologyTestDriver(app)
    for number in range(len(VALUES)):
        driver.pipe("in", number, key="k")
    driver.advance(60)
    assert [message.payload for message in driver.read("table")] == VALUES
    assert [(message.key, message.payload) for message in driver.read("lists")] == [
        ("open", VALUES)
    ]
    assert driver.read("numbers")[-1].payload == {"sum": 28.0, "max": 7.0}


def test_a_state_that_would_come_back_with_another_type_is_refused():
    with pytest.raises(UnsupportedPayload, match="defaultdict"):
        packed({"items": defaultdict(int)}, "The state")


@in_simulated_time
def test_messages_without_headers_are_plain_values_and_a_time_is_a_start(place):
    async def work(engine):
        noon = datetime(2026, 1, 1, 12, tzinfo=UTC)
        await engine.create_topic("t")
        for hours, payload in enumerate([b"bytes", "text"]):
            await engine.publish("t", payload, timestamp=noon + timedelta(hours=hours))
        for message in await engine.history("t", 2):
            assert dataclasses.asdict(message)["headers"] == {}
            assert json.dumps(message.headers) == "{}"
        async with engine.subscribe("t", start=noon + timedelta(minutes=1)) as subscriber:
            assert (await anext(subscriber)).payload == "text"
            await subscriber.seek(0, noon)
            assert (await anext(subscriber)).payload == b"bytes"

    place.run_with_engine(work)


@in_simulated_time
def test_an_aggregate_is_loaded_with_its_stream_first_or_last(place):
    class Tally(AggregateRoot):
        def apply(self, event):
            self.last = event.data

    async def work(engine):
        store = EventStore(engine, partitions=1)
        await store.append("s", [Event("Set", 5)])
        for arguments in (("s", Tally), (Tally, "s")):
            assert (await store.load_aggregate(*arguments)).last == 5

    place.run_with_engine(work)


def test_durations_of_processors_may_be_text():
    def labels(minute, hour):
        app = StreamProcessor(None, "app")
        source = app.source("in")
        for kind in (minute, Tumbling(hour, minute), Hopping(hour, minute), Session(minute)):
            source.window(kind, grace=hour).aggregate(Count(), early=id, every=minute)
        source.join(source, max, within=hour, grace=minute).aggregate(Count(), ttl=hour)
        app.table("in", ttl=hour)
        return [node.label for node in app.topology.nodes]

    assert labels("1m", "1h") == labels(timedelta(minutes=1), timedelta(hours=1))
    for wrong, said in [
        ("6M", "minutes or months"),
        ("5", "a duration such as"),
        ("0s", "1 ms or more"),
    ]:
        with pytest.raises(ConfigError, match=said):
            labels(wrong, "1h")


def test_no_blocking_class_inherits_an_async_method():
    classes = [
        exported for name in sync.__all__ if inspect.isclass(exported := getattr(sync, name))
    ]
    blocking = [
        exported for exported in classes if exported.__module__.startswith("aegis_cluster.sync")
    ]
    assert len(blocking) > 15
    assert not [
        f"{kind.__name__}.{name}"
        for kind in blocking
        for name, _ in inspect.getmembers(kind, inspect.iscoroutinefunction)
        if not name.startswith("_")
    ]
