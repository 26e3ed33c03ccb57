"""`aegis node add`: one more node for a running cluster, here or on a machine of its own."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from aegis_cluster import limits
from aegis_cluster.basics import system
from aegis_cluster.cli.connection import (
    Output,
    bootstrap_option,
    prints,
    settings,
    timeout_option,
)
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.config import NodeConfig, control_endpoint, is_loopback, load_node_config
from aegis_cluster.errors import ConfigError, WrongCluster
from aegis_cluster.ids import NodeId
from aegis_cluster.node import adding
from aegis_cluster.node.here import cluster_here, runs_here
from aegis_cluster.node.identity import Identity
from aegis_cluster.node.node_files import added_node, load_nodes
from aegis_cluster.security.keys import ClientKeys, configured_keys, load_client_keys

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.node.node_files import LocalNode
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.messages.joining import Added


@dataclass(frozen=True, slots=True)
class _Cluster:
    """How this command reaches the cluster. like: a node whose keys and rules it may use."""

    addresses: str
    cluster_id: str
    like: NodeConfig
    seconds: float

    @asynccontextmanager
    async def client(self) -> AsyncIterator[ClusterClient]:
        from aegis_cluster.client.connection.cluster import ClusterClient, addresses_of

        config, own = settings(), self.like.security
        keys = configured_keys(config)
        if keys is None and own.gateway is not None and own.peers is not None:
            keys = ClientKeys(own.gateway, own.peers)
        if keys is None and self.like.has_keys:
            raise ConfigError(
                f"{self.like.name} has keys, so this command needs those of a client of the"
                " cluster: --client-key and --server-keys."
            )
        if keys is not None and not self.like.has_keys:
            raise ConfigError(
                f"The cluster is reached with keys, and {self.like.name} has none. Give its file a"
                " `[node.security]`."
            )
        client = ClusterClient(
            addresses_of(self.addresses),
            keys=None if keys is None else load_client_keys(keys),
            insecure=config.security.insecure or self.like.insecure,
            cluster_id=self.cluster_id,
        )
        try:
            await client.refresh([], client.deadline(self.seconds))
            yield client
        finally:
            await client.close()

    async def nodes(self) -> list[NodeInfo]:
        async with self.client() as client:
            return list(client.metadata.nodes.values())

    async def admit(self, config: NodeConfig, *, replaces: bool, dry_run: bool) -> Added:
        """Get the node's id and, unless this is a dry run, prepare its directory."""
        from aegis_cluster.client.connection.joining import add_node
        from aegis_cluster.wire.messages.joining import Added

        identity, info = adding.examine(config), adding.described(config)
        async with self.client() as client:
            metadata = client.metadata
            if identity is None:
                ask = partial(add_node, client, info, client.deadline(self.seconds))
                added = await ask(replaces=replaces, dry_run=True)
                adding.check_id(config, added.node)
                if not dry_run:
                    added = await ask(replaces=replaces)
                member = NodeId(added.node), info.incarnation
                identity = Identity(metadata.cluster_id, *member, (), metadata.release)
            else:
                _check_member(config, identity, metadata.cluster_id, metadata.nodes)
                added = Added(metadata.index, identity.node, False, 0)
            if not dry_run and not runs_here(config.data):
                adding.prepare(config, identity, metadata.nodes.values())
            return added


def _check_member(
    config: NodeConfig, identity: Identity, cluster_id: str, nodes: dict[NodeId, NodeInfo]
) -> None:
    """Raise an error unless a formatted directory is that of a node of this cluster."""
    if identity.cluster_id != cluster_id:
        raise WrongCluster(
            f"{config.data} belongs to the cluster {identity.cluster_id}, and not to {cluster_id}."
            " A new node needs an empty directory."
        )
    if identity.node not in nodes and identity.node < max(nodes, default=0):
        raise WrongCluster(
            f"{config.data} is that of node {identity.node}, which the cluster does not have any"
            " more. A new node needs an empty directory."
        )


