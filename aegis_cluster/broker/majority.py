"""Says in a sentence why the cluster has no controller, as far as this shard can see."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.ids import METADATA_LOG, METADATA_VOTERS, NodeId

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment


def missing_majority(env: Environment) -> str | None:
    """Name the nodes to start if this shard hears too few of those that elect the controller."""
    voters = _voters(env)
    heard = {key.node for key in env.links.ups()} | {env.here.node}
    silent = [_name(env, node) for node in voters if node not in heard]
    needed = len(voters) // 2 + 1 - (len(voters) - len(silent))
    if needed <= 0 or not silent:
        return None
    which = (" or " if needed == 1 else " and ").join(silent)
    if 1 < needed < len(silent):
        which = f"{needed} of {', '.join(silent)}"
    return (
        f"{env.context.name} runs, but the cluster has no majority: start {which}, or mend the"
        " network between them."
    )


def not_caught_up(env: Environment) -> str:
    """The reason why this shard cannot answer from its metadata."""
    usual = f"{env.context.name} runs, but has not caught up with the cluster's metadata."
    return missing_majority(env) or usual


def _voters(env: Environment) -> list[NodeId]:
    partition = env.partitions.get(METADATA_LOG)
    if partition is not None and partition.replica.membership.voters:
        return sorted({member.node for member in partition.replica.membership.voters})
    nodes = sorted(env.table.nodes) or [NodeId(n + 1) for n in range(len(env.context.peers))]
    return nodes[:METADATA_VOTERS]


def _name(env: Environment, node: NodeId) -> str:
    info = env.table.nodes.get(node)
    if info is not None:
        return info.name
    peers = env.context.peers[node - 1 : node]
    return f"node {node}" + "".join(f" ({peer.host}:{peer.base_port})" for peer in peers)
