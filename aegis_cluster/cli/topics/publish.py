"""`aegis publish`: publish the rows of a file, or of standard input, to a topic.

The last line of output says exactly what is in the topic. So rows are sent in order, one chunk at a
time, and a row that the topic would refuse stops the reading before it, like a row that is invalid.
"""

from __future__ import annotations

import asyncio
import codecs
import json
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.basics.quantities import duration_text
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import (
    Output,
    as_seconds,
    bootstrap_option,
    connect,
    prints_result,
    timeout_option,
)
from aegis_cluster.cli.output.bars import ProgressBars
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.cli.records import (
    AUTO,
    FORMATS,
    STANDARD_INPUT,
    TABLES,
    BadInput,
    KeyField,
    Layout,
    Row,
    decided,
    open_source,
    read_rows,
)
from aegis_cluster.cli.records.column_types import TYPE_NAMES, DeclaredType, declared_types
from aegis_cluster.cli.records.kinds import format_of_objects
from aegis_cluster.cli.records.typed_rows import TypedRows, with_declared_types
from aegis_cluster.cli.topics.delayed_commands import publish_delayed, when_of
from aegis_cluster.cli.topics.publish_progress import PublishProgress
from aegis_cluster.cli.topics.row_reader import RowFeed
from aegis_cluster.errors import AegisError, ConfigError, TopicNotFound
from aegis_cluster.limits import BUFFERED_RECORD_EXTRA_BYTES

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine, TopicDescription
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.cli.records.source import Source

SEPARATORS = {"comma": ",", "semicolon": ";", "tab": "\t", "pipe": "|"}

DECIMAL_MARKS = {"point": ".", "comma": ","}
MESSAGES = "messages"

_GROWTH = 8
"""A message is at most this many times as large as its row: field names and escapes add to it."""


def _encoding(_context: click.Context, _option: click.Parameter, value: str) -> str:
    """Python's name of the encoding."""
    try:
        "".encode(value)
        name = codecs.lookup(value).name
    except LookupError:
        raise click.BadParameter(
            f'"{value}" is not an encoding. Excel uses cp1252, cp1250 or utf-16, for example.'
        ) from None
    return "utf-8" if name == "utf-8-sig" else name


def _columns(_context: click.Context, _option: click.Parameter, value: str | None) -> list[str]:
    names = [] if value is None else [name.strip() for name in value.split(",")]
    if not all(names) or len(set(names)) < len(names):
        raise click.BadParameter("give different names with commas between them, such as id,amount")
    return names


def _types(
    _context: click.Context, _option: click.Parameter, declarations: Sequence[str]
) -> dict[str, DeclaredType]:
    try:
        return declared_types(declarations)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command()
