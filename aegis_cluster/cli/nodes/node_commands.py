"""`aegis node format` and `aegis node run`: one node, for service managers and containers."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import Output, prints_result, step_down, timeout_option
from aegis_cluster.cli.nodes import move_commands
from aegis_cluster.cli.nodes.node_add import add
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.config import SECRET_VARIABLE, variable_of
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import ShardId
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.node.directory.formatting import format_files
from aegis_cluster.node.log import LOG_NAME, stuck_line
from aegis_cluster.node_config import NodeConfig, own_node_config

if TYPE_CHECKING:
    from aegis_cluster.security.keys import LinkKeys

CONFIG_TYPE: Final = UserPath(exists=True, dir_okay=False, path_type=Path)
config_option: Final = click.option(
    "--config",
    "config_file",
    type=CONFIG_TYPE,
    help="The configuration file. Variables such as AEGIS_SHARDS override it, or replace it.",
)

PEERS_TIMEOUT_S: Final = 2.0
"""How long a node with an older directory waits for its peers to say which release they write."""
ORIGINAL_TIMEOUT_S: Final = 3.0
"""How long a node with a new address waits for an answer at its old one."""


@click.group()
def node() -> None:
    """Add, run and retire single nodes; `aegis cluster` runs those of a whole directory."""


node.add_command(add)


node.add_command(move_commands.list_nodes)
node.add_command(move_commands.drain)
node.add_command(move_commands.undrain)
node.add_command(move_commands.decommission)


@node.command("run")
@config_option
@click.option(
    "--peers",
    metavar="HOSTS",
    help="The hosts of the cluster's first nodes, separated by commas.  [env: AEGIS_PEERS]",
)
@click.option("--data", metavar="DIRECTORY", help="The node's data directory.  [env: AEGIS_DATA]")
@click.option(
    "--secret-file",
    metavar="PATH",
    help="A file with the cluster's secret.  [env: AEGIS_SECRET_FILE, or AEGIS_SECRET]",
)
def run(config_file: Path | None, **settings: str | None) -> None:
    """Run a node in the foreground until SIGTERM or Ctrl-C. A second signal ends it immediately.

    With an empty directory, it joins the cluster of its peers: as a new node, or in the place of
    its lost disk. If they have none, it waits for `aegis cluster init`.

    \b
    Examples:
      aegis node run --peers db1,db2,db3 --data data --secret-file secret
      aegis node run --config nodes/node-1.toml
    """
    from aegis_cluster.node.directory.identity import with_stored_node_id
    from aegis_cluster.node.own_address import config_with_address
    from aegis_cluster.node.run import run_node
    from aegis_cluster.node.upgrades import require_no_older_peers

    if settings["secret_file"]:
        os.environ.pop(SECRET_VARIABLE, None)
    os.environ.update({variable_of(name): value for name, value in settings.items() if value})
    config_file = config_file and config_file.absolute()
    written = config_with_address(config_file, note)
    config = with_stored_node_id(written)
    require_no_older_peers(config, _release_at)
    log = config.data / LOG_NAME
    if config.log_format == "text":
        note(f"{config.name} starts; its log is {log}")
    if not run_node(
        config_file, written, step_down=step_down, find_cluster=_find_cluster, node_at=_node_at
    ):
        raise CommandFailed(f"{config.name} cannot run as it is; {log} says why")


def _node_at(endpoint: str, keys: LinkKeys | None, cluster_id: str) -> int | None:
    from aegis_cluster.client.admin.status import shard_status

    asking = shard_status(
        endpoint, ORIGINAL_TIMEOUT_S, keys=keys, insecure=keys is None, cluster_id=cluster_id
    )
    try:
        return int(asyncio.run(asking)["identity"]["node"])
    except AegisError:
        return None


def _release_at(endpoints: Sequence[str], keys: LinkKeys | None, cluster_id: str) -> int | None:
    from aegis_cluster.client.admin.status import finalized_release

    return asyncio.run(
        finalized_release(
            endpoints, PEERS_TIMEOUT_S, keys=keys, insecure=keys is None, cluster_id=cluster_id
        )
    )


def _find_cluster(config: NodeConfig, notify: Callable[[str], None]) -> bool:
    from aegis_cluster.node.bootstrap.waiting import wait_for_cluster  # only an empty disk needs it

    return wait_for_cluster(config, notify)


@node.command("health")
@config_option
@timeout_option("5s")
def health(config_file: Path | None, timeout_ms: int) -> None:
    """Check whether every shard of a node on this machine serves; if not, the exit code is 1.

    A node does not serve while its cluster has no majority; restarting it does not help then.
    You need no client key, but permission to read the node's data directory.

    \b
    Example:
      aegis node health --config nodes/node-1.toml
    """
    from aegis_cluster.client.admin.status import shard_status
    from aegis_cluster.node.directory.identity import cluster_id_in, with_stored_node_id
    from aegis_cluster.node.local_cluster.discovery import runs_here
    from aegis_cluster.node.node_security import operator_links

    config = with_stored_node_id(own_node_config(config_file and config_file.absolute()))
    links = operator_links(config)
    # If the directory was copied, the original node may answer at its ports.
    if runs_here(config.data) is False:
        raise CommandFailed(f"{config.name} does not run.")
    for shard in range(config.shards):
        endpoint = config.control_endpoint(ShardId(shard))
        asking = shard_status(
            endpoint,
            timeout_ms / 1000,
            keys=links,
            insecure=links is None,
            cluster_id=cluster_id_in(config.data),
        )
        try:
            status = asyncio.run(asking)
        except AegisError:
            if (line := stuck_line(config.data, shard)) is not None:
                note(f"{config.data / LOG_NAME} says: {line}")
            raise
        if why := status["identity"].get("no_majority"):
            raise CommandFailed(why)
    say(f"{config.name} serves with {pluralize(config.shards, 'shard')}")


@node.command("format")
@click.option(
    "--config",
    "config_files",
    type=CONFIG_TYPE,
    multiple=True,
    required=True,
    help="A configuration file; repeat it for each node of a new cluster.",
)
@click.option(
    "--join",
    metavar="CLUSTER_ID",
    help="Format the nodes as new members of this existing cluster.",
)
@prints_result
def format_command(config_files: tuple[Path, ...], join: str | None) -> Output:
    """Prepare the empty data directories of nodes, so that the nodes can start.

    Name the files of all nodes of a new cluster together. A directory that is formatted already
    stays as it is.

    \b
    Example:
      aegis node format --config nodes/node-1.toml --config nodes/node-2.toml \\
          --config nodes/node-3.toml
    """
    formatted = format_files(config_files, join)
    values = []
    lines = []
    for config, identity in formatted:
        values.append(
            {
                "name": config.name,
                "cluster_id": identity.cluster_id,
                "incarnation": identity.incarnation,
                "founder": bool(identity.initial_members),
            }
        )
        role = "founder" if identity.initial_members else "joins"
        lines.append(
            f"{config.name}: cluster {identity.cluster_id},"
            f" incarnation {identity.incarnation} ({role})"
        )
    return values, lines
