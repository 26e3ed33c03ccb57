"""`aegis consumer list | forget`, and the table of consumers in `aegis cluster status`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Unpack

import click
import msgspec

from aegis_cluster.cli.connection import Output, none_seen, on_cluster
from aegis_cluster.cli.output.tables import Red, amount, show
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.cli.topics.topic_report import is_led_elsewhere
from aegis_cluster.client.admin.status import client_for, cluster_status
from aegis_cluster.client.session import Session
from aegis_cluster.config import StreamingConfig
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import GROUPS_TOPIC, SUBSCRIPTIONS_TOPIC
from aegis_cluster.monitoring import causes, lookup
from aegis_cluster.monitoring.census import INCOMPLETE, Found, census_of
from aegis_cluster.monitoring.explain.findings import counted, listed, seconds
from aegis_cluster.monitoring.model import KINDS, ConsumerSummary
from aegis_cluster.monitoring.states import expiry_in_words, judged

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.client.admin.status import Access

_HOMES: Final = (GROUPS_TOPIC, SUBSCRIPTIONS_TOPIC)
ROWS_IN_STATUS: Final = 20
TOLD_IN_STATUS: Final = 5

kind_option = click.option(
    "--kind", type=click.Choice(KINDS), metavar="KIND", help=f"Only this kind: {', '.join(KINDS)}."
)


@click.group()
def consumer() -> None:
    """List consumers of all kinds, and forget retired ones."""


@consumer.command("list")
@kind_option
@on_cluster()
async def list_command(engine: StreamingEngine, kind: str | None) -> Output:
    """List groups, queues, schedules, processors, projections, mirrors and the other consumers.

    Each has its state, its lag in records and in time, and its last error.

    \b
    Examples:
      aegis consumer list
      aegis consumer list --kind projection --json
    """
    async with census_of(engine.session) as census:
        found = await census.take()
    consumers = [it for it in map(judged, found.facts) if kind in (None, it.kind)]
    empty = none_seen(engine, "consumers")
    if found.unknown:
        note(found.unknown)
    return msgspec.to_builtins(consumers), lambda: _show_all(consumers, empty)


@consumer.command()
@click.argument("name")
@kind_option
@on_cluster()
async def forget(engine: StreamingEngine, name: str, kind: str | None) -> Output:
    """Remove the retired consumer NAME from the monitoring.

    No data is deleted, and it appears again if it runs. If the cluster stores its position, the
    error names the command that deletes that.

    \b
    Example:
      aegis consumer forget events/balances@views.sqlite
    """
    forgotten = await lookup.forget(engine, name, kind)
    return {"forgotten": forgotten.name, "kind": forgotten.kind}, f"forgot the {forgotten.label}"


# ---- in the status of the cluster


async def status_with_consumers(
    bootstrap: str, timeout: float, **access: Unpack[Access]
) -> dict[str, Any]:
    """`cluster_status`, with the consumers unless a coordinator is known to be down."""
    view = await cluster_status(bootstrap, timeout, **access)
    found = Found([], INCOMPLETE)
    homes = (row for it in view["topics"] if it["name"] in _HOMES for row in it["partitions"])
    if all(row["leader"] and not is_led_elsewhere(row) for row in (view["metadata"], *homes)):
        with suppress(AegisError):
            async with client_for(bootstrap, timeout, **access) as (cluster, _):
                session = Session(StreamingConfig(), timeout)
                session.use(cluster, lambda: cluster)
                async with census_of(session) as census:
                    found = await census.take()
    consumers = msgspec.to_builtins(list(map(judged, found.facts)))
    return view | {"consumers": consumers, "consumers_unknown": found.unknown}


def _consumers_in(view: dict[str, Any]) -> list[ConsumerSummary]:
    return msgspec.convert(view.get("consumers", []), list[ConsumerSummary])


def troubled_consumers(view: dict[str, Any]) -> Iterator[str]:
    """The consumers' part of the verdict."""
    if troubled := [it for it in _consumers_in(view) if it.needs_attention]:
        yield listed(map(_trouble, troubled), 4)


def _trouble(it: ConsumerSummary) -> str:
    what = expiry_in_words(it.tasks) or _given_up(it) or causes.state_in_words(it)
    return f"{it.label} {what}"


def _given_up(it: ConsumerSummary) -> str:
    """Its parked and dead tasks, if only they need attention."""
    is_well = it.state in ("running", "starting") or (it.cause == "no_process" and not it.lag)
    if not (it.tasks and is_well and (it.tasks.parked or it.tasks.dead)):
        return ""
    return f"has given up {counted(it.tasks.parked + (it.tasks.dead or 0), 'task')}"


def show_consumers(view: dict[str, Any]) -> None:
    consumers = _consumers_in(view)
    unknown = view.get("consumers_unknown")
    shown = sorted(consumers, key=lambda it: not it.needs_attention)[:ROWS_IN_STATUS]
    if shown:
        say("")
        _show(shown, "", TOLD_IN_STATUS)
    if len(consumers) > len(shown):
        note(f"`aegis consumer list` shows all {len(consumers):,} consumers.")
    _advise_retention(consumers)
    if unknown:
        note(unknown)


def _show_all(consumers: Sequence[ConsumerSummary], empty: str) -> None:
    _show(consumers, empty)
    _advise_retention(consumers)


def _advise_retention(consumers: Sequence[ConsumerSummary]) -> None:
    stopped = [row for row in consumers if row.kind == "group" and row.state == "stopped"]
    if sum(row.needs_attention for row in stopped) > 1:
        note(f"{len(stopped):,} groups are stopped. {causes.EXPIRING}")


def _show(consumers: Sequence[ConsumerSummary], empty: str, told: int | None = None) -> None:
    columns = ("consumer", "kind", "state", "lag", "oldest", "last error")
    show(columns, map(_row, consumers), empty=empty)
    for it in (it for it in consumers if it.tasks):
        assert it.tasks is not None
        _, running, _, parked, dead, *_ = msgspec.structs.astuple(it.tasks)
        if running or parked or dead:
            known = "an unknown number" if dead is None else f"{dead:,}"
            say(f"{it.name} has {running:,} running, {parked:,} parked and {known} dead.")
    for it in [it for it in consumers if it.needs_attention][:told]:
        why = f"It {given_up}." if (given_up := _given_up(it)) else it.why
        if expiry := expiry_in_words(it.tasks):
            why += f" It {expiry}."
        error = f" Last error: {str(it.last_error).removesuffix('.')}." if it.last_error else ""
        say(f"{it.name}: {why}{error} See `{causes.explaining(it)}`.", colour="yellow")


def _row(it: ConsumerSummary) -> tuple[object, ...]:
    error = it.last_error
    lag = amount(it.lag)
    return (
        it.name,
        it.kind,
        Red(it.state) if it.needs_attention else it.state,
        f"≥ {lag}" if it.lag and it.unknown else lag,
        None if it.lag_seconds is None else _time(it.lag_seconds),
        error and f"{error.type}, {_time(error.age_seconds)} ago",
    )


def _time(time_s: float) -> str:
    return seconds(round(1000 * time_s))