@click.argument("topic")
@click.argument("name", metavar="[FILE]", type=UserPath(), required=False)
@click.option("--file", "file", type=UserPath(), help='The same as FILE; "-" is standard input.')
@click.option("--key", "key", metavar="FIELD", help="The field that holds the message's key.")
@click.option(
    "--no-key-value",
    "none_values",
    metavar="TEXT",
    multiple=True,
    help="A value of that field that means that there is no key, like an empty one; may be"
    " repeated.",
)
@click.option(
    "--format",
    "kind",
    type=click.Choice([*FORMATS, MESSAGES, AUTO]),
    default=AUTO,
    help="auto: by the file's name; standard input is read as lines. messages:"
    " what `aegis consume --json` prints, with keys, headers, times and partitions.",
)
@click.option(
    "--separator",
    type=click.Choice(list(SEPARATORS)),
    help="What separates the fields of CSV.  [default: found in the first lines]",
)
@click.option(
    "--columns",
    metavar="NAMES",
    callback=_columns,
    help="For CSV without a header: the names of its columns, such as id,amount.",
)
@click.option("--header", is_flag=True, help="The first row is the header, even if it has numbers.")
@click.option(
    "--skip-lines",
    metavar="N",
    type=click.IntRange(min=0),
    default=0,
    show_default=False,
    help="For CSV with a title: the number of lines above the header.",
)
@click.option(
    "--decimal",
    type=click.Choice(list(DECIMAL_MARKS)),
    help="For CSV: the decimal mark of numbers. The other one may separate thousands.",
)
@click.option("--text", "as_text", is_flag=True, help="For CSV: recognise no numbers or nulls.")
@click.option(
    "--type",
    "declared",
    metavar="COLUMN=TYPE",
    callback=_types,
    multiple=True,
    help=f"For CSV and JSON: store a field as {TYPE_NAMES}; may be repeated.",
)
@click.option(
    "--null-value",
    "null_values",
    metavar="TEXT",
    multiple=True,
    help="For CSV: a value that means null in any column; may be repeated.",
)
@click.option(
    "--encoding",
    metavar="NAME",
    callback=_encoding,
    default="utf-8",
    help="For example cp1252, in which Excel writes plain CSV, or utf-16.",
)
@click.option(
    "--from-line",
    "first",
    metavar="N",
    type=click.IntRange(min=1),
    default=1,
    show_default=False,
    help="Continue an earlier run at the line that it named. The header is still read.",
)
@click.option(
    "--repartition",
    is_flag=True,
    help="With --format messages: choose partitions by key, and not as the lines say.",
)
@click.option(
    "--delay",
    callback=as_seconds,
    metavar="DURATION",
    help="The messages arrive after this time, such as 10m.",
)
@click.option(
    "--at",
    metavar="TIME",
    help="The messages arrive at this time, such as 2031-05-01T09:00Z; without a zone it is UTC.",
)
@bootstrap_option
@timeout_option()
@prints_result
def publish(
    topic: str,
    name: str | None,
    file: str | None,
    key: str | None,
    none_values: tuple[str, ...],
    kind: str,
    separator: str | None,
    columns: list[str],
    header: bool,
    skip_lines: int,
    decimal: str | None,
    as_text: bool,
    declared: dict[str, DeclaredType],
    null_values: tuple[str, ...],
    encoding: str,
    first: int,
    repartition: bool,
    delay: Seconds | None,
    at: str | None,
    bootstrap: str | None,
    timeout_ms: int,
) -> Output:
    """Publish the rows of FILE, or of standard input, to TOPIC.

    FILE is CSV with a header, JSON (one value per line, or an array) or plain lines (each becomes a
    string), and may be gzipped. With pyarrow installed, it may be Parquet. A row of CSV becomes an
    object, in which numbers and missing values are recognised. For a FILE, the topic is created if
    necessary. --timeout applies to each chunk of rows.

    \b
    Examples:
      aegis publish flights flights.csv.gz --key tailnum --no-key-value NA
      aegis publish orders orders.csv --type price=DECIMAL --type zip=TEXT
      tail -f app.log | aegis publish logs
    """
    if name is not None and file is not None:
        raise click.UsageError("Give one file, or - for standard input, not both.")
    file = name or file or STANDARD_INPUT
    if kind == MESSAGES and key is not None:
        raise click.UsageError("--format messages has keys of its own; leave out --key.")
    layout = Layout(SEPARATORS.get(separator or ""), columns, skip_lines, header)
    types = TypedRows(declared, null_values, DECIMAL_MARKS.get(decimal or ""), infers=not as_text)
    for_tables = {
        "--columns": columns,
        "--null-value": null_values,
        "--skip-lines": skip_lines,
        "--decimal": decimal,
    }
    are_messages = kind == MESSAGES
    tally = PublishProgress(first)
    when = when_of(delay, at)
    try:
        with open_source(file, encoding) as source, ProgressBars("bytes") as bars:
            kind = format_of_objects(source) if are_messages else kind
            form = decided(source, kind)
            if form not in TABLES and (given := [name for name in for_tables if for_tables[name]]):
                raise click.UsageError(f"{given[0]} is for CSV, which this is not (see --format)")
            if declared and (are_messages or form not in (*TABLES, "json", "jsonl")):
                raise click.UsageError(
                    "--type is for CSV and JSON, which this is not (see --format)"
                )
            if key is not None and form == "lines":
                raise click.UsageError(
                    "--key needs fields, and plain lines have none (see --format)"
                )
            engine = connect(bootstrap, timeout_ms / 1000)
            if form in TABLES and source.size is not None:
                with open_source(file, encoding) as again:
                    types.survey(read_rows(again, kind, layout), partial(_show, bars, again))
            rows = read_rows(source, kind, layout, first=first, makes_decimals=not are_messages)
            if are_messages:
                chunks = partial(_of_messages, rows, source, repartition, bool(when))
            else:
                typed: Callable[[Row], Row] | None = types.convert if form in TABLES else None
                if declared and typed is None:
                    typed = partial(with_declared_types, declared)
                chunks = partial(_of_payloads, _with_hint(rows), KeyField(key, none_values), typed)
            may_create = source.size is not None and not are_messages
            advance = partial(_show, bars, source)
            asyncio.run(_publish(engine, topic, chunks, tally, advance, when, may_create))
    except ConfigError:
        raise  # nothing was begun
    except BadInput as error:
        raise CommandFailed(f"{file}: {error}; {tally.after_failure(error)}") from error
    except AegisError as error:
        raise CommandFailed(f"{error} ({tally.after_failure(error)})") from error
    except KeyboardInterrupt as error:
        note(f"aegis: stopped; {tally.after_failure(error)}")
        raise
    summary = {
        "topic": topic,
        "records": tally.published,
        "seconds": round(tally.seconds, 3),
        "partitions": {str(n): count for n, count in sorted(tally.partitions.items()) if n >= 0},
        "read_as": source.read_as,
        "remarks": [
            {"what": what, "count": count, "first_line": line}
            for what, (count, line) in source.remarks.items()
        ],
    }

    def show() -> None:
        say(f"{tally.summary(topic)}, read as {source.read_as}")
        if when:
            note(f"They are delayed; `aegis delayed list {topic}` shows them.")
        where = "in row" if form == "parquet" else "on line"
        for what, (count, line) in source.remarks.items():
            note(f"{what}: {count:,}, the first {where} {line}")

    return summary, show