@click.command()
@click.option(
    "--config",
    "config_file",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    help="The file of a node on this machine, with `join`.  [default: a new one in ./nodes]",
)
@click.option(
    "--replace", is_flag=True, help="It follows the node of its name, whose data is lost."
)
@click.option("--rack", help="Without --config: the node's rack.")
@click.option(
    "--shards",
    type=click.IntRange(1, limits.SHARDS_PER_NODE_MAX),
    help="Without --config: its processes.  [default: as the last node]",
)
@click.option("--dry-run", is_flag=True, help="Only say what would happen.")
@click.option("--wait", is_flag=True, help="Show progress until the node has its share.")
@bootstrap_option
@timeout_option("60s")
@prints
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
    """Add a node to a running cluster, which then moves replicas to it by itself.

    In the directory of `aegis cluster up`, this writes the node's file and starts the node. With
    --config, it gets the node's id from the cluster and prepares its data directory, for `aegis
    node run`. No file of another node changes. With --config, it is safe to repeat.

    \b
    Examples:
      aegis node add --wait
      aegis node add --config node-4.toml
      aegis node add --config node-2.toml --replace
    """
    system.require_nodes()
    seconds = timeout_ms / 1000
    if config_file is None:
        if replace or _is_given("bootstrap"):
            raise click.UsageError("--replace and --bootstrap need --config, the node's file.")
        options = {key: value for key, value in (("rack", rack), ("shards", shards)) if value}
        cluster, config, added = _add_here(options, seconds, dry_run=dry_run)
        then = f"It serves at {config.endpoint}."
    else:
        if rack is not None or shards is not None:
            raise click.UsageError("With --config, set `rack` and `shards` in the node's file.")
        config = load_node_config(config_file.absolute())
        others = ",".join(control_endpoint(*other) for other in config.others)
        if not (bootstrap or others):
            raise ConfigError(f"{config_file} names no other node. Set `join`, or say --bootstrap.")
        cluster = _Cluster(bootstrap or others, "", config, seconds)
        added = asyncio.run(cluster.admit(config, replaces=replace, dry_run=dry_run))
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
        return value, [f"{config.name} would be node {added.node}, at {config.endpoint}."]
    return value, [f"{config.name} is node {added.node} of the cluster. {then}"]


def _is_given(option: str) -> bool:
    source = click.get_current_context().get_parameter_source(option)
    return source is click.core.ParameterSource.COMMANDLINE


def _add_here(
    options: dict[str, Any], seconds: float, *, dry_run: bool
) -> tuple[_Cluster, NodeConfig, Added]:
    """Add a node to the cluster of this directory, or go on with one that has never run."""
    from aegis_cluster.cli.cluster_commands import interruptible, local_cluster

    deadline = time.monotonic() + seconds
    nodes = load_nodes(Path.cwd())
    cluster = _Cluster(*cluster_here(Path.cwd()), nodes[-1].config, seconds)
    number = _next_number(load_nodes(Path.cwd(), with_removed=True), asyncio.run(cluster.nodes()))
    change = added_node([n for n in nodes if n.config.node_id != number], number, options)
    config = change.node.config
    answers: list[Added] = []

    def join(config: NodeConfig) -> None:
        answers.append(asyncio.run(cluster.admit(config, replaces=False, dry_run=dry_run)))

    if dry_run:
        join(adding.without_keys(config))
    else:
        with interruptible():
            local_cluster().add(change, join, deadline - time.monotonic())
    return cluster, config, answers[0]


def _next_number(here: list[LocalNode], registered: list[NodeInfo]) -> int:
    for info in registered:
        if not info.boot_id and info.name == f"node-{info.node}" and is_loopback(info.host):
            return info.node
    return 1 + max(*adding.ids_in(node.config for node in here), *(n.node for n in registered))
