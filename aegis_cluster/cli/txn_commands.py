"""`aegis txn list | describe | abort`."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING

import click

from aegis_cluster.cli.connection import Found, on_cluster
from aegis_cluster.cli.explain.findings import seconds
from aegis_cluster.cli.tables import show
from aegis_cluster.cli.terminal import say

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.client.publish.transactional_ids import TransactionDescription


@click.group()
def txn() -> None:
    """List, describe and abort transactions."""


@txn.command("list")
@click.option("--open", "only_open", is_flag=True, help="Only transactions that have not ended.")
@on_cluster()
async def list_command(engine: StreamingEngine, only_open: bool) -> Found:
    """List all transactional ids, and which of them have an open transaction.

    \b
    Examples:
      aegis txn list
      aegis txn list --open --json
    """
    found = await engine.list_transactions()
    if only_open:
        found = [one for one in found if one.state != "idle"]
    rows = []
    for one in found:
        since = seconds(round(one.open_seconds * 1000)) if one.state != "idle" else "-"
        rows.append((one.transactional_id, one.state, since, str(one.partitions), one.client))
    columns = ("transactional id", "state", "open for", "partitions", "client")
    empty = "No transaction is open." if only_open else "There are no transactional ids."
    return [asdict(one) for one in found], partial(show, columns, rows, empty=empty)


@txn.command()
@click.argument("transactional_id")
@on_cluster()
async def describe(engine: StreamingEngine, transactional_id: str) -> Found:
    """Show the state of TRANSACTIONAL_ID, its partitions, and how its last transactions ended.

    \b
    Example:
      aegis txn describe billing-1
    """
    found = await engine.describe_transaction(transactional_id)
    return asdict(found), partial(_show, found)


@txn.command()
@click.argument("transactional_id")
@on_cluster()
async def abort(engine: StreamingEngine, transactional_id: str) -> Found:
    """Abort the open transaction of TRANSACTIONAL_ID, so that readers need not wait for its
    time-out.

    If its producer is alive, its next call fails, and it may begin another transaction.

    \b
    Example:
      aegis txn abort billing-1
    """
    await engine.abort_transaction(transactional_id)
    found = {"transactional_id": transactional_id, "aborted": True}
    return found, f"The transaction of {transactional_id} is aborted."


def _show(found: TransactionDescription) -> None:
    say(
        f"{found.transactional_id}: {found.state}, producer {found.producer_id}, epoch"
        f" {found.epoch}, client {found.client}, coordinator node {found.coordinator}"
    )
    if found.partitions:
        say(
            f"open for {seconds(round(found.open_seconds * 1000))} of at most"
            f" {seconds(round(found.timeout_seconds * 1000))}, with"
            f" {', '.join(map(str, found.partitions))}"
        )
    if found.waiting:
        say(f"decided, but not yet applied in {', '.join(map(str, found.waiting))}")
    rows = []
    for one in found.outcomes:
        how = "committed" if one.committed else "aborted"
        rows.append((one.decided_at.isoformat(timespec="milliseconds"), how, one.reason))
    show(("ended", "how", "why"), rows)
