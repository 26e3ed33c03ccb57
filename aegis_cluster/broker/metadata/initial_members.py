"""Reports the initial members of a running node's cluster, also those that never started."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.wire.descriptions import NodeInfo, node_to_fields
from aegis_cluster.wire.messages.bootstrap import (
    AskBootstrapStatus,
    BootstrapCluster,
    BootstrapStatus,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange


def register(env: Environment) -> None:
    """Inform nodes with empty disks, and `aegis cluster init`, that there is a cluster."""

    def answer(exchange: Exchange, _: AskBootstrapStatus | BootstrapCluster) -> None:
        context = env.context
        initial_members = [node_to_fields(info) for info in context.first_nodes]
        me = node_to_fields(context.node_info)
        exchange.reply(
            BootstrapStatus(
                cluster_id=context.cluster_id,
                release=context.finalized,
                node=me,
                initial_members=initial_members,
                peers=[],
            )
        )

    env.registry.register(handlers={AskBootstrapStatus: answer, BootstrapCluster: answer})


def unregistered_members(env: Environment) -> list[NodeInfo]:
    """Return the initial members that have never registered. A node that is no initial member
    itself knows only those that vote on `__cluster`, and not their names."""
    table = env.metadata
    partition = env.partitions.get(METADATA_LOG)
    known = {info.node: info for info in env.context.first_nodes}
    for member in (*env.context.initial_members, *(partition.replica.voters if partition else ())):
        if member.node not in known and (address := env.addresses.get(member.node)) is not None:
            known[member.node] = NodeInfo(*member, f"node-{member.node}", *address, 1, "")
    gone = table.nodes.keys() | table.removed.keys()
    return [info for node, info in sorted(known.items()) if node not in gone]
