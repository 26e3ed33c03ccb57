"""The requests of `aegis node add`: for a node's id, the plan of its moves, and their progress."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import settings
from aegis_cluster.cli.nodes.move_report import STUCK_S, MoveProgressReport
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.client.admin import moves
from aegis_cluster.client.admin.joining import add_node
from aegis_cluster.client.admin.status import client_for, cluster_status
from aegis_cluster.errors import ConfigError, RequestTimeout, Unavailable, WrongCluster
from aegis_cluster.ids import METADATA_TOPIC, NodeId
from aegis_cluster.monitoring.explain.findings import join_names
from aegis_cluster.node.directory import adding
from aegis_cluster.node.directory.identity import Identity
from aegis_cluster.node.local_cluster.catching_up import CatchUpTracker
from aegis_cluster.node.local_cluster.discovery import runs_here
from aegis_cluster.node.node_security import operator_links
from aegis_cluster.security.keys import ClientKeys, load_client_keys
from aegis_cluster.security.secret import configured_links
from aegis_cluster.wire.descriptions import node_to_fields
from aegis_cluster.wire.messages.joining import NodeAdded
from aegis_cluster.wire.messages.moves import Rebalance

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status import ConnectionOptions
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.node_config import NodeConfig
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.messages.moves import Moves, PlannedMoves


@dataclass(frozen=True, slots=True)
class Cluster:
    """How this command reaches the cluster.

    like: a template node, whose keys and security settings it may use.
    """

    addresses: str
    cluster_id: str
    like: NodeConfig
    seconds: float

    def _access(self) -> ConnectionOptions:
        config = settings()
        template = self.like.security
        keys = configured_links(config)
        if keys is None and template.gateway is not None and template.peers is not None:
            keys = load_client_keys(ClientKeys(template.gateway, template.peers))
        if keys is None and self.like.has_secret:
            keys = operator_links(self.like)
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
        return {
            "keys": keys,
            "insecure": config.security.insecure or self.like.insecure,
            "cluster_id": self.cluster_id,
        }

    @asynccontextmanager
    async def client(self) -> AsyncIterator[ClusterClient]:
        async with client_for(self.addresses, self.seconds, **self._access()) as (client, deadline):
            await client.refresh([], deadline)
            yield client

    async def nodes(self) -> list[NodeInfo]:
        async with self.client() as client:
            return list(client.metadata.nodes.values())

    def admit(self, config: NodeConfig, *, replaces: bool, dry_run: bool) -> NodeAdded:
        """Get the node's id and, unless this is a dry run, prepare its directory."""
        identity = adding.examine(config)  # it may wait for a name server
        return asyncio.run(self._admit(config, identity, replaces=replaces, dry_run=dry_run))

    async def _admit(
        self, config: NodeConfig, identity: Identity | None, *, replaces: bool, dry_run: bool
    ) -> NodeAdded:
        info = adding.described(config)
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
                added = NodeAdded(metadata.index, identity.node, False, 0)
            if not dry_run and not runs_here(config.data):
                adding.prepare(config, identity, metadata.nodes.values())
            return added

    async def plan(self, config: NodeConfig, node: int) -> tuple[PlannedMoves, dict[NodeId, str]]:
        """Return the rebalance that would follow if this node joined, and the names of all."""
        info = replace(adding.described(config), node=NodeId(node), boot_id="planned")
        async with self.client() as client:
            request = Rebalance(dry_run=True, newcomer=node_to_fields(info))
            planned = await moves.ask(client, request, client.deadline(self.seconds))
            return planned, {
                each.node: each.name for each in (*client.metadata.nodes.values(), info)
            }

    async def wait_for(self, name: str, *, is_limited: bool) -> None:
        """Return when the node runs, has its share, and is in sync.

        is_limited: for `seconds`.
        """
        async with self.client() as client:
            end = client.deadline(self.seconds) if is_limited else math.inf
            await moves.follow(client, partial(_has_share, name), MoveProgressReport(), end)
            catching_up = CatchUpTracker(name)
            report_at = client.now() + STUCK_S
            while client.now() < end:
                missing = ["no node answers"]
                with suppress(Unavailable):
                    addresses = ",".join(client.metadata.control_endpoints())
                    status = await cluster_status(addresses, self.seconds, **self._access())
                    missing = catching_up.missing(status) + _missing_metadata(name, status)
                if not missing:
                    return
                if client.now() >= report_at:
                    report_at = client.now() + 10 * STUCK_S
                    note(f"{name} is not in sync yet: {join_names(missing, 5)}.")
                await asyncio.sleep(moves.LOOK_EVERY_S)
        raise RequestTimeout(f"{name} is not in sync yet; `aegis cluster status` says why.")


def _has_share(name: str, look: Moves) -> bool:
    row = moves.node_in(look, name)
    if row.state in ("leaving", "removed"):
        raise CommandFailed(f"That was cancelled meanwhile: {name} is {row.state}.")
    return row.is_up and moves.is_balanced(look)


def _missing_metadata(name: str, status: dict[str, Any]) -> list[str]:
    metadata_status = status["metadata"]
    is_settled = metadata_status["leader"] is not None and (
        name not in metadata_status["wanted"] or name in metadata_status["in_sync"]
    )
    return [] if is_settled else [f"{METADATA_TOPIC}/0"]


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
