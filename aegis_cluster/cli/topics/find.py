"""`aegis find`: print the stored messages of a topic that meet conditions."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import cluster_command
from aegis_cluster.cli.output.bars import ProgressLine
from aegis_cluster.cli.output.message_lines import as_fields, as_json, format_options
from aegis_cluster.cli.output.terminal import note, write
from aegis_cluster.cli.positions import SINCE_HELP, parse_position, parse_since, parse_until
from aegis_cluster.client.read import comparisons
from aegis_cluster.client.read.search import Conditions, Searcher, search_of
from aegis_cluster.errors import Misuse
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.schemas.payloads import Payloads
from aegis_cluster.wire.exact_json import exact_numbers

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster import Offset, StreamingEngine


def _pairs(_context: click.Context, option: click.Parameter, given: list[str]) -> dict[str, Any]:
    try:
        return comparisons.parse(given, needs_value=option.name == "fields")
    except Misuse as error:
        raise click.BadParameter(str(error)) from None


_OPTIONS = (
    click.option("--key", metavar="KEY", help="Only messages with this key."),
    click.option(
        "--header",
        "headers",
        metavar="NAME[=VALUE]",
        multiple=True,
        callback=_pairs,
        help="Only those with this header; may be repeated.",
    ),
    click.option(
        "--text", help="Only those with this text in key, payload or headers, in any case."
    ),
    click.option(
        "--field",
        "fields",
        metavar="PATH=VALUE",
        multiple=True,
        callback=_pairs,
        help="Only those whose JSON has this, such as customer.id=7, or with !=, <, <=, >, >=; may"
        " be repeated.",
    ),
    click.option("--partition", type=click.IntRange(min=0), help="Only this partition."),
    click.option(
        "--last", type=click.IntRange(min=1), help="Print only this many of the newest matches."
    ),
)


def condition_options(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options that choose messages: `conditions`, `partition` and `last`."""

    @functools.wraps(command)
    def choosing(*, key: Any, headers: Any, text: Any, fields: Any, **arguments: Any) -> None:
        since = arguments.pop("since")
        named, start = since or (None, None)
        if named is not None:
            if arguments["partition"] not in (None, named):
                raise click.UsageError("--from and --partition name different partitions.")
            arguments["partition"] = named
        command(conditions=Conditions(key, headers, text, fields), start=start, **arguments)

    for option in reversed(_OPTIONS):
        choosing = option(choosing)
    return choosing


@click.command()
@click.argument("topic")
@click.argument("position", metavar="[PARTITION/OFFSET]", required=False)
@click.option(
    "--from",
    "since",
    callback=parse_since,
    metavar="POSITION",
    help=f"{SINCE_HELP}  [default: earliest]",
)
@click.option("--until", callback=parse_until, metavar="TIME", help="Only before this time.")
@click.option("--count", type=click.IntRange(min=1), help="Stop after this many messages.")
@format_options
@condition_options
@exact_numbers()
@cluster_command(with_json=False)
async def find(
    engine: StreamingEngine,
    topic: str,
    position: str | None,
    start: Offset | None,
    until: datetime | None,
    partition: int | None,
    kind: str,
    is_json: bool,
    **more: Any,
) -> None:
    """Print the stored messages of TOPIC that meet all conditions.

    Avro, Protobuf and JSON Schema are decoded by the registry. --timeout applies to each answer of
    a node. The exit code is 1 if there is no message at PARTITION/OFFSET.

    \b
    Examples:
      aegis find orders --key order-17
      aegis find orders --field customer.id=7 --from 1h --last 10
      aegis find orders 2/19269 --json | aegis publish orders --format messages
    """
    offset = None
    if position is not None:
        if (numbers := parse_position(position)) is None:
            hint = "such as 2/19269. To look for text, say --text or --key"
            raise click.UsageError(f'"{position}" is not PARTITION/OFFSET, {hint}.')
        if partition not in (None, numbers[0]):
            raise click.UsageError(f"{position} is not in partition {partition}.")
        partition, offset = numbers
    where: Any = {
        "start": start or "earliest",
        "until": until,
        "partition": partition,
        "offset": offset,
    }
    is_json = is_json or kind == "json"
    if not await print_found(engine, topic, is_json=is_json, **where, **more) and position:
        raise CommandFailed(
            f"{topic} has no such message at {position}. `aegis topic describe {topic}` shows the"
            " offsets; compaction and transactions leave gaps between them."
        )


async def print_found(
    engine: StreamingEngine,
    topic: str,
    conditions: Conditions,
    count: int | None,
    *,
    is_json: bool,
    decodes: bool = True,
    **where: Any,
) -> int:
    """Print what a search finds, and return how many."""
    printed = 0
    deadline = functools.partial(engine.deadline, None)
    search = search_of(topic, conditions, **where)
    payloads = Payloads(engine.session, deadline)
    with ProgressLine(f"Searching {topic}", "offsets") as progress:
        searcher = Searcher(engine.cluster, search, payloads, deadline, progress.show)
        await searcher.check_start()
        async with aclosing(searcher.run()) as messages:
            async for message in messages:
                shown = message if decodes else message.stored
                progress.hide()
                write(as_json(shown) if is_json else as_fields(shown))
                printed += 1
                if printed == count:
                    break
    if not printed and where.get("offset") is None:
        note(
            f"No message of {topic} matches, in {pluralize(progress.done, 'offset')}.",
            *searcher.remarks(),
        )
    return printed
