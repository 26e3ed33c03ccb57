"""Every duration is a number of seconds, text with a unit, or a `timedelta`."""

import asyncio
import inspect
import sqlite3
from contextlib import AsyncExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial

import click
import pytest

from aegis_cluster import Offset, StreamingEngine, TaskQueue, cdc, stream, sync
from aegis_cluster.basics.arguments import seconds
from aegis_cluster.basics.quantities import duration_ms
from aegis_cluster.cli.app import app
from aegis_cluster.client.leases import Leases
from aegis_cluster.config import load_streaming_config
from aegis_cluster.errors import AegisError, ConfigError, Misuse, OutcomeUnknown, RequestTimeout
from aegis_cluster.event import AggregateRoot, Event, EventStore
from aegis_cluster.testing import Sandbox, simulated
from tests.durations import durations
from tests.released.describe import commands
from tests.waiting import WAIT_MAX_S

ANNOTATIONS = {
    "Seconds", "Seconds | None", "Timeout", "Seconds | WindowKind", "Seconds | datetime | None",
    "Seconds | datetime",
}  # fmt: skip
MADE_BY_ENGINES = {"Producer", "Subscriber", "ChangeSubscription", "Lease"}
"""Programs never call these classes."""


@pytest.fixture(scope="module")
def public():
    return [
        duration
        for duration in durations()
        if duration.method or duration.owner.__name__ not in MADE_BY_ENGINES
    ]


@pytest.mark.slow
def test_every_duration_has_the_same_annotation(public):
    assert len(public) > 250
    assert [
        f"{duration}: {duration.annotation}"
        for duration in public
        if duration.annotation not in ANNOTATIONS
    ] == []


class Cart(AggregateRoot):
    def apply(self, event):
        pass


async def nothing(*_):
    pass


async def report() -> None:
    pass


def events_of(engine):
    return EventStore(engine, "events", partitions=1)


class Stage:
    """An object of each public class, and the other arguments of its calls."""

    def __init__(self, engine, stack, path):
        self.engine, self.enter, self.path = engine, stack.enter_async_context, path
        # Closing reports the calls whose short timeout has passed, before or after they were sent.
        stack.enter_context(suppress(RequestTimeout, OutcomeUnknown))
        self.values = {
            **dict.fromkeys(("topic", "topics", "name", "stream", "key", "table", "tables"), "t"),
            **dict.fromkeys(("id", "transactional_id", "application_id"), "x"),
            **dict.fromkeys(("handler", "function"), nothing),
            **dict.fromkeys(("location", "path"), path / "elsewhere"),
            "engine": engine, "count": 1, "message": 1, "messages": [], "events": [], "offset": 0,
            "timestamp": datetime.now(UTC), "to": Offset.EARLIEST, "type": Cart, "kind": Cart,
            "query": "SELECT 1", "size": "1h", "every": "1s", "aggregate": stream.Count(),
            "value": 1, "payload": 1, "payloads": [1],
        }  # fmt: skip

    async def of(self, name):
        """Return an object of this class, and its own arguments."""
        engine, enter = self.engine, self.enter
        match name:
            case "StreamingEngine" | "Channel":
                async with engine.subscribe("t") as reader:
                    more = {"checkpoint": reader.checkpoint, "topics": ["t"], "type": int}
                return (engine if name == "StreamingEngine" else engine.channel("t")), more
            case "ConsumerGroup":
                return engine.group("g"), {}
            case "Producer":
                return await enter(engine.producer()), {}
            case "Receipt":
                return await engine.publish("t", 1, delay="1h"), {}
            case "Transaction":
                producer = await enter(engine.producer(transactional_id="x"))
                reader = await enter(engine.subscribe("t", group_id="g"))
                return await producer.transaction().__aenter__(), {"subscriber": reader}
            case "Subscriber" | "ReceivedMessage":
                options = {"start": "earliest", "group_id": name, "ack_mode": "manual"}
                reader = await enter(engine.subscribe("t", **options))
                message, *_ = await reader.poll(timeout=WAIT_MAX_S)
                more = {"message": message, "checkpoint": reader.checkpoint, "partition": 0}
                return (reader if name == "Subscriber" else message), more
            case "FoundMessage":
                return (await engine.find("t"))[0], {}
            case "PersistentSubscription" | "LeasedMessage":
                queue = await enter(engine.persistent_subscription("t", name, start="earliest"))
                (job, *_) = await queue.poll(timeout=WAIT_MAX_S)
                more = {"messages": [job], "message": job}
                return (job if name == "LeasedMessage" else queue), more
            case "Task":
                task = await engine.enqueue("t", 1)
                await task.cancel()
                return task, {}
            case "TaskFunction" | "TaskHandle":
                function = TaskQueue("t", engine=engine).task()(report)
                handle = await function.enqueue()
                await handle.cancel()
                return (function if name == "TaskFunction" else handle), {}
            case "MaterializedView":
                return stream.MaterializedView(engine, "v"), {}
            case "Lease":
                return await engine.lease(name), {}
            case "Leases":
                return Leases(engine.cluster), {"timeout": WAIT_MAX_S, "action": "renew"} | {
                    "lease": await engine.lease("other")
                }
            case "EventStore":
                return events_of(engine), {"aggregate": Cart()}
            case "EventSubscription":
                return await enter(events_of(engine).subscribe()), {}
            case "EventConsumer" | "LeasedEvent":
                await events_of(engine).append(name, [Event("Done", {})])
                queue = await enter(events_of(engine).persistent_subscription(name))
                (event, *_) = await queue.poll(timeout=WAIT_MAX_S)
                return (event if name == "LeasedEvent" else queue), {"events": [event]}
            case "CDCEngine":
                with closing(sqlite3.connect(self.path / "shop.db")) as db:
                    db.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)")
                return await enter(
                    cdc.CDCEngine(engine, cdc.SQLiteSource(self.path / "shop.db"))
                ), {}
            case "Running":
                processor = stream.StreamProcessor(engine, "counts")
                processor.source("t").aggregate(stream.Count())
                return await enter(await processor.start()), {}
            case "StreamProcessor":
                return stream.StreamProcessor(None, "x"), {}
            case "Stream" | "WindowedStream":
                processor = stream.StreamProcessor(None, "x")
                source, more = processor.source("t"), {"other": processor.source("u")}
                return (source if name == "Stream" else source.window("1h", grace=0)), more
        raise AssertionError(f"Say here how to make a {name}.")


