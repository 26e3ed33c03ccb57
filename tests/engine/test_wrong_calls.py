"""Every public call refuses invalid arguments with a typed error and a sentence. It sends nothing,
and leaves the engine, its producers and subscribers as they were."""

from __future__ import annotations

import asyncio
import inspect
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

import aegis_cluster
from aegis_cluster import (
    EventFilter,
    Message,
    Offset,
    PersistentConfig,
    ProducerConfig,
    Receipt,
    StreamingEngine,
    SubscribeConfig,
    TopicConfig,
)
from aegis_cluster.errors import AegisError, ConfigError, Misuse, UnsupportedPayload
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from aegis_cluster import Producer, Subscriber

    Case = tuple[str, type[AegisError], Callable[[], Any]]

NAIVE = datetime(2020, 1, 1)  # noqa: DTZ001 - the missing time zone is the mistake
HALF = "\ud800"


def message_with(**fields: Any) -> Message:
    return Message(**{"payload": 1, **fields})


def always(_: object) -> bool:
    return True


async def always_later(_: object) -> bool:
    return True


def publishing(e: Any, p: Any) -> Iterator[Case]:
    wrong: Any
    for what, wrong in (("a set", {1}), ("an object", object()), ("a class", Message)):
        yield f"publish {what}", UnsupportedPayload, partial(e.publish, "t", wrong)
        yield f"send {what}", UnsupportedPayload, partial(p.send, "t", wrong)
        yield (
            f"publish_to_many {what}",
            UnsupportedPayload,
            partial(e.publish_to_many, ["t"], wrong),
        )
        yield f"channel.publish {what}", UnsupportedPayload, partial(e.channel("t").publish, wrong)
    for wrong in (5, None, ["t"], b"t", HALF):
        yield f"publish to {wrong!r}", Misuse, partial(e.publish, wrong, message_with())
        yield f"publish_many to {wrong!r}", Misuse, partial(e.publish_many, wrong, [1])
        yield f"send to {wrong!r}", Misuse, partial(p.send, wrong, message_with())
        yield (
            f"publish_to_many {wrong!r}",
            Misuse,
            partial(e.publish_to_many, [wrong], message_with()),
        )
    for kind, fields in (
        (UnsupportedPayload, {"key": 5}),
        (UnsupportedPayload, {"key": ["a"]}),
        (UnsupportedPayload, {"key": HALF}),
        (UnsupportedPayload, {"payload": object()}),
        (UnsupportedPayload, {"payload": (1, 2)}),
        (UnsupportedPayload, {"payload": {1: 2}}),
        (UnsupportedPayload, {"payload": float("nan")}),
        (UnsupportedPayload, {"payload": HALF}),
        (Misuse, {"headers": ["a"]}),
        (Misuse, {"headers": "a"}),
        (Misuse, {"headers": {"a": 1}}),
        (Misuse, {"headers": {1: "a"}}),
        (Misuse, {"headers": {HALF: "a"}}),
        (Misuse, {"headers": {"a": HALF}}),
        (Misuse, {"headers": {"aegis": "a"}}),
        (Misuse, {"timestamp": NAIVE}),
        (Misuse, {"timestamp": 5}),
        (Misuse, {"timestamp": datetime(1, 1, 1, tzinfo=UTC)}),
    ):
        yield f"publish {fields}", kind, partial(e.publish, "t", message_with(**fields))
        if "payload" not in fields:
            yield f"publish 1, {fields}", kind, partial(e.publish, "t", 1, **fields)
        yield f"send {fields}", kind, partial(p.send, "t", message_with(**fields))
        yield f"publish_many {fields}", kind, partial(e.publish_many, "t", [message_with(**fields)])
    for wrong in (5, None, "abc", b"abc", {"a": 1}, message_with()):
        yield f"publish_many {wrong!r}", Misuse, partial(e.publish_many, "t", wrong)
    for wrong in (Receipt("t", 0, 1, datetime.now(UTC)), memoryview(b"ab"), e.history("t", 1)):
        yield f"publish_many {wrong!r}", Misuse, partial(e.publish_many, "t", wrong)
    for keys in (5, "abc", ["a", "b"], {"a"}):
        yield f"publish_many keys={keys}", Misuse, partial(e.publish_many, "t", [1], keys=keys)
    yield "publish_many keys=[5]", UnsupportedPayload, partial(e.publish_many, "t", [1], keys=[5])
    for topics in ("t", 5):
        yield (
            f"publish_to_many {topics}",
            Misuse,
            partial(e.publish_to_many, topics, message_with()),
        )
    for timeout in ("5", float("nan"), True):
        yield (
            f"publish in {timeout}",
            Misuse,
            partial(e.publish, "t", message_with(), timeout=timeout),
        )
        yield f"send in {timeout}", Misuse, partial(p.send, "t", message_with(), timeout=timeout)
        yield f"flush in {timeout}", Misuse, partial(p.flush, timeout=timeout)
        yield f"stats in {timeout}", Misuse, partial(e.stats, timeout=timeout)
    for wrong in ({"acks": "leader"}, "leader", SubscribeConfig()):
        yield f"producer({wrong!r})", Misuse, partial(e.producer, wrong)
    for fields in (
        {"acks": "all"}, {"acks": 1}, {"linger": "5"}, {"linger": "x"}, {"batch_size": -1},
        {"batch_size": 1.5}, {"buffer_size": "1B"}, {"compression": "x"}, {"compression": 5},
        {"idempotent": "yes"}, {"request_timeout": 0}, {"request_timeout": "soon"},
        {"transactional_id": 5}, {"transactional_id": ""}, {"transactional_id": HALF},
    ):  # fmt: skip
        yield f"ProducerConfig {fields}", ConfigError, partial(ProducerConfig, **fields)
        yield f"producer {fields}", ConfigError, partial(e.producer, **fields)
    yield "producer by both", Misuse, partial(e.producer, ProducerConfig(), acks="leader")
    yield "producer with a slip", Misuse, partial(e.producer, ack="leader")


