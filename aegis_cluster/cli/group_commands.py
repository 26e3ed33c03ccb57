"""`aegis group list | describe | reset | delete`."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.connection import Found, on_cluster
from aegis_cluster.cli.lags import LAG_S, total_lags
from aegis_cluster.cli.start import both_readings, place_option, positions_found
from aegis_cluster.cli.tables import Red, amount, show
from aegis_cluster.cli.terminal import say

if TYPE_CHECKING:
    from aegis_cluster import GroupDescription, Offset, StreamingEngine, TopicPartition

MEMBER_CHARS: Final = 15
"""Enough of a generated member id, "member-" and 32 digits, to tell members apart."""


@click.group()
def group() -> None:
    """List, describe, reset and delete consumer groups."""


@group.command("list")
@on_cluster()
async def list_command(engine: StreamingEngine) -> Found:
    """List all consumer groups, each with the number of messages that it has not read.

    \b
    Example:
      aegis group list --json
    """
    found = await engine.list_groups()
    limit = min(LAG_S, engine.request_timeout)
    lags = await total_lags({one.name: engine.group(one.name).lag(timeout=limit) for one in found})
    pairs = list(zip(found, lags, strict=True))
    rows = [(one.name, one.state, str(one.members), amount(lag)) for one, lag in pairs]
    columns, empty = ("group", "state", "members", "lag"), "There are no consumer groups."
    values = [asdict(one) | {"lag": lag} for one, lag in pairs]
    return values, partial(show, columns, rows, empty=empty)


@group.command()
@click.argument("name")
@on_cluster()
async def describe(engine: StreamingEngine, name: str) -> Found:
    """Show the members of the group NAME, what each reads, and how far the group is behind.

    \b
    Example:
      aegis group describe order-processor
    """
    one = engine.group(name)
    found, lag = await one.describe(), await one.lag()
    return _as_json(found, lag), partial(_show, found, lag)


@group.command()
@click.argument("name")
@place_option
@click.option("--topic", "topics", multiple=True, help="Only in this topic; may be repeated.")
@on_cluster()
async def reset(
    engine: StreamingEngine, name: str, place: Offset, topics: tuple[str, ...]
) -> Found:
    """Move the committed offsets of the group NAME, which must have no members.

    \b
    Examples:
      aegis group reset order-processor --to earliest
      aegis group reset order-processor --to 2026-01-31T12:00:00Z --topic orders
    """
    with both_readings(place):
        return positions_found(await engine.group(name).reset(place, list(topics) or None))


@group.command()
@click.argument("name")
@on_cluster()
async def delete(engine: StreamingEngine, name: str) -> Found:
    """Delete the group NAME and its committed offsets; it must have no members.

    \b
    Example:
      aegis group delete order-processor
    """
    await engine.group(name).delete()
    return {"deleted": name}, f"deleted {name}"


def _as_json(found: GroupDescription, lag: dict[TopicPartition, int]) -> dict[str, Any]:
    lists = ("assigned", "revoking", "target")
    members = [
        asdict(one) | {key: [place._asdict() for place in getattr(one, key)] for key in lists}
        for one in found.members
    ]
    positions = [
        {**one._asdict(), "offset": offset, "lag": lag.get(one)}
        for one, offset in found.positions.items()
    ]
    fields = {key: getattr(found, key) for key in ("name", "state", "epoch", "coordinator")}
    return {**fields, "members": members, "positions": positions}


def _show(found: GroupDescription, lag: dict[TopicPartition, int]) -> None:
    say(f"{found.name}: {found.state}, epoch {found.epoch}, coordinator {found.coordinator}")
    members = [
        (
            member.member_id if member.static else member.member_id[:MEMBER_CHARS],
            member.client,
            ", ".join(map(str, member.assigned)) or "-",
            ", ".join(map(str, member.revoking)) or "-",
            "yes" if member.connected else Red("no"),
        )
        for member in found.members
    ]
    show(("member", "client", "reads", "gives up", "connected"), members)
    positions = [
        (one.topic, str(one.partition), str(offset), amount(lag.get(one)))
        for one, offset in found.positions.items()
    ]
    show(
        ("topic", "partition", "position", "lag"),
        positions,
        empty="It has committed no position yet.",
    )
