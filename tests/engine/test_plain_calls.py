"""Every call has a short form, with plain values, and options as keywords."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import pytest

import aegis_cluster
from aegis_cluster import (
    AckMode,
    ConfigError,
    DeliveryMode,
    Message,
    Misuse,
    Offset,
    PersistentConfig,
    ProducerConfig,
    StreamingEngine,
    SubscribeConfig,
    TopicConfig,
    sync,
)
from aegis_cluster.basics import arguments
from aegis_cluster.wire.protocol import Acks

if TYPE_CHECKING:
    from pathlib import Path

    from tests.places import Run

THEN = datetime(2021, 5, 17, tzinfo=UTC)


def test_a_plain_value_is_the_payload(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, partitions=1)
        more: Any = {"key": "k", "headers": {"a": "b"}, "timestamp": THEN}
        await engine.publish(topic, {"a": 1}, **more)
        await engine.publish(topic, "text")
        await engine.publish(topic, None, key="k")
        await engine.publish(topic, Message("old", 4, timestamp=THEN), key="new")
        await engine.publish_to_many([topic], [5], key="many")
        await engine.channel(topic).publish(6, key="channel")
        async with engine.producer() as producer:
            await producer.send(topic, 7, **more)
        async with (
            engine.producer(transactional_id=topic) as producer,
            producer.transaction() as tx,
        ):
            await tx.send(topic, 8, **more)
        messages = [message async for message in engine.history_after(topic, THEN)]
        found = [(message.key, message.payload) for message in messages]
        assert found == [
            ("k", {"a": 1}), (None, "text"), ("k", None), ("new", 4), ("many", [5]),
            ("channel", 6), ("k", 7), ("k", 8),
        ]  # fmt: skip
        for chosen in (messages[0], messages[-2], messages[-1]):
            assert (chosen.headers, chosen.timestamp) == ({"a": "b"}, THEN)
        assert messages[3].timestamp == THEN

    engine_run(work)


def test_options_can_be_given_as_keywords(engine_run: Run, topic: str) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic, partitions=2, retention=timedelta(days=2))
        described = await engine.describe_topic(topic)
        assert (described.partitions, described.settings.retention_ms) == (2, 2 * 86_400_000)
        assert engine.producer(acks="leader")._options.acks is Acks.LEADER
        await engine.publish_many(topic, [1, 2, 3], timeout="10s")
        async with engine.subscribe(topic, start="earliest", max_poll_records=3) as subscriber:
            found: list[Any] = []
            while len(found) < 3:
                found += [
                    message.payload
                    for message in await subscriber.poll(timeout=timedelta(seconds=9))
                ]
            assert sorted(found) == [1, 2, 3]
        work = engine.persistent_subscription(topic, "work", ack_timeout="1m", strategy="pinned")
        async with work:
            wanted = PersistentConfig(ack_timeout="1m", strategy="pinned")
            assert (await work.describe()).config.rules == wanted.rules

    engine_run(work)


def test_a_group_given_as_a_keyword_acknowledges_handled_messages(
    engine_run: Run, topic: str
) -> None:
    """The message at which a program fails is delivered again, and none before it."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, [1, 2, 3])
        with suppress(ZeroDivisionError):
            async with engine.subscribe(topic, start="earliest", group=topic) as messages:
                async for message in messages:
                    if message.payload == 2:
                        raise ZeroDivisionError
        async with engine.subscribe(topic, group=topic) as messages:
            async for message in messages:
                assert message.payload == 2
                break
        assert sum((await engine.group(topic).lag()).values()) == 1
        assert (await engine.group(topic).reset("earliest"))[topic, 0] == 0

    engine_run(work)


def test_a_group_given_in_a_config_object_is_acknowledged_by_the_program(
    engine_run: Run, topic: str
) -> None:
    """Programs written for release 0.1.0 call `ack()`."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic(topic)
        await engine.publish_many(topic, [1, 2])
        config = SubscribeConfig(group_id=topic, ack_mode="manual", start="earliest")
        async with engine.subscribe(topic, config) as messages:
            assert len(await messages.poll(2)) == 2
        assert sum((await engine.group(topic).lag()).values()) == 2
        async with engine.subscribe(topic, config) as messages:
            first, second = await messages.poll(2)
            await messages.ack(first)
            await messages.nack(second, "1ms")
            assert (await anext(messages)).payload == 2
        assert sum((await engine.group(topic).lag()).values()) == 1

    engine_run(work)


def test_blocking_calls_take_plain_values_and_keywords(tmp_path: Path) -> None:
    with sync.StreamingEngine.open(tmp_path, request_timeout="10s") as engine:
        engine.create_topic("t", partitions=1)
        engine.publish("t", {"a": 1}, key="k")
        with engine.producer(linger="1ms") as producer:
            assert producer.send("t", 2, key="k").result().offset == 1
            assert producer.buffered_bytes == 0
        with engine.subscribe("t", start="earliest", group="g") as messages:
            assert [next(messages).payload for _ in range(2)] == [{"a": 1}, 2]
            assert (messages.group_id, messages.is_closed) == ("g", False)
            messages.seek(0, "earliest")
            assert messages.position(0) == 0
            messages.seek(0, "latest")
        assert sum(engine.group("g").lag().values()) == 0


def test_text_options_are_converted_to_enumeration_members() -> None:
    config = SubscribeConfig(
        group_id="g",
        start="latest",
        delivery_mode="exactly_once",
        ack_mode="auto",
    )
    assert config.start is Offset.LATEST
    assert config.delivery_mode is DeliveryMode.EXACTLY_ONCE
    assert config.ack_mode is AckMode.AUTO


@pytest.mark.parametrize("value", [1.5, "1500ms", "1s500ms", timedelta(milliseconds=1500)])
def test_a_duration_can_be_a_number_a_text_or_a_timedelta(value: Any) -> None:
    assert arguments.seconds(value) == 1.5
    assert ProducerConfig(request_timeout=value).timeout_s(30) == 1.5


@pytest.mark.parametrize("value", [-1, timedelta(seconds=-1), "5"])
def test_an_invalid_duration_is_refused(value: Any) -> None:
    with pytest.raises(ConfigError, match=r"retention = .*; allowed: a duration such as"):
        TopicConfig(retention=value)


def test_errors_for_invalid_arguments_are_also_builtin_errors() -> None:
    with pytest.raises(ValueError, match="partitions = 0; allowed: a whole number from 1"):
        TopicConfig(partitions=0)
    with pytest.raises(TypeError, match="did you mean acks"):
        StreamingEngine.connect("127.0.0.1:1").producer(ack="leader")


def test_the_package_exports_its_version_and_the_common_errors() -> None:
    assert aegis_cluster.__version__.startswith("0.")
    for name in ("TopicNotFound", "ConfigError", "Misuse", "PartlyPublished", "Unavailable"):
        assert getattr(aegis_cluster, name) is getattr(aegis_cluster.errors, name)


def test_public_classes_show_no_internal_methods() -> None:
    for kind in (aegis_cluster.Subscriber, aegis_cluster.Producer, aegis_cluster.Transaction):
        shown = {name for name in dir(kind) if not name.startswith("_")}
        assert not shown & {"begin", "handled", "stop", "let_go", "drop", "go_back_for"}, kind


def test_misuse_is_refused_before_a_request_is_sent() -> None:
    async def work() -> None:
        with pytest.raises(Misuse, match="not both"):
            await StreamingEngine.connect("127.0.0.1:1").create_topic(
                "t", TopicConfig(), partitions=2
            )

    asyncio.run(work())