def topics(e: Any) -> Iterator[Case]:
    wrong: Any
    for call in ("describe_transaction", "abort_transaction"):
        yield f"{call}({HALF!r})", Misuse, partial(getattr(e, call), HALF)
    for wrong in (5, None, ["t"], HALF):
        for call in ("create_topic", "delete_topic", "describe_topic", "offsets", "channel"):
            yield f"{call}({wrong!r})", Misuse, partial(getattr(e, call), wrong)
        yield f"alter {wrong!r}", Misuse, partial(e.alter_topic, wrong, partitions=2)
        yield f"history of {wrong!r}", Misuse, partial(e.history, wrong, 3)
        yield (
            f"history after {wrong!r}",
            Misuse,
            partial(e.history_after, wrong, NAIVE),
        )
    for wrong in ({"partitions": 3}, 3, SubscribeConfig()):
        yield f"create with {wrong!r}", Misuse, partial(e.create_topic, "n", wrong)
        yield f"alter with {wrong!r}", Misuse, partial(e.alter_topic, "t", wrong)
    yield "alter nothing", Misuse, partial(e.alter_topic, "t")
    yield "alter what is unknown", Misuse, partial(e.alter_topic, "t", colour=3)
    for fields in (
        {"partitions": "4"}, {"partitions": 0}, {"partitions": -1}, {"partitions": 1.5},
        {"partitions": True}, {"replication_factor": "3"}, {"replication_factor": 0},
        {"retention": "7"}, {"retention": "soon"}, {"retention_bytes": -1}, {"cleanup": 5},
        {"compression": 5}, {"max_message_size": [1]}, {"kind": 5},
    ):  # fmt: skip
        yield f"TopicConfig {fields}", ConfigError, partial(TopicConfig, **fields)
        yield f"create {fields}", ConfigError, partial(e.create_topic, "n", **fields)
        yield f"alter {fields}", ConfigError, partial(e.alter_topic, "t", **fields)
    for count in (-1, 0, "3", 1.5, None):
        yield f"history of {count}", Misuse, partial(e.history, "t", count)
    for time in (NAIVE, 5, None):
        yield f"history after {time}", Misuse, partial(e.history_after, "t", time)
    yield "list_topics in", Misuse, partial(e.list_topics, timeout="x")


