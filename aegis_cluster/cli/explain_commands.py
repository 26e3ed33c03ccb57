"""`aegis explain KIND NAME`, for consumers, topics, partitions and transactions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.cli.connection import Output, cluster_command, duration, status_now
from aegis_cluster.errors import SubscriptionNotFound
from aegis_cluster.monitoring import lookup
from aegis_cluster.monitoring.explain import gather
from aegis_cluster.monitoring.model import KINDS

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine


@click.group()
def explain() -> None:
    """Explain why something makes no progress, and what to do.

    The exit code is 0 whatever is found. With --json, "blocked" says whether something is stuck.
    """


watch_option = click.option(
    "--watch",
    "watch_ms",
    callback=duration,
    metavar="DURATION",
    default="2s",
    help="How long to watch for progress.",
)


@explain.command()
@click.argument("name")
@watch_option
@cluster_command("10s")
async def group(engine: StreamingEngine, name: str, watch_ms: int) -> Output:
    """Explain whether the consumer group NAME makes progress, and if not, why.

    \b
    Example:
      aegis explain group order-processor
    """
    explaining = gather.group(engine, status_now, name, watch_ms / 1000)
    return _output(await lookup.with_monitoring_state(explaining, lookup.take(engine, name)))


@explain.command()
@click.argument("name")
@cluster_command("5s", with_engine=False)
async def partition(name: str) -> Output:
    """Explain whether the partition NAME, or each partition of a topic, accepts writes.

    \b
    Examples:
      aegis explain partition orders/0
      aegis explain partition orders --json
    """
    return _output((await gather.partition(status_now, name)).as_json())


@explain.command()
@click.argument("name")
@watch_option
@cluster_command("10s")
async def queue(engine: StreamingEngine, name: str, watch_ms: int) -> Output:
    """Explain whether the queue NAME, or TOPIC/NAME, delivers messages.

    \b
    Example:
      aegis explain queue orders/billing
    """
    explaining = gather.subscription(engine, status_now, name, watch_ms / 1000)
    try:
        found = await lookup.with_monitoring_state(explaining, lookup.take(engine, name))
    except SubscriptionNotFound:  # the monitoring also knows a queue by its topic
        found = await lookup.explain(engine, name, "queue", watch_ms / 1000)
    return _output(found | {"kind": "queue"})


@explain.command()
@click.argument("name")
@cluster_command("10s")
async def topic(engine: StreamingEngine, name: str) -> Output:
    """Explain whether the topic NAME works, which settings were changed, and who reads it.

    \b
    Example:
      aegis explain topic orders
    """
    explaining = gather.topic(engine, status_now, name)
    return _output(await lookup.with_monitoring_state(explaining, lookup.take(engine, name)))


@explain.command()
@click.argument("name")
@cluster_command("10s")
async def txn(engine: StreamingEngine, name: str) -> Output:
    """Explain who has a transaction of the transactional id NAME open, and what delays its end.

    \b
    Example:
      aegis explain txn billing-1
    """
    return _output((await gather.transaction(engine, status_now, name)).as_json())


def _add_command(kind: str) -> None:
    """Add the command for a kind of consumer, or for any kind."""

    async def command(engine: StreamingEngine, name: str, watch_ms: int) -> Output:
        chosen = None if kind == "consumer" else kind
        return _output(await lookup.explain(engine, name, chosen, watch_ms / 1000))

    what = {"consumer": "consumer of any kind", "debezium": "Debezium publisher"}.get(kind, kind)
    command.__doc__ = f"""Explain the state, lag and last error of the {what} NAME.

    A part of its name is enough if no other has it. `aegis consumer list` shows the names.

    \b
    Example:
      aegis explain {kind} orders
    """
    explain.command(kind)(click.argument("name")(watch_option(cluster_command("10s")(command))))


for _kind in ("consumer", *KINDS):
    if _kind not in explain.commands:
        _add_command(_kind)


def _output(explanation: dict[str, Any]) -> Output:
    lines = []
    for finding in explanation["findings"]:
        lines.append(finding["what"])
        if finding["do"]:
            lines.append(f"  What to do: {finding['do']}")
    return explanation, lines
