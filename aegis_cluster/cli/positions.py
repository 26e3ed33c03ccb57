"""The positions at which reading can start, for `--from` and `--to`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Final

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.output.terminal import write
from aegis_cluster.errors import Misuse, OffsetOutOfRange

if TYPE_CHECKING:
    from aegis_cluster import Offset, TopicPartition
    from aegis_cluster.cli.connection import Output

START_HELP: Final = (
    "earliest, latest, an offset, a time (UTC unless it has a zone), or how long ago, such as 1h."
)
SINCE_HELP: Final = f"{START_HELP} PARTITION/OFFSET reads only that partition."


def parse_position(text: str) -> tuple[int, int] | None:
    """Convert PARTITION/OFFSET, as commands print it."""
    numbers = re.fullmatch(r"([0-9]{1,9})/([0-9]{1,18})", text)
    return None if numbers is None else (int(numbers[1]), int(numbers[2]))


def parse_since(
    context: click.Context, option: click.Parameter, value: str | None
) -> tuple[int | None, Offset] | None:
    """As `parse_start`; also PARTITION/OFFSET. Returns the partition, or None for all."""
    from aegis_cluster import Offset

    if value is None:
        return None
    if position := parse_position(value):
        return position[0], Offset.at(position[1])
    return None, parse_start(context, option, value)


def parse_until(
    _context: click.Context, _option: click.Parameter, value: str | None
) -> datetime | None:
    """Convert a time, or how long ago. Raises `BadParameter`."""
    time = None if value is None else _time(value)
    if value is not None and time is None:
        raise click.BadParameter(
            f'"{value}" is no time; write 2026-01-31T12:00:00Z, or 1h for an hour ago'
        )
    return time


def _time(text: str) -> datetime | None:
    from aegis_cluster.client.read.search import time_from_text

    with suppress(Misuse):
        return time_from_text(text, "the time")
    return None


def parse_start(_context: click.Context, _option: click.Parameter, value: str) -> Offset:
    """Convert earliest, latest, an offset or a time. Raises `BadParameter`."""
    from aegis_cluster import Offset

    if value in ("earliest", "latest"):
        return Offset.of(value)
    if value.isdecimal():
        return Offset.at(int(value))
    if (time := _time(value)) is None:
        raise click.BadParameter(
            f'"{value}" is no position to start at; allowed: earliest, latest, an offset such as'
            " 42, a time such as 2026-01-31T12:00:00Z, or 1h for an hour ago"
        )
    return Offset.at_time(time)


start_option = click.option(
    "--to", "start", required=True, callback=parse_start, metavar="POSITION", help=START_HELP
)


def positions_output(positions: Mapping[TopicPartition, int]) -> Output:
    """The new positions of a group or a subscription, for `prints`."""
    rows = sorted(positions.items())
    value = [{**partition._asdict(), "offset": offset} for partition, offset in rows]
    return value, partial(write, *((str(partition), str(offset)) for partition, offset in rows))


@contextmanager
def hint_if_timestamp(start: Offset) -> Iterator[None]:
    """If a number is out of range but looks like a time, say how to write it as one."""
    try:
        yield
    except OffsetOutOfRange as error:
        time = None if start.time_ms is not None else _time_meant(str(start.number))
        if time is None:
            raise
        raise CommandFailed(
            f"{error} If {start.number} is meant as a time, write {time}."
        ) from error


def _time_meant(text: str) -> str | None:
    """Read 20260131 as a day, and 10 or 13 digits as seconds or milliseconds since 1970."""
    try:
        if len(text) == 8:
            return datetime.strptime(text, "%Y%m%d").replace(tzinfo=UTC).date().isoformat()
        if len(text) in (10, 13):
            time = datetime.fromtimestamp(int(text) / (1 if len(text) == 10 else 1000), UTC)
            return time.isoformat().replace("+00:00", "Z")
    except ValueError:
        pass
    return None