def reading(e: Any, s: Any) -> Iterator[Case]:
    wrong: Any
    for wrong in (5, None, [5], [], {"t": 1}, b"t", HALF):
        yield f"subscribe {wrong!r}", Misuse, partial(e.subscribe, wrong)
    for wrong in ("earliest", TopicConfig(), {"group_id": "g"}, Offset.EARLIEST):
        yield f"subscribe with {wrong!r}", Misuse, partial(e.subscribe, "t", wrong)
    yield "subscribe filter", Misuse, partial(e.subscribe, "t", filter=always)
    yield "subscribe in", Misuse, partial(e.subscribe, "t", timeout="x")
    for fields in (
        {"group_id": 5}, {"group_id": ""}, {"start": "the start"}, {"start": 5},
        {"delivery_mode": "twice"}, {"ack_mode": "later"}, {"ack_mode": 1}, {"isolation": 5},
        {"max_poll_records": "5"}, {"max_poll_records": 0}, {"max_poll_records": True},
        {"session_timeout": 30_000, "group_id": "g"}, {"member_id": 5, "group_id": "g"},
        {"member_id": "m"},
    ):  # fmt: skip
        yield f"SubscribeConfig {fields}", ConfigError, partial(SubscribeConfig, **fields)
        yield f"subscribe {fields}", ConfigError, partial(e.subscribe, "t", **fields)
    yield "subscribe by both", Misuse, partial(e.subscribe, "t", SubscribeConfig(), group="g")
    yield "subscribe with a slip", Misuse, partial(e.subscribe, "t", begin="earliest")
    for fields in (
        {"keys": "abc"}, {"keys": 5}, {"key_prefix": 5}, {"headers": 5}, {"where": 5},
        {"where": always_later},
    ):  # fmt: skip
        yield f"EventFilter {fields}", Misuse, partial(EventFilter, **fields)
    number: Any
    for number in (-1, "5", 1.5, None, 2**63):
        yield f"Offset.at({number!r})", Misuse, partial(Offset.at, number)
        yield f"poll({number!r})", Misuse, partial(s.poll, number or 0)
        yield f"seek to {number!r}", Misuse, partial(s.seek, 0, number)
    time: Any
    for time in (NAIVE, 5, None):
        yield f"Offset.at_time({time!r})", Misuse, partial(Offset.at_time, time)
    for partition in ("0", 9, -1, 1.5, None):
        yield f"seek in {partition!r}", Misuse, partial(s.seek, partition, 5)
        yield f"position of {partition!r}", Misuse, partial(s.position, partition)
    for partitions in (0, "0", [9], ["0"]):
        yield f"pause {partitions!r}", Misuse, partial(s.pause, partitions)
        yield f"resume {partitions!r}", Misuse, partial(s.resume, partitions)
    yield "poll in", Misuse, partial(s.poll, 5, timeout="x")
    yield "lag in", Misuse, partial(s.lag, timeout="x")
    yield "commit without a group", Misuse, partial(s.commit)
    for wrong in (5, None, HALF):
        yield f"group {wrong!r}", Misuse, partial(e.group, wrong)
    for wrong in ({"max_in_flight": 5}, "x", SubscribeConfig()):
        subscribe = partial(e.persistent_subscription, "t", "b")
        yield f"persistent_subscription {wrong!r}", Misuse, partial(subscribe, wrong)
    for fields in (
        {"max_in_flight": "5"}, {"max_in_flight": 0}, {"max_deliveries": "5"}, {"dead_letter": 5},
        {"max_deliveries": -1}, {"ack_timeout": "5"}, {"start": "the end"}, {"observer": 5},
    ):  # fmt: skip
        yield f"PersistentConfig {fields}", ConfigError, partial(PersistentConfig, **fields)
        yield f"persistent {fields}", ConfigError, partial(subscribe, **fields)
    yield "reset to text", Misuse, partial(e.group("g").reset, "the start")
    yield "reset of 5", Misuse, partial(e.group("g").reset, Offset.EARLIEST, 5)


