"""`aegis txn list | describe | abort`."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING

import click

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.cli.connection import Output, cluster_command, empty_list_message
from aegis_cluster.cli.output.tables import show
from aegis_cluster.cli.output.terminal import say

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.client.publish.transactional_ids import TransactionDescription


@click.group()
def txn() -> None:
    """List, describe and abort transactions."""


@txn.command("list")
@click.option("--open", "only_open", is_flag=True, help="Only transactions that have not ended.")
@cluster_command()
async def list_command(engine: StreamingEngine, only_open: bool) -> Output:
    """List all transactional ids, and which of them have an open transaction.

    \b
    Examples:
      aegis txn list
      aegis txn list --open --json
    """
    listings = [t for t in await engine.list_transactions() if t.state != "idle" or not only_open]
    rows = []
    for listed in listings:
        since = (
            rough_duration(round(listed.open_seconds * 1000)) if listed.state != "idle" else None
        )
        rows.append(
            (listed.transactional_id, listed.state, since, listed.partitions, listed.client)
        )
    columns = ("transactional id", "state", "open for", "partitions", "client")
    empty = empty_list_message(engine, "open transactions" if only_open else "transactional ids")
    if only_open and not engine.cluster.metadata.has_acls:
        empty = "No transaction is open."
    return list(map(asdict, listings)), partial(show, columns, rows, empty=empty)


@txn.command()
@click.argument("transactional_id")
@cluster_command()
async def describe(engine: StreamingEngine, transactional_id: str) -> Output:
    """Show the state of TRANSACTIONAL_ID, its partitions, and how its last transactions ended.

    \b
    Example:
      aegis txn describe billing-1
    """
    described = await engine.describe_transaction(transactional_id)
    return asdict(described), partial(_show, described)


@txn.command()
@click.argument("transactional_id")
@cluster_command()
async def abort(engine: StreamingEngine, transactional_id: str) -> Output:
    """Abort the open transaction of TRANSACTIONAL_ID, so that readers need not wait for its
    timeout.

    If its producer is alive, its next call fails, and it may begin another transaction.

    \b
    Example:
      aegis txn abort billing-1
    """
    await engine.abort_transaction(transactional_id)
    result = {"transactional_id": transactional_id, "aborted": True}
    return result, f"The transaction of {transactional_id} is aborted."


def _show(described: TransactionDescription) -> None:
    say(
        f"{described.transactional_id}: {described.state}, producer {described.producer_id}, epoch"
        f" {described.epoch}, client {described.client}, coordinator node {described.coordinator}"
    )
    if described.partitions:
        say(
            f"open for {rough_duration(round(described.open_seconds * 1000))} of at most"
            f" {rough_duration(round(described.timeout_seconds * 1000))}, with"
            f" {', '.join(map(str, described.partitions))}"
        )
    if described.waiting:
        say(f"decided, but not yet applied in {', '.join(map(str, described.waiting))}")
    rows = []
    for outcome in described.outcomes:
        how = "committed" if outcome.committed else "aborted"
        rows.append((outcome.decided_at.isoformat(timespec="milliseconds"), how, outcome.reason))
    show(("ended", "how", "why"), rows)
