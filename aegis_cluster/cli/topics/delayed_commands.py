"""`aegis delayed list | cancel`, and `aegis publish --delay`."""

from __future__ import annotations

import asyncio
from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.confirmation import confirm, yes_option
from aegis_cluster.cli.connection import Output, cluster_command, empty_list_message
from aegis_cluster.cli.output.tables import show

if TYPE_CHECKING:
    from aegis_cluster import BatchReceipt, StreamingEngine
    from aegis_cluster.basics.quantities import Seconds


@click.group()
def delayed() -> None:
    """List and cancel delayed messages."""


@delayed.command("list")
@click.argument("topic", required=False)
@click.option("--count", type=click.IntRange(min=1), default=20, help="At most this many messages.")
@cluster_command()
async def list_command(engine: StreamingEngine, topic: str | None, count: int) -> Output:
    """List the next messages that will arrive in TOPIC, or count those of all topics.

    \b
    Examples:
      aegis delayed list
      aegis delayed list reminders --count 100 --json
    """
    empty = empty_list_message(engine, "delayed messages")
    if topic is None:
        counts = await engine.count_delayed()
        sums = [(row.topic, row.messages, row.size, _text(row.next_due)) for row in counts]
        columns = ("topic", "messages", "bytes", "next")
        return list(map(asdict, counts)), partial(show, columns, sums, empty=empty)
    listed = await engine.list_delayed(topic, count)
    keys = [waiting.message.key for waiting in listed]
    names = [
        key.decode(errors="backslashreplace") if isinstance(key, bytes) else key for key in keys
    ]
    rows = [(row.id, _text(row.due), key) for row, key in zip(listed, names, strict=True)]
    result = [dict(zip(("id", "due", "key"), row, strict=True)) for row in rows]
    return result, partial(show, ("id", "due", "key"), rows, empty=empty)


@delayed.command()
@click.argument("message_id", metavar="ID")
@yes_option
@cluster_command()
async def cancel(engine: StreamingEngine, message_id: str, yes: bool) -> Output:
    """Cancel the message with this ID. The command fails if it is too late for that.

    \b
    Example:
      aegis delayed cancel reminders:17:1767225600000
    """
    if not yes:
        confirm(f"Delete the delayed message {message_id}, which then never arrives?")
    if not await engine.cancel(message_id):
        raise CommandFailed(f"{message_id} does not wait any more; it was not cancelled.")
    return {"id": message_id, "cancelled": True}, f"cancelled {message_id}"


def _text(time: datetime) -> str:
    return time.astimezone(UTC).isoformat(timespec="seconds")


def when_of(delay: Seconds | None, at: str | None) -> dict[str, Any]:
    """Return the keyword of `send` for these options, if there is one."""
    from aegis_cluster.client.publish.delayed import DeliveryTime

    if delay is None and at is None:
        return {}
    if delay is not None and at is not None:
        raise click.UsageError("Give --delay or --at, not both.")
    try:
        time = None if at is None else datetime.fromisoformat(at)
    except ValueError:
        raise click.UsageError(f"--at is {at!r}; give a time such as 2031-05-01T09:00Z.") from None
    if time is not None and time.tzinfo is None:  # as in all other commands
        time = time.replace(tzinfo=UTC)
    DeliveryTime.of(delay, time)
    return {"delay": delay, "at": time}


async def publish_delayed(
    engine: StreamingEngine, topic: str, values: list[Any], when: dict[str, Any]
) -> list[BatchReceipt]:
    """Like `publish_many`. Raises `PartlyPublished`."""
    from aegis_cluster import BatchReceipt, PartlyPublished
    from aegis_cluster.client.publish.many import all_or_partly

    calls = (engine.publish(topic, value, **when) for value in values)
    try:
        receipts = all_or_partly(await asyncio.gather(*calls, return_exceptions=True))
    except PartlyPublished as error:
        error.receipts = [BatchReceipt(-1, -1, len(error.receipts))]
        raise
    return [BatchReceipt(-1, -1, len(receipts))]