def opening() -> Iterator[Case]:
    connect: Any = StreamingEngine.connect
    start: Any = StreamingEngine.open
    address = "tcp://127.0.0.1:7101"
    for path in (5, None, ""):
        yield f"open {path!r}", Misuse, partial(start, path)
    for timeout in ("5", 0, -1, float("nan")):
        yield (
            f"open in {timeout}",
            Misuse,
            partial(start, "x", request_timeout=timeout),
        )
        yield f"connect in {timeout}", Misuse, partial(connect, address, request_timeout=timeout)
    yield "open durability", ConfigError, partial(start, "x", durability="x")
    yield "open config", Misuse, partial(start, "x", config={"a": 1})
    yield "connect keys", Misuse, partial(connect, address, keys="x")
    for text in (5, None, "", "localhost", "tcp://h:99999", [], [5], [address, "localhost"]):
        yield f"connect {text!r}", ConfigError, partial(connect, text)


def cases(engine: StreamingEngine, producer: Producer, subscriber: Subscriber) -> Iterator[Case]:
    yield from publishing(engine, producer)
    yield from topics(engine)
    yield from reading(engine, subscriber)
    yield from opening()


async def complaint(kind: type[AegisError], call: Callable[[], Any]) -> str | None:
    """What is wrong with the refusal of a call. None: it is correct."""
    try:
        async with asyncio.timeout(100):
            result = call()
            if inspect.isawaitable(result):
                result = await result
    except AegisError as error:
        text = str(error)
        if type(error) is not kind:
            return f"raised {type(error).__name__}: {text}"
        if not text.endswith((".", "…")) or not len(text.split()) > 2:
            return f"is no sentence: {text}"
        return None
    except Exception as error:  # noqa: BLE001 - the test reports it
        return f"raised a bare {type(error).__name__}: {error}"
    return f"was taken: {result!r}"


def test_every_public_call_refuses_invalid_arguments(tmp_path: Path) -> None:
    async def work() -> None:
        async with StreamingEngine.open(tmp_path / "data", request_timeout=WAIT_MAX_S) as engine:
            await engine.create_topic("t")
            await engine.publish_many("t", [1, 2, 3])
            async with engine.producer() as producer, engine.subscribe("t") as subscriber:
                complaints = [
                    f"{name} {said}"
                    for name, kind, call in cases(engine, producer, subscriber)
                    if (said := await complaint(kind, call)) is not None
                ]
                assert complaints == []
                # The calls have sent nothing, and the shared objects still work.
                assert await engine.list_topics() == ["t"]
                assert await (
                    await producer.send("t", message_with(payload=4), timeout=float("inf"))
                )
                assert [m.payload for m in await subscriber.poll(10, timeout=WAIT_MAX_S)] == [4]
                assert [m.payload for m in await engine.history("t", 9)] == [1, 2, 3, 4]

    asyncio.run(work())


def test_a_misspelt_name_raises_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'StreamEngine'"):
        _ = aegis_cluster.StreamEngine  # type: ignore[attr-defined]  # type checkers know, too


def test_nack_refuses_a_delay_without_a_unit(tmp_path: Path) -> None:
    async def work() -> None:
        async with StreamingEngine.open(tmp_path / "data", request_timeout=WAIT_MAX_S) as engine:
            await engine.create_topic("t")
            await engine.publish("t", message_with())
            (message,) = await engine.subscribe("t", SubscribeConfig(start=Offset.EARLIEST)).poll(1)
            with pytest.raises(Misuse, match="delay is '5'"):
                await message.nack("5")  # type: ignore[arg-type]

    asyncio.run(work())
