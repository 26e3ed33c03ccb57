"""Adds nodes to a simulated cluster, with the requests of `aegis node add`."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.admin.joining import add_node
from aegis_cluster.cluster.address_book import of_new_node
from aegis_cluster.errors import invariant
from aegis_cluster.testing.simulator.node import SimulatedNode

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.config import NodeAddress
    from aegis_cluster.testing.simulation import Simulation


def next_node(like: SimulatedNode, seed: int, join: NodeAddress, **rest: Any) -> SimulatedNode:
    """Create the machine of the node after this one, which does not run. join: the address in its
    file. rest: see `SimulatedNode`."""
    number = like.number + 1
    node = SimulatedNode(
        number=number,
        initial_members=(),
        scheduler=like.scheduler,
        network=like.network,
        rng=random.Random(f"node {number} of {seed}"),
        limits=like.limits,
        shards=like.shards,
        **rest,
    )
    node.cluster_id, node.join = like.cluster_id, (join,)
    return node


async def admit(node: SimulatedNode, cluster: ClusterClient, deadline: float) -> None:
    """Get the id of a new node, and fill its directory. A repeat is that of the command: with a new
    incarnation. Raises the errors of `add_node`."""
    node.wipe()
    info = replace(node.context(0, 0).node_info, boot_id="")
    added = await add_node(cluster, info, deadline)
    invariant(added.node == node.number, "a node gets the next id", have=added.node)
    node.finalized = cluster.metadata.release
    nodes = cluster.metadata.nodes.values()
    node.book = of_new_node(node.member.node, node.name, node.address, node.join, nodes)


def start(simulation: Simulation, node: SimulatedNode) -> None:
    """Start an admitted node; faults hit it from now on."""
    node.restart_after_us = simulation.nodes[-1].restart_after_us
    simulation.nodes.append(node)
    node.start()
