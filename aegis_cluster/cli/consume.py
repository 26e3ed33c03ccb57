"""`aegis consume`: print the messages of a topic, one per line.

With `--to-end` it stops at the end that the topic has when it starts. It knows that end by offsets,
and does not wait until nothing more comes.
"""

from __future__ import annotations

import base64
import json
from contextlib import suppress
from datetime import UTC
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.basics.printable import visible
from aegis_cluster.cli.connection import on_cluster
from aegis_cluster.cli.start import START_HELP, both_readings, parse_start
from aegis_cluster.cli.terminal import note, write
from aegis_cluster.errors import AegisError, OffsetOutOfRange

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster import Offset, ReceivedMessage, StreamingEngine, Subscriber

POLL_RECORDS: Final = 500
POLL_SECONDS: Final = 0.5


@click.command()
@click.argument("topic")
@click.option(
    "--from",
    "start",
    callback=parse_start,
    metavar="POSITION",
    default="latest",
    help=START_HELP,
)
@click.option(
    "--group",
    metavar="GROUP",
    help="Read as a member of this group, from its committed offsets; --from applies where it has"
    " none.",
)
@click.option("--count", type=click.IntRange(min=1), help="Stop after this many messages.")
@click.option("--to-end", is_flag=True, help="Stop at the present end of the topic.")
@click.option(
    "--format",
    "kind",
    type=click.Choice(["text", "json"]),
    default="text",
    help="text: partition, offset, key, payload; json: one object per line, with all fields.",
)
@click.option("--json", "is_json", is_flag=True, help="The same as --format json.")
@on_cluster(with_json=False)
async def consume(
    engine: StreamingEngine,
    topic: str,
    start: Offset,
    group: str | None,
    count: int | None,
    to_end: bool,
    kind: str,
    is_json: bool,
) -> None:
    """Print the messages of TOPIC until Ctrl-C, --count or --to-end.

    Without --from, only messages that arrive from now on are printed.

    \b
    Examples:
      aegis consume flights --from earliest --to-end --format json
      aegis consume orders --from 2026-01-31T12:00:00Z --count 10
      aegis consume orders --group billing --from earliest --to-end
    """
    from aegis_cluster import AckMode, SubscribeConfig

    render: Callable[[ReceivedMessage], str | tuple[str, ...]]
    render = as_json if is_json or kind == "json" else as_fields
    config = SubscribeConfig(
        start=start, group_id=group, ack_mode=AckMode.MANUAL if group else None
    )
    with both_readings(start):
        async with engine.subscribe(topic, config) as subscriber:
            ends = await _ends(engine, topic, subscriber) if to_end else None
            others: dict[int, int] = {}
            is_silent = True
            while count != 0 and not _reached(subscriber, others, ends):
                polled = await subscriber.poll(POLL_RECORDS, POLL_SECONDS)
                wanted = [message for message in polled if _within(message, ends)][:count]
                write(*(render(message) for message in wanted))
                if is_silent and not (polled or to_end) and await _is_at_end(subscriber):
                    note(f"Waiting for messages in {topic}; Ctrl-C stops.", *_hints(start, group))
                    is_silent = False
                is_silent = is_silent and not wanted
                count = None if count is None else count - len(wanted)
                if group is not None:
                    for message in wanted:
                        await message.ack()
                    others = await _positions(engine, group, topic) if not polled else others
            if is_silent and ends is not None:
                if any(ends.values()):
                    note(f"There is nothing new in {topic}.", *_hints(start, group))
                else:
                    note(f"There are no messages in {topic}.")


async def _is_at_end(subscriber: Subscriber) -> bool:
    """Whether it has partitions and all of their messages; a poll may also be empty by chance."""
    try:
        lag = await subscriber.lag(timeout=POLL_SECONDS)
    except AegisError:
        return False
    return bool(lag) and not any(lag.values())


def _hints(start: Offset, group: str | None) -> list[str]:
    """How to see the messages before the place at which the reader has started."""
    from aegis_cluster import Offset

    if start == Offset.EARLIEST and group is None:
        return []
    if group is None:
        return ["`--from earliest` also prints the messages that it has already."]
    return [f"`aegis group reset {group} --to earliest` lets the group read it again."]


async def _positions(engine: StreamingEngine, group: str, topic: str) -> dict[int, int]:
    """The offsets that the whole group has committed, by partition."""
    from aegis_cluster.errors import GroupNotFound

    try:
        positions = await engine.group(group).positions()
    except GroupNotFound:
        return {}
    return {number: offset for (name, number), offset in positions.items() if name == topic}


async def _ends(engine: StreamingEngine, topic: str, subscriber: Subscriber) -> dict[int, int]:
    """The end of each partition now. Raises `OffsetOutOfRange` if a start lies beyond it."""
    offsets = await engine.offsets(topic)
    for partition, position in subscriber.positions.items():
        end = offsets[partition].high_watermark
        if position > end:
            raise OffsetOutOfRange(
                f"{topic}/{partition} ends at offset {end}, so offset {position} cannot be read."
            )
    return {partition: bounds.last_stable_offset for partition, bounds in offsets.items()}


def _reached(subscriber: Subscriber, others: dict[int, int], ends: dict[int, int] | None) -> bool:
    """Whether this reader or other members of its group have read every partition to its end."""
    if ends is None:
        return False
    positions = subscriber.positions
    return all(
        max(positions.get(partition, 0), others.get(partition, 0)) >= end
        for partition, end in ends.items()
    )


def _within(message: ReceivedMessage, ends: dict[int, int] | None) -> bool:
    """Whether the message was there when the command started."""
    return ends is None or message.offset < ends.get(message.partition, message.offset)


def as_fields(message: ReceivedMessage) -> tuple[str, ...]:
    """Partition and offset, key, payload; text as it is, also in bytes, and other values as JSON.

    The payload is last, so its tabs may stay.
    """
    key = "-" if message.key is None else _text(message.key)
    return f"{message.partition}/{message.offset}", key, *_text(message.payload).split("\t")


def readable(value: Any) -> Any:
    """A value for a person: bytes that are UTF-8 become text."""
    if isinstance(value, bytes):
        with suppress(UnicodeDecodeError):
            return value.decode()
    return value


def _text(value: Any) -> str:
    value = readable(value)
    return value if isinstance(value, str) else json.dumps(_jsonable(value), ensure_ascii=False)


def as_json(message: ReceivedMessage, *, is_exact: bool = True) -> str:
    """All fields of a message; bytes as {"base64": …}. is_exact: False: UTF-8 as text."""
    key, payload = message.key, message.payload
    if not is_exact:
        key, payload = readable(key), readable(payload)
    assert message.timestamp is not None
    time = message.timestamp.astimezone(UTC).isoformat(timespec="milliseconds")
    fields = {
        "topic": message.topic,
        "partition": message.partition,
        "offset": message.offset,
        "key": _jsonable(key),
        "payload": _jsonable(payload),
        "headers": {name: _jsonable(content) for name, content in message.headers.items()},
        "timestamp": time.replace("+00:00", "Z"),
    }
    return visible(json.dumps(fields, ensure_ascii=False))


def _jsonable(value: Any) -> Any:
    if isinstance(value, bytes):
        return {"base64": base64.b64encode(value).decode("ascii")}
    return value
