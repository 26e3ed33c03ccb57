"""Gives the generated steps of a topology the names under which their state is stored.

These steps are repartitions, and the outputs that send the changes of a materialized table. An
input's `lineage` names the steps that it comes from, and `behind` names those downstream.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import TYPE_CHECKING

from aegis_cluster.errors import TopologyChanged
from aegis_cluster.stream.common.advice import RESET_CAVEAT
from aegis_cluster.stream.deployments.deployment import (
    names_behind,
)
from aegis_cluster.stream.tables.planner import with_snapshot_steps
from aegis_cluster.stream.tables.specs import TableOutput, is_live
from aegis_cluster.stream.topology import BY_KEYS, SINGLE_PARTITION, Topology

if TYPE_CHECKING:
    from aegis_cluster.stream.deployments.deployment import Deployment
    from aegis_cluster.stream.topology import Node


def with_stored_names(
    topology: Topology, stored: Deployment, *, abandoned: Collection[str] = ()
) -> Topology:
    """Return the topology to run in place of a stored one.

    abandoned: repartition topics that it must not use.
    """
    names = {step.name for step in stored.steps}
    # Add the steps that shield streams from CDC snapshots.
    topology = with_snapshot_steps(topology, names)
    return with_stored_topics(_with_stored_outputs(topology, stored), stored, abandoned)


def with_stored_topics(
    topology: Topology, stored: Deployment, abandoned: Collection[str] = ()
) -> Topology:
    """Give each repartition the topic behind which its steps have their state, or an unused one.
    The builder numbers repartitions in order, so a new one would rename those after it."""
    stored_topics = {step.name: step.topic for step in stored.steps if step.topic not in abandoned}
    nodes = list(topology.nodes)
    free = topology.possible_repartitions

    def claim(step: Node) -> int:
        """Return a step's priority for keeping its topic, 0 first.

        Streams need their state most. Of a rebuilt table, only its output has any.
        """
        if step.name not in stored_topics or step.name.rpartition("/")[2].startswith("input-"):
            return 3
        return 0 if not is_live(step.spec) else 1 if isinstance(step.spec, TableOutput) else 2

    steps = {topic: sorted(topology.stateful(topic), key=claim) for topic in topology.repartitions}
    for topic in sorted(steps, key=lambda topic: min(map(claim, steps[topic]), default=3)):
        node = topology.repartitions[topic]
        kind = SINGLE_PARTITION if node.spec.is_single else BY_KEYS
        fitting = [other for other, name in free.items() if name.startswith(kind)]
        found = [
            stored_topics[step.name]
            for step in steps[topic]
            if stored_topics.get(step.name) in fitting
        ]
        found += [unused for unused in fitting if unused not in stored.repartitions]
        if not found:
            raise TopologyChanged(
                f"{topology.application_id} has used up the names for repartition topics. `aegis"
                f" stream reset {topology.application_id}` frees them, and deletes its state."
                f" {RESET_CAVEAT}"
            )
        nodes[node.number] = replace(node, name=free.pop(found[0]))
    return Topology(topology.application_id, tuple(nodes))


def _with_stored_outputs(topology: Topology, stored: Deployment) -> Topology:
    """Give each output the name under which it knows what it has sent, though its table may have
    changed. The name of one behind a repartition also has its table's name."""
    left = {step.name: step.behind for step in stored.steps if step.is_output}
    later = {node.number for topic in topology.repartitions for node in topology.stateful(topic)}
    nodes = list(topology.nodes)
    new = []
    for node in (node for node in topology.nodes if isinstance(node.spec, TableOutput)):
        if found := [name for name in left if node.name in (name, name.rpartition("/")[0])]:
            del left[found[0]]
            nodes[node.number] = replace(node, name=found[0])
        else:
            new.append(node)
    readers = [names_behind(topology, node) if left else () for node in new]
    for node, node_readers in zip(new, readers, strict=True):
        name = f"{node.name}/{node.spec.inputs[0].lineage}" if node.number in later else node.name
        found = [
            old for old, behind in left.items() if behind == node_readers and "/changes" in old
        ]
        is_successor = (
            node_readers and "/changes" in name and len(found) == readers.count(node_readers) == 1
        )
        nodes[node.number] = replace(node, name=found[0] if is_successor else name)
    return Topology(topology.application_id, tuple(nodes))
