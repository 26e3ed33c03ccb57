"""`aegis consume`: print the messages of a topic, one per line.

With `--to-end` it stops at the end that the topic has when it starts. It knows that end by offsets,
and does not wait until nothing more comes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.basics.concurrency.failure import suppress_failure_logs
from aegis_cluster.cli.connection import cluster_command
from aegis_cluster.cli.output.message_lines import as_fields, as_json, format_options
from aegis_cluster.cli.output.terminal import note, write
from aegis_cluster.cli.positions import SINCE_HELP, hint_if_timestamp, parse_since
from aegis_cluster.cli.topics.find import condition_options, print_found
from aegis_cluster.client.read.offsets import await_stable_offsets
from aegis_cluster.client.read.search import Conditions, FoundMessage, is_match
from aegis_cluster.errors import AegisError, OffsetOutOfRange
from aegis_cluster.schemas.payloads import Payloads
from aegis_cluster.wire.exact_json import exact_numbers

if TYPE_CHECKING:
    from aegis_cluster import Offset, ReceivedMessage, StreamingEngine, Subscriber

POLL_RECORDS: Final = 500
POLL_SECONDS: Final = 0.5


@click.command()
@click.argument("topic")
@click.option(
    "--from",
    "since",
    callback=parse_since,
    metavar="POSITION",
    help=f"{SINCE_HELP}  [default: latest; earliest with --group]",
)
@click.option(
    "--group",
    metavar="GROUP",
    help="Read as a member of this group, from its committed offsets; --from applies where it has"
    " none.",
)
@click.option("--count", type=click.IntRange(min=1), help="Stop after this many messages.")
@click.option("--to-end", is_flag=True, help="Stop at the current end of the topic.")
@click.option(
    "--decode", is_flag=True, help="Decode Avro, Protobuf and JSON Schema by the registry."
)
@format_options
@condition_options
@exact_numbers()
@cluster_command(with_json=False)
async def consume(
    engine: StreamingEngine,
    topic: str,
    start: Offset | None,
    conditions: Conditions,
    partition: int | None,
    last: int | None,
    decode: bool,
    group: str | None,
    count: int | None,
    to_end: bool,
    kind: str,
    is_json: bool,
) -> None:
    """Print the messages of TOPIC until Ctrl-C, --count or --to-end.

    Without --from, only messages that arrive from now on are printed. `aegis find` searches those
    that are stored.

    \b
    Examples:
      aegis consume flights --from earliest --to-end --format json
      aegis consume orders --from 2026-01-31T12:00:00Z --count 10
      aegis consume orders --from 1h --field status=failed
      aegis consume orders --group billing --from earliest --to-end
    """
    from aegis_cluster import AckMode, Offset, SubscribeConfig

    is_json = is_json or kind == "json"
    is_filtered = conditions != Conditions()
    if group is not None and (is_filtered or partition is not None or last):
        raise click.UsageError("A group reads all messages; leave out --group to choose some.")
    if last is not None:
        where: Any = {"start": start or "earliest", "partition": partition, "last": last}
        where |= {"until": None, "offset": None}
        await print_found(
            engine, topic, conditions, count, is_json=is_json, decodes=decode, **where
        )
        return
    render: Callable[[ReceivedMessage], str | tuple[str, ...]] = as_json if is_json else as_fields
    start = start or (Offset.EARLIEST if group else Offset.LATEST)
    config = SubscribeConfig(
        start=start if partition is None else Offset.LATEST,
        group_id=group,
        ack_mode=AckMode.MANUAL if group else None,
        ordered=partition is None,
    )
    payloads = None
    if decode or is_filtered:
        payloads = Payloads(engine.session, partial(engine.deadline, None))

    async def chosen(messages: list[ReceivedMessage]) -> list[ReceivedMessage]:
        if partition is not None:  # it may have got further ones
            messages = [message for message in messages if message.partition == partition]
        if payloads is None:
            return messages
        shown = [FoundMessage(message, await payloads.decoded(message)) for message in messages]
        shown = [each for each in shown if await is_match(conditions, payloads, each.stored, each)]
        return [each if decode else each.stored for each in shown]

    with (
        hint_if_timestamp(start),
        suppress_failure_logs(logging.getLogger("aegis_cluster.client.read.consumer")),
    ):
        async with engine.subscribe(topic, config) as subscriber:
            if partition is not None:
                await subscriber.seek(partition, start)
                subscriber.pause(subscriber.positions.keys() - {partition})
            ends = await _ends(engine, topic, subscriber) if to_end else None
            if ends is not None and partition is not None:
                ends = {partition: ends[partition]}
            others: dict[int, int] = {}
            is_silent = True
            while count != 0 and not _reached(subscriber, others, ends):
                polled = await subscriber.poll(POLL_RECORDS, POLL_SECONDS)
                wanted = (await chosen([each for each in polled if _within(each, ends)]))[:count]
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
                if is_filtered:
                    note(f"No message of {topic} matches.", *_hints(start, group))
                elif any(ends.values()):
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
    if any(end.last_stable_offset < end.high_watermark for end in offsets.values()):
        await await_stable_offsets(engine.cluster, topic, engine.deadline(None))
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
