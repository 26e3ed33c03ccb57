"""Messages as lines of output."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.client.message_json import jsonable, message_to_json, readable
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from aegis_cluster import ReceivedMessage
    from aegis_cluster.cli.connection import Command


def format_options(command: Command) -> Command:
    """Give a command `--format` and `--json`, as `kind` and `is_json`."""
    same = "The same as --format json."
    command = click.option("--json", "is_json", is_flag=True, help=same)(command)
    return click.option(
        "--format",
        "kind",
        type=click.Choice(["text", "json"]),
        default="text",
        help="text: partition, offset, key, payload; json: one object per line, with all fields,"
        " which `aegis publish --format messages` reads.",
    )(command)


def as_fields(message: ReceivedMessage) -> tuple[str, ...]:
    """Partition and offset, key, payload; text as it is, also in bytes, and other values as JSON.

    The payload is last, so its tabs may stay.
    """
    key = "-" if message.key is None else _text(message.key)
    return f"{message.partition}/{message.offset}", key, *_text(message.payload).split("\t")


def _text(value: Any) -> str:
    value = readable(value)
    return value if isinstance(value, str) else exact_json.text_of(jsonable(value))


def as_json(message: ReceivedMessage, *, is_exact: bool = True) -> str:
    """See `message_to_json`."""
    return escape_controls(exact_json.text_of(message_to_json(message, is_exact=is_exact)))
