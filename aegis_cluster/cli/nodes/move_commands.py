"""`aegis node list | drain | undrain | decommission` and `aegis cluster rebalance | moves`."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import (
    Command,
    Output,
    byte_rate,
    cluster_command,
    require_nodes,
    send_request,
)
from aegis_cluster.cli.nodes import move_report
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.limits import MOVE_RATE_MIN

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.moves import (
        ChangeNode,
        Moves,
        NodeAction,
        PlannedMoves,
        Rebalance,
    )


def _rate(context: click.Context, option: click.Parameter, value: str | None) -> int:
    rate = byte_rate(context, option, value) or 0
    if value is not None and rate < MOVE_RATE_MIN:
        raise click.BadParameter(f"the least is {MOVE_RATE_MIN} bytes per second")
    return rate


rate_option = click.option(
    "--rate",
    callback=_rate,
    metavar="SIZE",
    help="The most that each node sends per second, until the moves have ended.  [default: 50MB]",
)


def _options(cancel: str = "") -> Callable[[Command], Command]:
    def decorate(command: Command) -> Command:
        if cancel:
            command = click.option("--cancel", is_flag=True, help=cancel)(command)
        command = click.option(
            "--wait",
            is_flag=True,
            help="Show the progress until it is done, or until a --timeout that you give.",
        )(command)
        return click.option("--dry-run", is_flag=True, help="Only show what would happen.")(command)

    return decorate


async def _carry_out(
    request: ChangeNode | Rebalance, *, until: Callable[[Moves], bool] | None, begun: str = ""
) -> tuple[PlannedMoves, Moves]:
    """Send a request, and return its plan and the last status of the moves.

    until: wait for this.
    begun: the sentence before the wait, which the size of the plan follows.
    """
    from aegis_cluster.client.admin import moves
    from aegis_cluster.client.admin.status import client_for
    from aegis_cluster.wire.messages.moves import AskMoves

    require_nodes(click.get_current_context().params["bootstrap"])
    source = click.get_current_context().get_parameter_source("timeout_ms")

    async def work(bootstrap: str, timeout: float, **access: Any) -> tuple[PlannedMoves, Moves]:
        async with client_for(bootstrap, timeout, **access) as (cluster, deadline):
            await cluster.connect(deadline)
            planned = await moves.ask(cluster, request, deadline)
            note(*planned.notes)
            if until is None or request.dry_run:
                return planned, await moves.ask(cluster, AskMoves(), cluster.deadline(timeout))
            if begun and planned.count:
                note(f"{begun}: {move_report.extent(planned)}. Ctrl-C ends only the wait.")
            end = math.inf if source is click.core.ParameterSource.DEFAULT else deadline
            return planned, await moves.follow(
                cluster, until, move_report.MoveProgressReport(), end
            )

    return await send_request(work)


async def _fetch_moves() -> Moves:
    from aegis_cluster.client.admin import moves
    from aegis_cluster.client.admin.status import client_for
    from aegis_cluster.wire.messages.moves import AskMoves

    async def work(bootstrap: str, timeout: float, **access: Any) -> Moves:
        async with client_for(bootstrap, timeout, **access) as (cluster, deadline):
            await cluster.connect(deadline)
            return await moves.ask(cluster, AskMoves(), deadline)

    return await send_request(work)


def _output(
    planned: PlannedMoves, moves: Moves, text: str, *, dry_run: bool, **more: Any
) -> Output:
    names = move_report.names_in(moves)

    def show() -> None:
        if dry_run:
            move_report.show_rows(planned.moves, names, are_running=False)
        say(text)

    return {**more, "dry_run": dry_run, "plan": move_report.plan_value(planned, names)}, show


# ---- nodes


def _has_ended(name: str, act: NodeAction, moves: Moves) -> bool:
    """Whether the requested action is done. Raises `CommandFailed` if it was cancelled."""
    from aegis_cluster.client.admin.moves import node_in

    row = node_in(moves, name)
    if act == "recommission":
        return not any(row.node in move.origin for move in moves.moves)
    if act == "undrain" or row.state == "removed":
        return True
    if row.state != ("draining" if act == "drain" else "leaving"):
        raise CommandFailed(f"That was cancelled meanwhile: {row.name} is {row.state}.")
    return act == "drain" and not row.waits


async def _change(name: str, act: NodeAction, *, dry_run: bool, wait: bool, **more: Any) -> Output:
    from aegis_cluster.client.admin.moves import node_in
    from aegis_cluster.wire.messages.moves import ChangeNode

    has_ended = partial(_has_ended, name, act)
    planned, moves = await _carry_out(
        ChangeNode(name, act, dry_run, **more),
        until=has_ended if wait else None,
        begun=f"{name} leaves",
    )
    if dry_run and all(name not in (row.name, str(row.node)) for row in moves.nodes):
        text = f"That is possible for {name}, which has never started. Nothing was changed."
        return _output(planned, moves, text, dry_run=True, node=name, state="joining", done=False)
    row = node_in(moves, name)
    name = row.name
    is_done = not dry_run and has_ended(moves)
    follow = f"`aegis node {act} {name} --wait` follows it."
    if row.state == "removed":
        text = f"{name} is decommissioned. It exits automatically, and its data can be deleted."
    elif dry_run:
        extent = move_report.extent(planned) if act == "decommission" else "no data moves"
        text = f"That is possible for {name}: {extent}. Nothing was changed."
    elif act == "decommission":
        text = f"{name} leaves: {move_report.extent(planned)}. {follow}"
    elif act == "drain":
        text = f"{name} is drained." if is_done else f"{name} hands over what it leads. {follow}"
    elif act == "undrain":
        text = f"{name} may lead again; its partitions return to it."
    else:
        text = f"{name} stays. `aegis cluster rebalance` fills it again."
    return _output(planned, moves, text, dry_run=dry_run, node=name, state=row.state, done=is_done)


@click.command()
@click.argument("node")
@_options(cancel="The same as `aegis node undrain`.")
@click.option("--force", is_flag=True, help="Drain it although another node is drained.")
@cluster_command(with_engine=False)
async def drain(node: str, cancel: bool, **options: Any) -> Output:
    """Let other nodes lead the partitions of NODE, for its maintenance. No data moves.

    It stays drained, even across restarts, until `aegis node undrain`.

    \b
    Example:
      aegis node drain node-2 --wait
    """
    return await _change(node, "undrain" if cancel else "drain", **options)


@click.command()
@click.argument("node")
@_options()
@cluster_command(with_engine=False)
async def undrain(node: str, **options: Any) -> Output:
    """Let a drained NODE lead its partitions again.

    \b
    Example:
      aegis node undrain node-2
    """
    return await _change(node, "undrain", **options)


@click.command()
@click.argument("node")
@_options(cancel="Keep the node, and revert unfinished moves.")
@rate_option
@cluster_command(with_engine=False)
async def decommission(node: str, cancel: bool, **options: Any) -> Output:
    """Move all replicas off NODE, and remove it from the cluster permanently.

    NODE may be dead. The cluster does the work, so it continues if this command or a node stops. A
    decommission that could not finish is rejected with the reason.

    \b
    Examples:
      aegis node decommission node-1 --dry-run
      aegis node decommission node-1 --wait --rate 20MB
    """
    return await _change(node, "recommission" if cancel else "decommission", **options)


@click.command("list")
@cluster_command(with_engine=False)
async def list_nodes() -> Output:
    """List the nodes with their racks and states, also those that were removed.

    \b
    Example:
      aegis node list
    """
    nodes = (await _fetch_moves()).nodes
    return list(map(move_report.node_value, nodes)), partial(move_report.show_nodes, nodes)


# ---- the cluster


@click.command()
@_options(cancel="Stop it, and revert unfinished moves.")
@rate_option
@cluster_command(with_engine=False)
async def rebalance(dry_run: bool, wait: bool, cancel: bool, rate: int) -> Output:
    """Even out bytes and leaders over the nodes, and spread replicas over racks.

    Nodes that differ by a tenth or less count as even. `aegis node add` also starts a rebalance.

    \b
    Examples:
      aegis cluster rebalance --dry-run
      aegis cluster rebalance --wait
    """
    from aegis_cluster.client.admin.moves import is_balanced
    from aegis_cluster.wire.messages.moves import Rebalance

    planned, moves = await _carry_out(
        Rebalance(cancel, dry_run, rate), until=is_balanced if wait else None, begun="Rebalancing"
    )
    is_done = not dry_run and is_balanced(moves)
    extent = move_report.extent(planned)
    if dry_run:
        text = "Nothing was changed." if cancel else f"{extent.capitalize()}. Nothing was changed."
    elif cancel:
        text = "The rebalance is stopped; partitions that have arrived stay where they are."
    elif is_done or not (planned.count or moves.moves):
        text = "The cluster is balanced."
    else:
        text = f"Rebalancing: {extent}. `aegis cluster rebalance --wait` follows it."
    return _output(planned, moves, text, dry_run=dry_run, done=is_done)


@click.command("moves")
@cluster_command(with_engine=False)
async def list_moves() -> Output:
    """Show the partitions that move between nodes, how far they are, and what is stuck.

    \b
    Example:
      aegis cluster moves
    """
    moves = await _fetch_moves()
    return move_report.moves_value(moves), partial(move_report.show_moves, moves)
