"""The operator's view of a simulated cluster, and the operator's requests.

The idea: a correct cluster survives the loss of one member's data only while all others have
theirs, so the fault injector asks here before it wipes a disk. Replicas are moved through the
controller, as an operator does it.

The rule it protects: nothing is decided here. The cluster may refuse a request, or carry it out
late or never.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from aegis_cluster.broker.reconcile.members import wanted_members
from aegis_cluster.cluster.controller import assign_replicas
from aegis_cluster.ids import METADATA_LOG, NodeId, is_internal_topic

if TYPE_CHECKING:
    import random

    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.shard import Shard
    from aegis_cluster.ids import LogId
    from aegis_cluster.testing.load.clients import LoadTopic
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.wire.descriptions import TopicInfo

REPLICAS_MIN = 2
"""Moves leave at least this number of replicas, since a single one could not be copied
elsewhere."""

WIPE_VOTERS_MIN = 3


class Operations:
    """One cluster, seen from outside."""

    def __init__(self, nodes: Sequence[SimulatedNode], topic: LoadTopic) -> None:
        self._nodes = nodes
        self._topic = topic
        self._known: Mapping[str, TopicInfo] = {}

    def _topics(self) -> Mapping[str, TopicInfo]:
        """All topics, internal ones included, as the controller knows them or knew them last."""
        controller = self.controller()
        if controller is not None:
            self._known = dict(controller.table.topics)
        return self._known

    @property
    def log_ids(self) -> list[LogId]:
        """The metadata log and the logs of all topics."""
        logs = [placed.log_id for info in self._topics().values() for placed in info.partitions]
        return [METADATA_LOG, *sorted(logs)]

    def coordinators(self) -> list[Partition]:
        """The leaders of all partitions of internal topics, which coordinate groups and
        transactions."""
        internal = [info for name, info in self._topics().items() if is_internal_topic(name)]
        leaders = [self.leader(placed.log_id) for info in internal for placed in info.partitions]
        return [leader for leader in leaders if leader is not None]

    def coordinating_nodes(self) -> list[SimulatedNode]:
        """The nodes of these leaders; a node is listed once for each partition that it leads."""
        return [self._nodes[coordinator.replica.me.node - 1] for coordinator in self.coordinators()]

    def leader(self, log_id: LogId) -> Partition | None:
        """The serving leader with the newest term."""
        replicas = [p for node in self._nodes if (p := node.partition(log_id)) is not None]
        serving = [partition for partition in replicas if partition.is_ready_leader]
        return max(serving, key=lambda partition: partition.replica.term, default=None)

    def controller(self) -> Shard | None:
        """The shard that leads the metadata log."""
        leader = self.leader(METADATA_LOG)
        for node in self._nodes:
            for shard in node.running():
                if shard.manager.partitions.get(METADATA_LOG) is leader is not None:
                    return shard
        return None

    def is_whole(self) -> bool:
        """Whether every log has exactly its wanted members, and all of them are intact."""
        controller = self.controller()
        return controller is not None and all(
            self._is_whole(log_id, controller) for log_id in self.log_ids
        )

    def survives_loss_of(self, node: SimulatedNode) -> bool:
        """Whether the cluster is whole, and every log of this node has enough voters without it.

        A change of voters must be committed, since only the leader may know it before.
        """
        replicas = [leader.replica for log_id in self.log_ids if (leader := self.leader(log_id))]
        return self.is_whole() and all(
            replica.membership_at(replica.commit_index) == replica.membership
            and len(replica.membership.voters) >= WIPE_VOTERS_MIN
            for replica in replicas
            if node.member in replica.membership.voters
        )

    def _is_whole(self, log_id: LogId, controller: Shard) -> bool:
        leader = self.leader(log_id)
        if leader is None:
            return False
        membership = leader.replica.membership
        wanted = wanted_members(leader, controller.table)
        return (
            not membership.learners
            and set(membership.voters) == set(wanted)
            and all(self._is_well(log_id, number) for number in membership.voters)
        )

    def _is_well(self, log_id: LogId, voter: Any) -> bool:
        node = self._nodes[voter.node - 1]
        partition = node.partition(log_id)
        return (
            node.member == voter
            and partition is not None
            and partition.integrity.damage is None
            and not partition.replica.damaged
        )

    def members(self, log_id: LogId) -> list[Partition]:
        """The open replicas of the present members; a move may leave others."""
        leader = self.leader(log_id)
        if leader is None:
            return []
        members = leader.replica.membership.members
        replicas = [node.partition(log_id) for node in self._nodes if node.member in members]
        return [partition for partition in replicas if partition is not None]

    def move_one(self, rng: random.Random) -> str:
        """Ask to add, remove or move one replica; return what was asked for."""
        controller = self.controller()
        partition = rng.randrange(len(self._topic.log_ids))
        located = controller and controller.table.partition_of(self._topic.log_ids[partition])
        if controller is None or not located:
            return "nobody to ask"
        nodes = [member.node for member in located[1].replicas]
        wanted = self._other_nodes(nodes, rng)
        name = self._topic.name
        submit = controller.controller
        if submit is not None:
            submit.submit(
                lambda table: assign_replicas(table, topic=name, partition=partition, nodes=wanted),
                lambda _result, _index: None,
            )
        return f"partition {partition}: {nodes} -> {wanted}"

    def _other_nodes(self, nodes: list[NodeId], rng: random.Random) -> list[NodeId]:
        others = [NodeId(n.number) for n in self._nodes if n.number not in nodes]
        kinds = ["turn"]
        if others:
            kinds += ["add", "swap", "swap"]
        if len(nodes) > REPLICAS_MIN:
            kinds += ["remove"]
        kind = rng.choice(kinds)
        kept = list(nodes)
        if kind in ("remove", "swap"):
            kept.remove(rng.choice(kept))
        if kind in ("add", "swap"):
            kept.insert(rng.randint(0, len(kept)), rng.choice(others))
        return kept if kind != "turn" else kept[1:] + kept[:1]
