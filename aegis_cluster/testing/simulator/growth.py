"""Adds nodes to a simulated cluster, with the requests of `aegis node add`."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING

from aegis_cluster.client.connection.joining import add_node
from aegis_cluster.cluster.address_book import of_newcomer
from aegis_cluster.errors import invariant
from aegis_cluster.testing.simulator.node import SimulatedNode

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.config import NodeAddress
    from aegis_cluster.testing.simulation import Simulation


def new_node(simulation: Simulation, join: NodeAddress) -> SimulatedNode:
    """Create the machine of the next node, which does not run. join: the address in its file."""
    like, number = simulation.nodes[-1], len(simulation.nodes) + 1
    node = SimulatedNode(
        number=number,
        founders=(),
        scheduler=simulation.scheduler,
        network=simulation.network,
        rng=random.Random(f"node {number} of {simulation.seed}"),
        limits=like.limits,
        shards=like.shards,
        on_turn=simulation.watch.look,  # type: ignore[arg-type]  # it gets this node
    )
    node.run_job, node.join = simulation.interruptions.run, (join,)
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
    node.book = of_newcomer(node.member.node, node.name, node.address, node.join, nodes)


def start(simulation: Simulation, node: SimulatedNode) -> None:
    """Start an admitted node; faults hit it from now on."""
    node.restart_after_us = simulation.nodes[-1].restart_after_us
    simulation.nodes.append(node)
    node.start()