WITH = {
    "Stream.join.grace": {"within": "1h"},
    "Stream.join.within": {"function": max},
    "WindowedStream.aggregate.every": {"early": lambda results: results.sink("early")},
    "Schedule.grace": {"every": "1h"},
    "Schedule.expires": {"every": "1h"},
    "Schedule.time_limit": {"every": "1h"},
    "Schedule.retry_delay": {"every": "1h"},
    "ProducerConfig.transaction_timeout": {"transactional_id": "y"},
    "StreamingEngine.producer.transaction_timeout": {"transactional_id": "y"},
    "StreamingEngine.connect.request_timeout": {"bootstrap": "tcp://127.0.0.1:7101"},
    "StreamingEngine.alter_topic.timeout": {"retention": "1d"},
    "Channel.alter.timeout": {"retention": "1d"},
    "PersistentSubscription.update.timeout": {"max_deliveries": 9},
    "LeasedMessage.postpone.timeout": {"delay": 1},
    "PersistentSubscription.postpone.timeout": {"delay": 1},
    "Subscriber.seek.timeout": {"offset": Offset.LATEST},
    "EventStore.append_many.timeout": {"events": {"t": [Event("Done", {})]}},
    "EventStore.append.timeout": {"events": [Event("Done", {})]},
}
"""Further arguments, without which a call would not get to its duration."""
NOT_CALLED = {
    "StreamingEngine.close.timeout",
    "FoundMessage.nack.delay",  # it always fails
    "Transaction.outcome.timeout",
    "EventStore.save.timeout",
    "EventStore.save_many.timeout",
    "EventStore.snapshot.timeout",
}
"""These need another state of their object. They use the same checks as its other calls."""
WITHIN_WORKFLOWS = ("TaskJob", "BlockingTaskJob", "Step")
"""These exist only within a task; tests/background/workflows gives them each form."""
ENDS = ("run", "outcome", "release", "delete", "delete_topic", "close")
"""These calls come last, in this order."""


async def outcome(call, arguments):
    """Return what a call raises within a moment; None if it returns, or goes on."""

    async def run():
        result = call(**arguments)
        if inspect.isasyncgen(result):
            result = anext(result, None)
        if inspect.isawaitable(result):
            await result

    try:
        await asyncio.wait_for(run(), 0.05 if "handler" in arguments else WAIT_MAX_S)
    except (AegisError, TimeoutError) as error:
        return error
    return None


async def problems_of(stage, duration, target, required):
    call = getattr(target, duration.method) if duration.method else target
    if isinstance(getattr(duration.owner, duration.method, None), property):
        return [] if sets_request_timeout(target) else [str(duration)]
    values, parameters = stage.values | required, inspect.signature(call).parameters.values()
    needed = (p.name for p in parameters if p.default is p.empty and p.kind != p.VAR_KEYWORD)
    others = {n: values[n] for n in needed if n in values} | WITH.get(str(duration), {})
    if call is stream.StreamProcessor:  # its first two arguments are optional only one at a time
        others["application_id"] = "x"
    length = 0.01 if duration.name == "timeout" else 30
    problems = []
    for form in ("soon", length, f"{length}s", timedelta(seconds=length, microseconds=123)):
        error = await outcome(call, others | {duration.name: form})
        is_refused = isinstance(error, Misuse | ConfigError) and repr(form)[:18] in str(error)
        if is_refused != (form == "soon"):
            problems.append(f"{duration}={form!r}: {error!r}")
    return problems


