"""`aegis partition recover` and `aegis cluster recover`, for a permanent loss of quorum.

Both say what may be lost, and change nothing until the operator has agreed.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Unpack

import click

from aegis_cluster.basics.project import project_directory
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.confirmation import confirm, yes_option
from aegis_cluster.cli.connection import Command, Output, cluster_command, send_request
from aegis_cluster.cli.output.terminal import say
from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import RECOVERY_SKIP, RECOVERY_SKIP_MAX

if TYPE_CHECKING:
    from aegis_cluster.cli.recover.steps import Target
    from aegis_cluster.client.admin.status import ConnectionOptions
    from aegis_cluster.cluster.recovery_plan import RecoveryPlan


def _options(command: Command) -> Command:
    for option in (
        click.option(
            "--skip-offsets",
            type=click.IntRange(0, RECOVERY_SKIP_MAX),
            default=RECOVERY_SKIP,
            metavar="COUNT",
            help="Where records may be lost, skip this many offsets, so that none is used twice. A"
            " lower number than the default has no effect.",
        ),
        click.option(
            "--allow-empty",
            is_flag=True,
            help="Restart a partition empty if it has no replica left.",
        ),
        yes_option,
        click.option("--dry-run", is_flag=True, help="Only say what would be done."),
    ):
        command = option(command)
    return command


@click.group()
def partition() -> None:
    """Recover partitions that have lost their majority."""


@partition.command("recover")
@click.argument("names", nargs=-1, required=True, metavar="TOPIC[/PARTITION]...")
@_options
@cluster_command("60s", with_engine=False)
async def recover_partitions(
    names: tuple[str, ...], dry_run: bool, yes: bool, allow_empty: bool, skip_offsets: int
) -> Output:
    """Recover partitions from their surviving replicas after a permanent quorum loss.

    It first says what may be lost, and asks. It fails where a majority is alive. If a lost node
    comes back after all, its replica is overwritten.

    \b
    Examples:
      aegis partition recover orders/0 --dry-run
      aegis partition recover orders
    """
    targets = [_target(name) for name in names]
    return await _recover(targets, allow_empty, skip_offsets, dry_run=dry_run, yes=yes)


@click.command("recover")
@_options
@cluster_command("60s", with_engine=False)
async def recover_cluster(dry_run: bool, yes: bool, allow_empty: bool, skip_offsets: int) -> Output:
    """Recover a cluster from its surviving nodes after a permanent quorum loss.

    It recovers every partition that has no majority. If the cluster's metadata has none either,
    the nodes that do not answer are removed permanently, so start all others first. It says what
    may be lost, and asks.

    \b
    Examples:
      aegis cluster recover --dry-run
      aegis cluster recover
    """
    return await _recover(None, allow_empty, skip_offsets, dry_run=dry_run, yes=yes)


def _target(name: str) -> Target:
    match = re.fullmatch(r"([^/]+)(?:/([0-9]{1,9}))?", name)
    if match is None:
        raise click.BadParameter(f"{name!r} is neither a topic nor a partition such as orders/0.")
    return match[1], None if match[2] is None else int(match[2])


async def _recover(
    targets: Sequence[Target] | None, allows_empty: bool, skip: int, *, dry_run: bool, yes: bool
) -> Output:
    from aegis_cluster.cli.recover import report
    from aegis_cluster.cli.recover.steps import RecoveryRun
    from aegis_cluster.client.admin.status import client_for
    from aegis_cluster.client.connection.cluster import addresses_of
    from aegis_cluster.cluster.recovery_plan import RecoveryOptions

    async def run(bootstrap: str, timeout: float, **access: Unpack[ConnectionOptions]) -> Output:
        async with client_for(bootstrap, timeout, stale_ok=True, **access) as (cluster, _):
            is_directory = "client" in access
            addresses = (
                cluster.metadata.control_endpoints() if is_directory else addresses_of(bootstrap)
            )
            steps = RecoveryRun(
                cluster, addresses, targets, RecoveryOptions(None, allows_empty, skip)
            )
            plan = await steps.plan(cluster.deadline(timeout))
            if plan.is_empty:
                raise CommandFailed(" ".join(report.about_left(plan)) or _alive(targets))
            if dry_run:
                lines = [*report.as_lines(plan), "Nothing was changed."]
                return report.as_json(plan, done=False), lines
            context = click.get_current_context(silent=True)
            say(*report.as_lines(plan), err=bool(context and context.params["as_json"]))
            if not yes:
                confirm("Are the missing replicas permanently lost? Continue without them?")
            plan = await steps.carry_out(plan, cluster.deadline(timeout), plan_again=not yes)
            _mark_given_up(plan, cluster.metadata.cluster_id)
            return report.as_json(plan, done=True), list(report.afterwards(plan))

    return await send_request(run)


def _mark_given_up(plan: RecoveryPlan, cluster_id: str) -> None:
    """Keep the removed nodes of this directory from starting, even while no survivor runs to refuse
    them.
    """
    from aegis_cluster.cluster.controller import removed_node_error
    from aegis_cluster.node.directory.identity import cluster_id_in
    from aegis_cluster.node.directory.removal import note_removed
    from aegis_cluster.node.local_cluster.node_files import load_nodes

    given_up = [plan.table.nodes[node] for node in plan.start.given_up] if plan.start else []
    with suppress(ConfigError):  # there are no nodes here
        if given_up:
            for _, config in load_nodes(project_directory(), with_removed=True):
                for info in given_up:
                    if info.name == config.name and cluster_id_in(config.data) == cluster_id:
                        note_removed(config.data, str(removed_node_error(info)))


def _alive(targets: Sequence[Target] | None) -> str:
    what = "the cluster and of each partition" if targets is None else "these replicas"
    return (
        f"There is nothing to recover: a majority of {what} is alive. If something has no leader"
        " for long, `aegis explain partition NAME` says why."
    )
