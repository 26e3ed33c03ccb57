"""`aegis schedule list | remove`."""

from __future__ import annotations

from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING
from zoneinfo import ZoneInfo

import click

from aegis_cluster.background.scheduling.store import (
    ScheduleDescription,
    ScheduleStore,
    scheduled_topics,
)
from aegis_cluster.cli.connection import Output, cluster_command
from aegis_cluster.cli.output.tables import show
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.cli.removal.commands import remove_schedule
from aegis_cluster.errors import Forbidden

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine


@click.group()
def schedule() -> None:
    """List and remove the schedules of periodic tasks."""


@schedule.command("list")
@click.option("--topic", help="Only schedules that publish to this topic.")
@cluster_command()
async def list_command(engine: StreamingEngine, topic: str | None) -> Output:
    """List schedules with their last and next tick, each in its own time zone.

    \b
    Examples:
      aegis schedule list
      aegis schedule list --topic reports --json
    """
    found = await _schedules(engine, topic)
    return list(map(asdict, found)), partial(_show, found)


schedule.add_command(remove_schedule)


async def _schedules(engine: StreamingEngine, wanted: str | None) -> list[ScheduleDescription]:
    found = []
    for topic in await scheduled_topics(engine):
        try:
            if wanted in (None, topic):
                found += await ScheduleStore(engine, topic).describe()
        except Forbidden as error:
            if wanted:
                raise
            note(f"The schedules of {topic} are unknown. {error}")
    return found


def _show(found: list[ScheduleDescription]) -> None:
    columns = ("topic", "name", "when", "missed", "last", "next")
    show(columns, list(map(_row, found)), empty="There are no schedules that you may see.")
    for late in (schedule for schedule in found if schedule.is_overdue):
        note(f"{late.name} of {late.topic} is overdue. Start its worker, or remove the schedule.")


def _row(schedule: ScheduleDescription) -> tuple[str, ...]:
    when = f"{schedule.cron} {schedule.timezone}" if schedule.cron else f"every {schedule.every}"
    last = _local(schedule.last, schedule.timezone) if schedule.last else "never"
    return (
        schedule.topic,
        schedule.name,
        when,
        schedule.missed,
        last,
        _local(schedule.next, schedule.timezone),
    )


def _local(time: datetime, zone: str) -> str:
    try:
        return time.astimezone(ZoneInfo(zone)).isoformat(timespec="seconds")
    except KeyError, ValueError, OSError:  # this machine lacks the zone
        return time.astimezone(UTC).isoformat(timespec="seconds")
