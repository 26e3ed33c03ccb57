"""What a running node says about the founders of its cluster, also those that never started."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.wire.descriptions import NodeInfo, node_to_fields
from aegis_cluster.wire.messages.founding import AskStanding, Found, Standing

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange


def register(env: Environment) -> None:
    """Tell nodes with empty disks, and `aegis cluster init`, that there is a cluster."""

    def answer(exchange: Exchange, _: AskStanding | Found) -> None:
        context = env.context
        founders = [node_to_fields(info) for info in context.first_nodes]
        me = node_to_fields(context.node_info)
        exchange.reply(Standing(context.cluster_id, context.finalized, me, founders, []))

    env.parts.register(handlers={AskStanding: answer, Found: answer})


def unstarted(env: Environment) -> list[NodeInfo]:
    """Return the founders that have never registered. A node that is no founder itself knows only
    those that vote on `__cluster`, and not their names."""
    table = env.table
    partition = env.partitions.get(METADATA_LOG)
    known = {info.node: info for info in env.context.first_nodes}
    for member in (*env.context.founders, *(partition.replica.voters if partition else ())):
        if member.node not in known and (address := env.addresses.get(member.node)) is not None:
            known[member.node] = NodeInfo(*member, f"node-{member.node}", *address, 1, "")
    gone = table.nodes.keys() | table.removed.keys()
    return [info for node, info in sorted(known.items()) if node not in gone]
