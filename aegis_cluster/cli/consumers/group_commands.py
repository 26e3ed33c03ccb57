"""`aegis group list | describe | skip | reset | delete`.

`hint_if_timestamp` adds a hint to the error for an offset that may have been meant as a time.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.confirmation import confirm, yes_option
from aegis_cluster.cli.connection import Output, cluster_command, empty_list_message
from aegis_cluster.cli.consumers.lags import group_lags, note_unknown
from aegis_cluster.cli.losses import skipped_by_reset
from aegis_cluster.cli.output.tables import AlertCell, format_count, show
from aegis_cluster.cli.output.terminal import say
from aegis_cluster.cli.positions import hint_if_timestamp, positions_output, start_option
from aegis_cluster.client.read.group_skip import skip_record
from aegis_cluster.client.read.many_groups import describe_all
from aegis_cluster.ids import TopicPartition
from aegis_cluster.monitoring.explain.findings import pluralize

if TYPE_CHECKING:
    from aegis_cluster import GroupDescription, Offset, StreamingEngine
    from aegis_cluster.client.read.lag import GroupLag

MEMBER_CHARS: Final = 15
"""Enough of a generated member id, "member-" and 32 digits, to tell members apart."""


@click.group()
def group() -> None:
    """List, describe, reset and delete consumer groups."""


@group.command("list")
@cluster_command()
async def list_command(engine: StreamingEngine) -> Output:
    """List all consumer groups with their consumer lag.

    \b
    Example:
      aegis group list --json
    """
    groups = await describe_all(engine.session, engine.request_timeout)
    values: list[dict[str, Any]] = []
    rows = []
    for group, lag in zip(groups, await group_lags(engine, groups), strict=True):
        row = {"name": group.name, "state": group.state, "members": len(group.members)}
        values.append(row | {"lag": lag.total, "unknown": lag.unknown, "type": group.type})
        total = (
            f"at least {format_count(lag.total)}"
            if lag.total and lag.unknown
            else format_count(lag.total)
        )
        rows.append((*row.values(), total))
    note_unknown({row["name"]: row["unknown"] for row in values})
    columns = ("group", "state", "members", "lag")
    empty = empty_list_message(engine, "consumer groups")
    return values, partial(show, columns, rows, empty=empty)


@group.command()
@click.argument("name")
@cluster_command()
async def describe(engine: StreamingEngine, name: str) -> Output:
    """Show the members of the group NAME, what each reads, and its consumer lag.

    \b
    Example:
      aegis group describe order-processor
    """
    described = await engine.group(name).describe()
    (lag,) = await group_lags(engine, [described])
    note_unknown({name: lag.unknown})
    return _as_json(described, lag), partial(_show, described, lag)


def _record(
    _context: click.Context, _argument: click.Parameter, value: str | None
) -> tuple[TopicPartition, int]:
    if (found := re.fullmatch(r"([^/]+)/([0-9]{1,9})@([0-9]{1,18})", value or "")) is None:
        raise click.BadParameter(f"{value!r:.80} is not like orders/0@17")
    return TopicPartition(found[1], int(found[2])), int(found[3])


@group.command()
@click.argument("name")
@click.argument("record", metavar="TOPIC/PARTITION@OFFSET", callback=_record)
@click.option("--force", is_flag=True, help="Also skip earlier records that are not acknowledged.")
@yes_option
@cluster_command()
async def skip(
    engine: StreamingEngine, name: str, record: tuple[TopicPartition, int], force: bool, yes: bool
) -> Output:
    """Move the group NAME, which must have no members, past the record at which it has stopped.

    The consumer's error names this command. It is safe to repeat.

    \b
    Example:
      aegis group skip order-processor orders/0@17
    """
    partition, offset = record
    if force and not yes:
        confirm(f"Let {name} skip all unread messages of {partition} up to offset {offset}?")
    has_moved = await skip_record(engine.session, name, partition, offset, force=force)
    value = {"group": name, **partition._asdict(), "offset": offset, "moved": has_moved}
    return value, f"{name} {'skips' if has_moved else 'is already past'} {partition}@{offset}"


@group.command()
@click.argument("name")
@start_option
@click.option("--topic", "topics", multiple=True, help="Only in this topic; may be repeated.")
@yes_option
@cluster_command()
async def reset(
    engine: StreamingEngine, name: str, start: Offset, topics: tuple[str, ...], yes: bool
) -> Output:
    """Move the committed offsets of the group NAME, which must have no members.

    It asks if the group would skip messages.

    \b
    Examples:
      aegis group reset order-processor --to earliest
      aegis group reset order-processor --to 2026-01-31T12:00:00Z --topic orders
    """
    with hint_if_timestamp(start):
        if not yes and (skipped := await _skipped(engine, name, start, topics)):
            confirm(f"{name} would skip {pluralize(skipped, 'unread message')}. Reset it?")
        return positions_output(await engine.group(name).reset(start, list(topics) or None))


async def _skipped(engine: StreamingEngine, name: str, to: Offset, topics: Sequence[str]) -> int:
    described = await engine.group(name).describe()
    return await skipped_by_reset(engine, topics or described.topics, described.positions, to)


@group.command()
@click.argument("name")
@yes_option
@cluster_command()
async def delete(engine: StreamingEngine, name: str, yes: bool) -> Output:
    """Delete the group NAME and its committed offsets; it must have no members.

    \b
    Example:
      aegis group delete order-processor
    """
    if not yes:
        described = await engine.group(name).describe()
        (lag,) = await group_lags(engine, [described])
        unread = "an unknown lag" if lag.total is None else pluralize(lag.total, "unread message")
        offsets = pluralize(len(described.positions), "partition")
        confirm(f"{name} has {unread}. Delete it, and forget how far it has read {offsets}?")
    await engine.group(name).delete()
    return {"deleted": name}, f"deleted {name}"


def _as_json(described: GroupDescription, lag: GroupLag) -> dict[str, Any]:
    lists = ("assigned", "revoking", "target")
    members = [
        asdict(member)
        | {key: [partition._asdict() for partition in getattr(member, key)] for key in lists}
        for member in described.members
    ]
    positions = [
        {**partition._asdict(), "offset": row.offset, "lag": row.lag}
        for partition, row in lag.partitions.items()
        if row.offset >= 0
    ]
    fields = {key: getattr(described, key) for key in ("name", "state", "epoch", "coordinator")}
    fields |= {"type": described.type, "lag": lag.total, "unknown": lag.unknown}
    return {**fields, "members": members, "positions": positions}


def _show(described: GroupDescription, lag: GroupLag) -> None:
    say(
        f"{described.name}: {described.state}, epoch {described.epoch},"
        f" coordinator {described.coordinator}"
    )
    members = []
    for member in described.members:
        name = member.member_id if member.static else member.member_id[:MEMBER_CHARS]
        connected = "yes" if member.connected else AlertCell("no")
        members.append((name, member.client, member.assigned, member.revoking, connected))
    show(("member", "client", "reads", "gives up", "connected"), members)
    rows = [
        (*partition, row.offset if row.offset >= 0 else None, format_count(row.lag))
        for partition, row in lag.partitions.items()
    ]
    show(("topic", "partition", "position", "lag"), rows)
    for topic in described.share_topics:
        say(f"This share group has a queue: `aegis queue describe {topic} {described.name}`.")
