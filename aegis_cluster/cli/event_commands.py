"""`aegis event append | load | list | encrypt-snapshots | project | skip | remove-projection`."""

from __future__ import annotations

import json
import re
from contextlib import closing
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.connection import Output, cluster_command, json_option, prints_result
from aegis_cluster.cli.event_rows import events_of
from aegis_cluster.cli.event_store import as_stored_option, named_store, store_option
from aegis_cluster.cli.output.terminal import note, write, write_exact_json
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.cli.removal.commands import projection_address, remove_projection
from aegis_cluster.cli.runner.command import LaunchSpec, LongRunningCommand, long_running
from aegis_cluster.client.message_json import jsonable, readable
from aegis_cluster.errors import Misuse
from aegis_cluster.event import (
    TOPIC,
    Event,
    EventStore,
    ExpectedVersion,
    StreamInfo,
)
from aegis_cluster.event.event_json import event_to_json, hidden_as
from aegis_cluster.event.model import is_sealed
from aegis_cluster.event.upcaster_notes import upcast_types
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.wire.exact_json import exact_numbers, number, text_of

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
@cluster_command()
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
    return asdict(done), f"Appended {pluralize(len(events), 'event')} to {stream}: {versions}."


@event.command()
@click.argument("stream")
@click.option("--from", "from_version", type=click.IntRange(min=0), help="First version to load.")
@click.option("--backwards", is_flag=True, help="Start with the newest event.")
@click.option("--limit", type=click.IntRange(min=0), help="The largest number of events to load.")
@store_option
@as_stored_option
@topic_option
@exact_numbers()
@cluster_command(with_json=False)
@json_option
async def load(
    engine: StreamingEngine,
    stream: str,
    from_version: int | None,
    backwards: bool,
    limit: int | None,
    store: str | None,
    as_stored: bool,
    topic: str,
    as_json: bool,
) -> None:
    """Print the events of STREAM, one per line, or as one JSON array.

    \b
    Example:
      aegis event load account-123 --limit 10 --json
    """
    if store is None:
        reader = EventStore(engine, topic)
    else:
        reader = await named_store(store, engine)
        if topic not in (TOPIC, reader.topic):
            raise click.UsageError(f"--store reads the topic {reader.topic}; leave --topic out.")
        topic = reader.topic
    await engine.describe_topic(topic)  # the store would create a topic with a mistyped name
    events = await reader.load(stream, from_version=from_version, backwards=backwards, limit=limit)
    if not as_stored:
        await _require_current(reader, events)
    if as_json:
        write_exact_json([event_to_json(event) for event in events])
        return
    for stored in events:
        data = {hidden: True} if (hidden := hidden_as(stored)) else stored.data
        text = text_of(jsonable(data)) if readable(data) is data else readable(data)
        write((str(stored.version), stored.event_type, text))
    if not events and limit != 0:
        where = (
            f"in the topic {topic}" if from_version is None else f"from version {from_version} on"
        )
        note(f"The stream {stream} has no events {where}.")


async def _require_current(reader: EventStore, events: list[Event]) -> None:
    """Refuse to show events in another form than their application sees."""
    noted = await upcast_types(reader, reader.engine.deadline(None))
    bypassed = noted - reader.upcasters.keys()
    for stored in events:
        if stored.event_type in bypassed or is_sealed(stored):
            lacking = "keys" if is_sealed(stored) else "upcaster"
            raise Misuse(
                f"Events of the type {stored.event_type!r} need the application's {lacking}. Name"
                " its store with --store MODULE:FUNCTION, or add --as-stored."
            )


@event.command("encrypt-snapshots")
@store_option
@cluster_command()
async def encrypt(engine: StreamingEngine, store: str | None) -> Output:
    """Encrypt the snapshots that releases up to 0.7 have stored without their events' subjects.

    The old ones are hidden, and leave the disks with the next scavenging. It is safe to repeat.

    \b
    Example:
      aegis event encrypt-snapshots --store shop:make_store
    """
    if store is None:
        raise click.UsageError("Name the store that has the keys, with --store MODULE:FUNCTION.")
    count = await (await named_store(store, engine)).plain_snapshots.encrypt()
    return {"streams": count}, f"Encrypted the snapshots of {pluralize(count, 'stream')}."