def sets_request_timeout(engine):
    before, found = engine.request_timeout, set()
    for form in (90, "90s", timedelta(seconds=90)):
        engine.request_timeout = form
        found.add(engine.request_timeout)
    engine.request_timeout = before
    return found == {90}


@pytest.mark.slow
def test_every_duration_takes_a_number_a_text_and_a_timedelta(public, tmp_path):
    """The blocking classes pass their arguments on. Most `healthy` calls need no time."""
    by_owner = {}
    for duration in sorted(
        public, key=lambda duration: duration.method in ENDS and 1 + ENDS.index(duration.method)
    ):
        is_blocking = duration.owner.__name__ in (
            "BlockingTaskHandle",
            *WITHIN_WORKFLOWS,
        ) or duration.owner.__module__.startswith(("aegis_cluster.sync", "aegis_cluster.testing"))
        if not is_blocking and duration.method != "healthy" and str(duration) not in NOT_CALLED:
            by_owner.setdefault(duration.owner, []).append(duration)

    async def problems_with(owner, its, path):
        """A call that has timed out can still take effect, so no two classes share an engine."""
        problems = []
        engine = StreamingEngine.open(path / "data", durability="memory")
        async with engine, AsyncExitStack() as stack:
            await engine.create_topic("t")
            await engine.publish("t", 0, key="t")
            stage = Stage(engine, stack, path)
            prepared = (
                await stage.of(owner.__name__) if any(duration.method for duration in its) else None
            )
            for duration in its:
                target, required = prepared if duration.method else (owner, {})
                problems += await problems_of(stage, duration, target, required)
        return problems

    async def work():
        problems = []
        for number, (owner, its) in enumerate(by_owner.items()):
            problems += await problems_with(owner, its, tmp_path / str(number))
        return problems

    problems = asyncio.run(work())
    assert not problems, "\n".join(problems)


@pytest.mark.slow
@pytest.mark.parametrize("form", [30, "30s", timedelta(seconds=30, microseconds=1)])
def test_the_tools_for_tests_and_the_blocking_engine_take_them(form):
    with Sandbox() as aegis:
        aegis.engine.create_topic("t")
        aegis.engine.publish("t", 1, delay="29s")
        aegis.advance(form, timeout=seconds(form) * 10)
        with aegis.engine.subscribe("t", start="earliest") as reader:
            assert reader.healthy(timeout=form)
            assert len(reader.poll(timeout=form)) == 1
        with sync.StreamingEngine.connect() as engine:
            assert sets_request_timeout(engine)
    with simulated(nodes=1) as world, pytest.raises(TimeoutError):
        world.run(asyncio.sleep(31), timeout=form)


@pytest.mark.parametrize(
    ("given", "ms"),
    [
        (30, 30_000),
        (0.0016, 2),
        ("1h30m", 5_400_000),
        (timedelta(minutes=5, microseconds=123_457), 300_123),
    ],
)
def test_a_duration_is_rounded_to_milliseconds(given, ms):
    assert duration_ms(given) == ms == round(seconds(given) * 1000)


@pytest.mark.parametrize("wrong", [-1, True, "30", float("nan"), float("inf"), timedelta(-1), None])
def test_what_is_no_length_of_time_is_refused(wrong):
    with pytest.raises(ValueError, match="is not a duration"):
        duration_ms(wrong)


def test_a_deadline_that_has_passed_is_a_timeout_in_each_form():
    assert seconds(timedelta(seconds=-1.5)) == seconds(-1.5) == -1.5


def test_a_number_in_settings_is_seconds(tmp_path):
    (file := tmp_path / "aegis.toml").write_text("[streaming.consumer]\nsession_timeout = 45\n")
    environ = {
        "AEGIS_STREAMING__REQUEST_TIMEOUT": "2.5",
        "AEGIS_STREAMING__DEFAULT_RETENTION": "60",
    }
    settings = load_streaming_config(file, environ=environ)
    assert settings.consumer.session_timeout_ms == 45_000
    assert (settings.request_timeout_ms, settings.default_retention_ms) == (2_500, 60_000)


@pytest.mark.slow
def test_a_number_in_a_command_is_seconds_unless_it_would_delete_messages():
    options = [
        (click.Context(command), option)
        for _, command in commands(app)
        for option in command.params
        if option.metavar == "DURATION"
    ]
    assert len(options) > 50
    for context, option in options:
        read = partial(option.callback, context, option)
        if "retention" in option.name:
            with pytest.raises(click.BadParameter, match="give a unit"):
                read("90")
        else:
            assert duration_ms(read("90")) == duration_ms(read("90s")), option
