"""`aegis consumer list | forget`, and the table of consumers in `aegis cluster status`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Unpack

import click
import msgspec

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.cli.connection import Output, cluster_command, empty_list_message
from aegis_cluster.cli.output.tables import AlertCell, format_count, show
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.client.admin.status import client_for, cluster_status
from aegis_cluster.client.session import Session
from aegis_cluster.config import StreamingConfig
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import GROUPS_TOPIC, SUBSCRIPTIONS_TOPIC
from aegis_cluster.monitoring import causes, lookup
from aegis_cluster.monitoring.consumer_collector import INCOMPLETE, ConsumerList, collector_of
from aegis_cluster.monitoring.health import consumers_in, given_up
from aegis_cluster.monitoring.model import KINDS, ConsumerSummary
from aegis_cluster.monitoring.replication import is_led_elsewhere
from aegis_cluster.monitoring.states import old_work_in_words, summary_of

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.client.admin.status import ConnectionOptions

_COORDINATOR_TOPICS: Final = (GROUPS_TOPIC, SUBSCRIPTIONS_TOPIC)
ROWS_IN_STATUS: Final = 20
EXPLAINED_IN_STATUS: Final = 5

kind_option = click.option(
    "--kind", type=click.Choice(KINDS), metavar="KIND", help=f"Only this kind: {', '.join(KINDS)}."
)


@click.group()
def consumer() -> None:
    """List consumers of all kinds, and forget retired ones."""


@consumer.command("list")
@kind_option
@cluster_command()
async def list_command(engine: StreamingEngine, kind: str | None) -> Output:
    """List groups, queues, schedules, processors, projections, mirrors and the other consumers.

    Each has its state, its lag in records and in time, and its last error.

    \b
    Examples:
      aegis consumer list
      aegis consumer list --kind projection --json
    """
    async with collector_of(engine.session) as collector:
        found = await collector.take()
    consumers = [
        consumer for consumer in map(summary_of, found.observed) if kind in (None, consumer.kind)
    ]
    empty = empty_list_message(engine, "consumers")
    if found.unknown:
        note(found.unknown)
    return msgspec.to_builtins(consumers), lambda: _show_all(consumers, empty)


@consumer.command()
@click.argument("name")
@kind_option
@cluster_command()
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
    bootstrap: str, timeout: float, **access: Unpack[ConnectionOptions]
) -> dict[str, Any]:
    """`cluster_status`, with the consumers unless a coordinator is known to be down."""
    view = await cluster_status(bootstrap, timeout, **access)
    found = ConsumerList([], INCOMPLETE)
    coordinator_partitions = (
        row
        for topic in view["topics"]
        if topic["name"] in _COORDINATOR_TOPICS
        for row in topic["partitions"]
    )
    if all(
        row["leader"] and not is_led_elsewhere(row)
        for row in (view["metadata"], *coordinator_partitions)
    ):
        with suppress(AegisError):
            async with client_for(bootstrap, timeout, **access) as (cluster, _):
                session = Session(StreamingConfig(), timeout)
                session.use(cluster, lambda: cluster)
                async with collector_of(session) as collector:
                    found = await collector.take()
    consumers = msgspec.to_builtins(list(map(summary_of, found.observed)))
    return view | {"consumers": consumers, "consumers_unknown": found.unknown}


def show_consumers(view: dict[str, Any]) -> None:
    consumers = consumers_in(view)
    unknown = view.get("consumers_unknown")
    shown = sorted(consumers, key=lambda consumer: not consumer.needs_attention)[:ROWS_IN_STATUS]
    if shown:
        say("")
        _show(shown, "", EXPLAINED_IN_STATUS)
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


def _show(
    consumers: Sequence[ConsumerSummary], empty: str, explained_max: int | None = None
) -> None:
    columns = ("consumer", "kind", "state", "lag", "oldest", "last error")
    show(columns, map(_row, consumers), empty=empty)
    for queue in (consumer for consumer in consumers if consumer.tasks):
        assert queue.tasks is not None
        _, running, _, parked, dead, *_ = msgspec.structs.astuple(queue.tasks)
        if running or parked or dead:
            known = "an unknown number" if dead is None else f"{dead:,}"
            say(f"{queue.name} has {running:,} running, {parked:,} parked and {known} dead.")
    for queue in [consumer for consumer in consumers if consumer.needs_attention][:explained_max]:
        why = f"It {what}." if (what := given_up(queue)) else queue.why
        if old_work := old_work_in_words(queue.tasks):
            why += f" It {old_work}."
        error = (
            f" Last error: {str(queue.last_error).removesuffix('.')}." if queue.last_error else ""
        )
        say(f"{queue.name}: {why}{error} See `{causes.explain_command(queue)}`.", colour="yellow")


def _row(consumer: ConsumerSummary) -> tuple[object, ...]:
    error = consumer.last_error
    lag = format_count(consumer.lag)
    return (
        consumer.name,
        consumer.kind,
        AlertCell(consumer.state) if consumer.needs_attention else consumer.state,
        f"≥ {lag}" if consumer.lag and consumer.unknown else lag,
        None if consumer.lag_seconds is None else _time(consumer.lag_seconds),
        error and f"{error.type}, {_time(error.age_seconds)} ago",
    )


def _time(time_s: float) -> str:
    return rough_duration(round(1000 * time_s))
