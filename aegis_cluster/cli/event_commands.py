"""`aegis event append | load | list | project`."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import logging
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

import click

from aegis_cluster.basics.failure import unlogged
from aegis_cluster.basics.tasks import meanwhile
from aegis_cluster.cli.connection import Output, json_option, on_cluster, until_stopped
from aegis_cluster.cli.event_rows import events_of
from aegis_cluster.cli.loading import load_variable, users_code
from aegis_cluster.cli.output.bars import Bars
from aegis_cluster.cli.output.terminal import note, write, write_exactly
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.client.message_json import readable
from aegis_cluster.errors import Misuse
from aegis_cluster.event import (
    TOPIC,
    Event,
    EventStore,
    ExpectedVersion,
    PostgresTarget,
    Projection,
    ProjectionRunner,
    StreamInfo,
)
from aegis_cluster.event.event_json import event_to_json, shown
from aegis_cluster.explain.findings import counted
from aegis_cluster.wire.exact_json import keeping_digits, number, text_of

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine

WORDS: Final = {
    "any": ExpectedVersion.ANY,
    "no-stream": ExpectedVersion.NO_STREAM,
    "exists": ExpectedVersion.EXISTS,
}
LIST_PAGE: Final = 10_000

topic_option = click.option("--topic", default=TOPIC, help="The topic that holds the streams.")


def _version(_context: click.Context, _option: click.Parameter, value: str) -> int:
    """A version number or one of `WORDS`."""
    word = value.lower().replace("_", "-")
    if word not in WORDS and not word.isdecimal():
        allowed = ", ".join(WORDS)
        raise click.BadParameter(f"{value!r}: use a version number, or one of {allowed}.")
    return int(WORDS.get(word, word))


def _json(_context: click.Context, _option: click.Parameter, value: str | None) -> Any:
    try:
        return None if value is None else json.loads(value, parse_float=number)
    except (ValueError, RecursionError) as error:
        raise click.BadParameter(f"{value!r:.80} is not JSON: {error}") from error


class Events(UserPath):
    """A file of events, which is read at once."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        file = super().convert(value, param, ctx)
        is_completing = ctx is not None and ctx.resilient_parsing
        return file if is_completing else events_of(file)


@click.group()
def event() -> None:
    """Append events to streams, load them, and build tables from them."""


@event.command()
@click.argument("stream")
@click.option("--type", "event_type", help="The event's type, to append a single event.")
@click.option("--data", callback=_json, metavar="JSON", default="{}", help="The event's data.")
@click.option(
    "--metadata", callback=_json, metavar="JSON", help="The event's metadata, a JSON object."
)
@click.option(
    "--id", "event_id", help="The event's id, a UUID. The same id is not appended a second time."
)
@click.option(
    "--file",
    "events",
    type=Events(exists=True, dir_okay=False, allow_dash=True),
    metavar="FILE",
    help="Events as JSON (event_type, data, metadata, event_id), one per line or in an array, as"
    " 'event load --json' prints them; - is standard input.",
)
@click.option(
    "--expected-version",
    "expected",
    callback=_version,
    metavar="VERSION",
    default="any",
    help="Version of the stream's last event, or any, no-stream, exists.",
)
@topic_option
@on_cluster()
async def append(
    engine: StreamingEngine,
    stream: str,
    event_type: str | None,
    data: Any,
    metadata: Any,
    event_id: str | None,
    events: list[Event] | None,
    expected: int,
    topic: str,
) -> Output:
    """Append one event, or all events of a file, to STREAM. If one fails, none is appended.

    \b
    Example:
      aegis event append account-123 --type Deposited --data '{"amount": 100}'
    """
    if (event_type is None) == (events is None):
        raise click.UsageError("Give one event with --type, or a file of events with --file.")
    if events is None:
        events = [Event(event_type or "", data, metadata, event_id)]
    elif (data, metadata, event_id) != ({}, None, None):
        raise click.UsageError("--data, --metadata and --id are for --type; a file has its own.")
    done = await EventStore(engine, topic).append(stream, events, expected_version=expected)
    versions = f"versions {done.first_version} to {done.version}"
    if len(events) == 1:
        versions = f"version {done.version}"
    return asdict(done), f"Appended {counted(len(events), 'event')} to {stream}: {versions}."


