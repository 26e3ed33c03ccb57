"""Says in a sentence why the cluster has no controller, as far as this shard can see."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.cluster.internal_logs import (
    is_left_out,
    metadata_members,
    replica_nodes,
)
from aegis_cluster.ids import METADATA_LOG, METADATA_VOTERS, NodeId

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment


def missing_majority(env: Environment) -> str | None:
    """Name the nodes to start if this shard hears too few of those that elect the controller."""
    voters = _voters(env)
    heard = {key.node for key in env.links.connected_peers()} | {env.own_peer_key.node}
    silent = [node_name(env, node) for node in voters if node not in heard]
    needed = len(voters) // 2 + 1 - (len(voters) - len(silent))
    if needed <= 0 or not silent:
        return None
    which = (" or " if needed == 1 else " and ").join(silent)
    if 1 < needed < len(silent):
        which = f"{needed} of {', '.join(silent)}"
    return (
        f"{env.context.name} runs, but the cluster has no majority: start {which}, or fix the"
        " network between them."
    )


def not_caught_up(env: Environment) -> str:
    """The reason why this shard cannot answer from its metadata."""
    usual = f"{env.context.name} runs, but has not caught up with the cluster's metadata."
    return missing_majority(env) or usual


def wanted_voters(env: Environment) -> list[NodeId]:
    """Return the nodes that should elect the controller."""
    partition = env.partitions.get(METADATA_LOG)
    if partition is None or not partition.leads:
        return _voters(env)
    members = metadata_members(partition.replica.membership.members, env.metadata)
    return [member.node for member in members]


def _voters(env: Environment) -> list[NodeId]:
    partition = env.partitions.get(METADATA_LOG)
    table = env.metadata
    # A node is left out if it should have no replica of the metadata log.
    if partition is not None and not is_left_out(table, env.own_peer_key.node):
        voters = partition.replica.membership.voters
        if voters and partition.replica.log.last_index:
            return sorted({member.node for member in voters})
    if table.nodes:
        return replica_nodes(table)
    if env.context.book is not None and env.context.book.voters:
        return list(env.context.book.voters)
    return sorted(env.addresses)[:METADATA_VOTERS]


def node_name(env: Environment, node: NodeId) -> str:
    info = env.metadata.nodes.get(node)
    address = env.addresses.get(node)
    if info is not None:
        return info.name
    return f"node {node}" if address is None else f"node {node} ({address})"