@event.command("list")
@click.argument("prefix", default="")
@click.option("--after", metavar="STREAM", help="Continue after this name.")
@click.option("--limit", type=click.IntRange(min=0), help="The largest number of streams to list.")
@topic_option
@cluster_command(with_json=False)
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
    store = EventStore(engine, topic)
    streams = list[StreamInfo]()
    while len(streams) != limit:
        size = LIST_PAGE if limit is None else min(LIST_PAGE, limit - len(streams))
        streams += (page := await store.streams(prefix, after=after or "", limit=size))
        if len(page) < size:
            break
        after = page[-1].stream
    if as_json:
        write_exact_json([{"stream": info.stream, "version": info.version} for info in streams])
        return
    for info in streams:
        write((info.stream, str(info.version)))
    if not streams and limit != 0:
        note(f"The topic {topic} has no {'such ' if prefix or after else ''}streams.")


@event.command(cls=LongRunningCommand)
@click.argument("target", metavar="MODULE:PROJECTION")
@click.option("--file", "path", type=UserPath(dir_okay=False), help="The SQLite file.")
@click.option("--postgres", metavar="ADDRESS", help="The PostgreSQL database, instead of a file.")
@click.option("--in-place", is_flag=True, help="In PostgreSQL, begin a rebuild with empty tables.")
@click.option("--rebuild", is_flag=True, help="Build the tables again from all events.")
@click.option("--accept-loss", is_flag=True, help="Keep the tables although events were lost.")
@click.option("--follow", is_flag=True, help="Keep applying new events until Ctrl-C or SIGTERM.")
@store_option
@click.option(
    "--on-error",
    type=click.Choice(["stop", "skip", "dead_letter"]),
    default="stop",
    help="What to do with an event at which a projection fails.",
)
@click.option(
    "--dead-letter", metavar="TOPIC", help="The topic for dead letters; by default NAME.dead."
)
@click.option(
    "--on-edit",
    type=click.Choice(["rebuild", "refuse"]),
    help="An edited projection is rebuilt. With refuse, that takes a higher revision.",
)
@click.option(
    "--keep",
    multiple=True,
    metavar="EDIT",
    help="Keep the rows after the edit that a refusal names.",
)
@topic_option
@json_option
@long_running
def project(*, target: str, topic: str, **given: Any) -> LaunchSpec:
    """Build tables in SQLite or PostgreSQL from events, by one projection or several.

    PROJECTION is a variable of MODULE: a Projection, or a list of them. The current directory is
    searched first.

    \b
    Example, with `balances = Balances()` in views.py:
      aegis event project views:balances --file views.sqlite --rebuild
    """
    from aegis_cluster.cli.programs.projections import ProjectionsProgram, ProjectOptions

    options = ProjectOptions(topic=None if topic == TOPIC else topic, **given)
    if options.rebuild and options.accept_loss:
        raise click.UsageError(
            "--rebuild empties the tables and --accept-loss keeps them; give one."
        )
    if bool(options.path) == bool(options.postgres):
        raise click.UsageError("Give a SQLite file with --file, or an address with --postgres.")
    return LaunchSpec(ProjectionsProgram(target, options))


@event.command()
@click.argument("name", metavar="PROJECTION")
@click.argument("event_id", metavar="STREAM@VERSION")
@click.option("--file", "path", type=UserPath(exists=True, dir_okay=False), help="The SQLite file.")
@click.option("--postgres", metavar="ADDRESS", help="The PostgreSQL database, instead of a file.")
@prints_result
def skip(name: str, event_id: str, path: str | None, postgres: str | None) -> Output:
    """Skip the event at which the projection with this name has stopped.

    Its error names this command. Start the projection again afterwards. This needs no cluster.

    \b
    Example:
      aegis event skip balances account-7@3 --file views.sqlite
    """
    from aegis_cluster.event.projections import skips
    from aegis_cluster.removal.projections import own_target

    if not re.fullmatch(r"(?s).+@[0-9]+", event_id):
        raise click.BadParameter(f"{event_id!r:.80} is not like account-7@3")
    # The target is the database that has the projection's tables.
    with closing(own_target(projection_address(path, postgres))) as target:
        target.open()
        try:
            skips.add(target, name, event_id)
        finally:
            target.undo_open()  # drops the table of positions if it is new and empty
    return {"projection": name, "skipped": event_id}, f"{name} skips {event_id}, if it still fails."


event.add_command(remove_projection)