@event.command()
@click.argument("stream")
@click.option("--from", "from_version", type=click.IntRange(min=0), help="First version to load.")
@click.option("--backwards", is_flag=True, help="Start with the newest event.")
@click.option("--limit", type=click.IntRange(min=0), help="The largest number of events to load.")
@topic_option
@keeping_digits()
@on_cluster(with_json=False)
@json_option
async def load(
    engine: StreamingEngine,
    stream: str,
    from_version: int | None,
    backwards: bool,
    limit: int | None,
    topic: str,
    as_json: bool,
) -> None:
    """Print the events of STREAM, one per line, or as one JSON array.

    \b
    Example:
      aegis event load account-123 --limit 10 --json
    """
    await engine.describe_topic(topic)  # the store would create a topic with a mistyped name
    events = await EventStore(engine, topic).load(
        stream, from_version=from_version, backwards=backwards, limit=limit
    )
    if as_json:
        write_exactly([event_to_json(event) for event in events])
        return
    for stored in events:
        data = readable(stored.data)
        text = text_of(shown(data)) if data is stored.data else data
        write((str(stored.version), stored.event_type, text))
    if not events and limit != 0:
        where = (
            f"in the topic {topic}" if from_version is None else f"from version {from_version} on"
        )
        note(f"The stream {stream} has no events {where}.")


@event.command("list")
@click.argument("prefix", default="")
@click.option("--after", metavar="STREAM", help="Continue behind this name.")
@click.option("--limit", type=click.IntRange(min=0), help="The largest number of streams to list.")
@topic_option
@on_cluster(with_json=False)
@json_option
async def list_streams(
    engine: StreamingEngine,
    prefix: str,
    after: str | None,
    limit: int | None,
    topic: str,
    as_json: bool,
) -> None:
    """Print the name and version of each stream that begins with PREFIX, sorted by name.

    \b
    Example:
      aegis event list account- --limit 10
    """
    await engine.describe_topic(topic)  # the store would create a topic with a mistyped name
    store, streams = EventStore(engine, topic), list[StreamInfo]()
    while len(streams) != limit:
        size = LIST_PAGE if limit is None else min(LIST_PAGE, limit - len(streams))
        streams += (page := await store.streams(prefix, after=after or "", limit=size))
        if len(page) < size:
            break
        after = page[-1].stream
    if as_json:
        write_exactly([{"stream": info.stream, "version": info.version} for info in streams])
        return
    for info in streams:
        write((info.stream, str(info.version)))
    if not streams and limit != 0:
        note(f"The topic {topic} has no {'such ' if prefix or after else ''}streams.")


class Projections(NamedTuple):
    """Projections of a user's module, and the name by which they were given."""

    target: str
    listed: Sequence[Projection]


def _load_projections(
    context: click.Context, _argument: click.Parameter, target: str
) -> Projections | None:
    if context.resilient_parsing:  # a shell completes a command
        return None
    loaded = load_variable(target, example="views:balances")
    listed = list(loaded) if isinstance(loaded, list | tuple) else [loaded]
    with users_code(target):
        made = [given() if isinstance(given, type) else given for given in listed]
    if not made or not all(isinstance(projection, Projection) for projection in made):
        raise click.BadParameter(f"{target} is not a Projection or a list of them")
    return Projections(target, made)


def _load_store(context: click.Context, _option: click.Parameter, target: str | None) -> Any:
    if target is None or context.resilient_parsing:
        return None
    return load_variable(target, example="app:make_store")


async def _store_of(given: Any, engine: StreamingEngine) -> EventStore:
    """Return a store like the application's, on the command's engine."""
    with users_code("--store"):
        store = given(engine) if callable(given) else given
        store = await store if inspect.isawaitable(store) else store
    store = getattr(store, "_inner", store)  # of `aegis_cluster.sync`
    if not isinstance(store, EventStore):
        raise click.UsageError("--store is an EventStore, or a function from an engine to one.")
    if store.engine is engine:
        return store
    return EventStore(engine, store.topic, upcasters=store._upcasters, subject_keys=store._keys)


async def _require_plain_store(runner: ProjectionRunner, name: str, topic: str) -> None:
    """Refuse to read events in another way than the application that has built the tables."""
    try:
        await runner._once(runner._target.open)
        stored = await runner._on_target(runner._stored_decoding)
    finally:
        await runner._once(runner._target.close)
    if stored is None:
        note(
            f"An earlier release has built {name}. If its application has upcasters or"
            " subject_keys, give --store."
        )
    elif stored.options or (topic == TOPIC and stored.topic != topic):
        how = f"with {stored.options}" if stored.options else f"from the topic {stored.topic}"
        raise Misuse(
            f"The tables of projection {name!r} were built {how}, and are unchanged. Name the"
            " application's store with --store MODULE:FUNCTION."
        )