def _show(bars: ProgressBars, source: Source) -> None:
    bars.show(source.name, source.position, source.size)


def _with_hint(rows: Iterator[Row]) -> Iterator[Row]:
    """Say so if the input looks like the output of `aegis consume`."""
    from aegis_cluster.client.message_json import is_message

    for row in islice(rows, 1):
        value = row.value
        if isinstance(value, str):
            with suppress(ValueError, RecursionError):
                value = json.loads(value)
        if is_message(value):
            note("Each line becomes a payload. With --format messages, keys and headers are kept.")
        yield row
    yield from rows


async def _publish(
    engine: StreamingEngine,
    topic: str,
    chunks: Callable[[StreamingEngine, TopicDescription], AsyncIterator[list[Row]]],
    tally: PublishProgress,
    advance: Callable[[], None],
    when: dict[str, Any],
    may_create: bool,
) -> None:
    async with engine:
        # The topic must exist even if there is nothing to publish.
        try:
            described = await engine.describe_topic(topic)
        except TopicNotFound:
            if not may_create:
                raise
            described = await _created(engine, topic)
        async for chunk in chunks(engine, described):
            tally.sending(chunk)
            values = [row.value for row in chunk]
            if when:
                tally.count(await publish_delayed(engine, topic, values, when))
            else:
                tally.count(await engine.publish_many(topic, values))
            advance()


async def _created(engine: StreamingEngine, topic: str) -> TopicDescription:
    await engine.create_topic(topic, exist_ok=True)
    described = await engine.describe_topic(topic)
    retention_ms = described.settings.retention_ms
    kept = "for ever" if retention_ms is None else f"for {duration_text(retention_ms)}"
    note(f"created {topic}, which keeps messages {kept}")
    return described


def _of_payloads(
    rows: Iterator[Row],
    keys: KeyField,
    typed: Callable[[Row], Row] | None,
    _: StreamingEngine,
    topic: TopicDescription,
) -> AsyncIterator[list[Row]]:
    """Chunks of rows whose values are messages, or plain payloads if there is no key field."""
    from aegis_cluster import Message

    def keyed(row: Row) -> Row:
        key = keys.of(row)
        if typed:
            row = typed(row)
        _check(row, key, topic)
        return row if keys.field is None else row._replace(value=Message(key, row.value))

    return RowFeed(map(keyed, rows)).chunks()


async def _of_messages(
    rows: Iterator[Row],
    source: Source,
    repartition: bool,
    is_delayed: bool,
    engine: StreamingEngine,
    topic: TopicDescription,
) -> AsyncIterator[list[Row]]:
    from aegis_cluster.cli.topics.message_rows import MessageRows, checked

    info = await engine.cluster.topic(topic.name, engine.deadline(None))
    maker = MessageRows(engine, info, source.remark, repartition=repartition, is_delayed=is_delayed)
    async for chunk in RowFeed(map(checked, rows)).chunks():
        good = []
        try:
            async for row in maker.messages(chunk):
                _check(row, row.value.key, topic)
                good.append(row)
        except BadInput:
            if good:
                yield good
            raise
        yield good


def _check(row: Row, key: str | bytes | None, topic: TopicDescription) -> None:
    """Raise `BadInput` for a row that the topic would refuse; otherwise the topic would store later
    rows of the same chunk."""
    size_max = topic.settings.max_message_bytes
    if key is None and topic.settings.compacts:
        raise row.bad(f"has no key, which {topic.name} needs: it is compacted")
    if row.size * _GROWTH > size_max and (size := _size(key, row.value)) > size_max:
        over = f"over the limit of {topic.name}: {size_max}"
        raise row.bad(f"makes a message of {size} bytes, {over}")


def _size(key: str | bytes | None, payload: object) -> int:
    """The size of a message in bytes, as its topic counts it."""
    from aegis_cluster.client.message import to_row
    from aegis_cluster.client.publish.columns import row_bytes

    return row_bytes(to_row(payload, 0, key)) - BUFFERED_RECORD_EXTRA_BYTES
