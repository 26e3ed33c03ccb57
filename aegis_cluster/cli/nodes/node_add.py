"""`aegis node add`: one more node for a running cluster, here or on a machine of its own.

A node has its share of the replicas once the cluster is balanced.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster import limits
from aegis_cluster.basics.project import project_directory
from aegis_cluster.cli.connection import (
    Output,
    bootstrap_option,
    prints_result,
    require_nodes,
    resolve_cluster,
    timeout_option,
)
from aegis_cluster.cli.nodes import move_report
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.config import control_endpoint, is_loopback
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import system
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.node.local_cluster.discovery import runs_here
from aegis_cluster.node.local_cluster.node_files import added_node, load_nodes
from aegis_cluster.node_config import NodeConfig, own_node_config

if TYPE_CHECKING:
    from aegis_cluster.cli.nodes.joining import Cluster
    from aegis_cluster.node.local_cluster.node_files import LocalNode
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.messages.joining import NodeAdded


@click.command()
@click.option(
    "--config",
    "config_file",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    help="The configuration file of a node on this machine, with `join`.  [default: a new one in"
    " ./nodes]",
)
@click.option(
    "--replace", is_flag=True, help="Replace the node of the same name, whose data is lost."
)
@click.option("--rack", help="Without --config: the node's rack.")
@click.option(
    "--shards",
    type=click.IntRange(1, limits.SHARDS_PER_NODE_MAX),
    help="Without --config: its processes.  [default: as the last node]",
)
@click.option("--dry-run", is_flag=True, help="Only say what would happen.")
@click.option(
    "--wait",
    is_flag=True,
    help="Show progress until it has its share, or a --timeout that you give.",
)
@bootstrap_option
@timeout_option("60s")
@prints_result
def add(
    config_file: Path | None,
    replace: bool,
    rack: str | None,
    shards: int | None,
    dry_run: bool,
    wait: bool,
    bootstrap: str | None,
    timeout_ms: int,
) -> Output:
    """Add a node to a running cluster, which then moves replicas to it automatically.

    In the directory of `aegis cluster up`, this writes the configuration file and starts the node.
    With --config, it gets the node's id from the cluster and prepares its data directory, for
    `aegis node run`. No file of another node changes. With --config, it is safe to repeat.

    \b
    Examples:
      aegis node add --wait
      aegis node add --config node-4.toml
      aegis node add --config node-2.toml --replace
    """
    from aegis_cluster.cli.nodes.joining import Cluster

    system.require_nodes()
    seconds = timeout_ms / 1000
    if config_file is None:
        if replace or _is_given("bootstrap"):
            raise click.UsageError(
                "--replace and --bootstrap need --config, the configuration file."
            )
        options = {key: value for key, value in (("rack", rack), ("shards", shards)) if value}
        cluster, config, added = _add_here(options, seconds, dry_run=dry_run)
        then = f"It serves at {config.endpoint}."
    else:
        if rack is not None or shards is not None:
            raise click.UsageError(
                "With --config, set `rack` and `shards` in the configuration file."
            )
        require_nodes(bootstrap)
        config = own_node_config(config_file.absolute())
        others = ",".join(control_endpoint(*other) for other in config.others)
        if not (bootstrap or others):
            raise ConfigError(f"{config_file} names no other node. Set `join`, or say --bootstrap.")
        cluster = Cluster(bootstrap or others, "", config, seconds)
        added = cluster.admit(config, replaces=replace, dry_run=dry_run)
        then = f"Start it with `aegis node run --config {config_file}`."
        then = "It runs." if runs_here(config.data) else then
    value: dict[str, Any] = {
        "name": config.name,
        "node": added.node,
        "endpoint": config.endpoint,
        "data": str(config.data),
        "new": added.is_new,
        "dry_run": dry_run,
    }
    if dry_run:
        return _dry_run(cluster, config, added, value)
    joined = f"{config.name} is node {added.node} of the cluster."
    if not wait:
        return value, f"{joined} {then}"
    note(f"{joined} {then} Ctrl-C ends only the wait.")
    asyncio.run(cluster.wait_for(config.name, is_limited=_is_given("timeout_ms")))
    return value, f"{config.name} has its share, and is in sync."


def _dry_run(
    cluster: Cluster, config: NodeConfig, added: NodeAdded, value: dict[str, Any]
) -> Output:
    would = f"{config.name} would be node {added.node}, at {config.endpoint}"
    if not added.is_new:
        return value, f"{would}, with the replicas that this node has. Nothing was changed."
    planned, names = asyncio.run(cluster.plan(config, added.node))

    def show() -> None:
        move_report.show_rows(planned.moves, names, are_running=False)
        internal_replicas = (
            f"The cluster's own logs would have {pluralize(added.internal_replicas, 'replica')}."
        )
        say(
            *planned.notes,
            f"{would}: {move_report.extent(planned)}.",
            f"{internal_replicas} Nothing was changed.",
        )

    plan = move_report.plan_value(planned, names)
    return value | {"plan": plan, "own_replicas": added.internal_replicas}, show


def _is_given(option: str) -> bool:
    source = click.get_current_context().get_parameter_source(option)
    return source is click.core.ParameterSource.COMMANDLINE


def _add_here(
    options: dict[str, Any], seconds: float, *, dry_run: bool
) -> tuple[Cluster, NodeConfig, NodeAdded]:
    """Add a node to the cluster of this directory, or go on with one that has never run."""
    from aegis_cluster.cli.nodes.cluster_commands import interruptible, local_cluster
    from aegis_cluster.cli.nodes.joining import Cluster
    from aegis_cluster.node.directory.adding import without_keys

    deadline = time.monotonic() + seconds
    here = resolve_cluster(None)
    nodes = load_nodes(project_directory())
    cluster = Cluster(*here, nodes[-1].config, seconds)
    number = _next_number(
        load_nodes(project_directory(), with_removed=True), asyncio.run(cluster.nodes())
    )
    change = added_node([n for n in nodes if n.config.node_id != number], number, options)
    config = change.node.config
    answers: list[NodeAdded] = []

    def join(config: NodeConfig) -> None:
        answers.append(cluster.admit(config, replaces=False, dry_run=dry_run))

    if dry_run:
        join(without_keys(config))
    else:
        with interruptible():
            local_cluster().add(change, join, deadline - time.monotonic())
    return cluster, config, answers[0]


def _next_number(here: list[LocalNode], registered: list[NodeInfo]) -> int:
    from aegis_cluster.node.directory.adding import ids_in

    for info in registered:
        # A node without a boot id was added, but has never run.
        if not info.boot_id and info.name == f"node-{info.node}" and is_loopback(info.host):
            return info.node
    return 1 + max(*ids_in(node.config for node in here), *(n.node for n in registered))