@event.command()
@click.argument("projections", metavar="MODULE:PROJECTION", callback=_load_projections)
@click.option("--file", "path", type=UserPath(dir_okay=False), help="The SQLite file.")
@click.option("--postgres", metavar="ADDRESS", help="The PostgreSQL database, instead of a file.")
@click.option("--in-place", is_flag=True, help="In PostgreSQL, begin a rebuild with empty tables.")
@click.option("--rebuild", is_flag=True, help="Build the tables again from all events.")
@click.option("--accept-loss", is_flag=True, help="Keep the tables although events were lost.")
@click.option("--follow", is_flag=True, help="Keep applying new events until Ctrl-C or SIGTERM.")
@click.option(
    "--store",
    "given_store",
    metavar="MODULE:FUNCTION",
    callback=_load_store,
    help="Returns the application's EventStore for an engine, with its topic, upcasters and keys.",
)
@click.option(
    "--on-error",
    type=click.Choice(["stop", "skip", "dead_letter"]),
    default="stop",
    help="What to do with an event at which a projection fails.",
)
@click.option("--dead-letter", metavar="TOPIC", help="The topic for those; by default NAME.dead.")
@topic_option
@on_cluster()
async def project(
    engine: StreamingEngine,
    projections: Projections,
    path: str | None,
    postgres: str | None,
    in_place: bool,
    rebuild: bool,
    accept_loss: bool,
    follow: bool,
    given_store: Any,
    on_error: Literal["stop", "skip", "dead_letter"],
    dead_letter: str | None,
    topic: str,
) -> Output:
    """Build tables in SQLite or PostgreSQL from events, by one projection or several.

    PROJECTION is a variable of MODULE: a Projection, or a list of them. The current directory is
    searched first.

    \b
    Example, with `balances = Balances()` in views.py:
      aegis event project views:balances --file views.sqlite --rebuild
    """
    if rebuild and accept_loss:
        raise click.UsageError(
            "--rebuild empties the tables and --accept-loss keeps them; give one."
        )
    if bool(path) == bool(postgres):
        raise click.UsageError("Give a SQLite file with --file, or an address with --postgres.")

    def target() -> str | PostgresTarget:
        return path or PostgresTarget(postgres or "", rebuild_in_place=in_place)

    store = (
        EventStore(engine, topic) if given_store is None else await _store_of(given_store, engine)
    )
    if topic not in (TOPIC, store.topic):
        raise click.UsageError(f"--store reads the topic {store.topic}; leave --topic out.")
    with users_code(f"{projections.target} on {path or 'PostgreSQL'}"), Bars("events") as bars:
        runners = {
            each.name: ProjectionRunner(
                store, each, target(), on_error=on_error, dead_letter=dead_letter
            )
            for each in projections.listed
        }
        for name, runner in runners.items() if given_store is None else ():
            await _require_plain_store(runner, name, topic)
        applied = await _project(
            runners, bars, rebuild=rebuild, accept_loss=accept_loss, follow=follow
        )
    lines = []
    for name, runner in runners.items():
        skipped = f", {runner.skipped:,} skipped" if runner.skipped else ""
        lines.append(
            f"{name}: {counted(runner.applied - runner.skipped, 'event')} applied{skipped}."
        )
    return applied, lines


async def _project(
    runners: dict[str, ProjectionRunner],
    bars: Bars,
    *,
    rebuild: bool,
    accept_loss: bool,
    follow: bool,
) -> dict[str, int]:
    """The number of events that each projection has applied, by its name."""
    async with contextlib.AsyncExitStack() as stack:
        for runner in runners.values():
            await stack.enter_async_context(runner)
            if accept_loss:
                await runner.accept_loss()
        works = [
            (runner.rebuild if rebuild else runner.catch_up)(partial(bars.show, name))
            for name, runner in runners.items()
        ]
        async with meanwhile(*works) as tasks:
            await asyncio.gather(*tasks)
        if follow:
            stack.enter_context(unlogged(logging.getLogger("aegis_cluster.event.projection")))
            await until_stopped(*(runner.run() for runner in runners.values()))
        return {name: runner.applied for name, runner in runners.items()}
