"""Reports a shard's partitions and free space to the controller, which plans replica moves.

`LeaderReport` describes a partition that is led here.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING

from aegis_cluster.broker.reconcile.members import is_elsewhere, wanted_members
from aegis_cluster.cluster.moves import listed, name_of
from aegis_cluster.ids import METADATA_LOG, NodeId
from aegis_cluster.wire.messages.moves import (
    ROWS_MAX,
    AskReplicaReport,
    LeaderReport,
    NodeDependency,
    ShardReplicaReport,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.maintenance.leadership import Leadership
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import Member


class LeaderReporter:
    """Reports to the controller the logs that are led here, and what still needs a node."""

    def __init__(self, env: Environment, leadership: Leadership) -> None:
        self._env = env
        self._leadership = leadership
        env.registry.register(peer_handlers={AskReplicaReport: self._answer})

    def _answer(self, exchange: Exchange, request: AskReplicaReport) -> None:
        env = self._env
        partitions = self._env.partitions
        logs = partitions if request.logs is None else request.logs
        asked = (partitions[log_id] for log_id in logs if log_id in partitions)
        led = [self._leader_report(partition) for partition in asked if partition.is_ready_leader]
        chunks = [led[start : start + ROWS_MAX] for start in range(0, len(led), ROWS_MAX)]
        dependencies = [*self._members_among(set(request.leaving))]
        if env.context.me.node in request.drained:
            dependencies += self._leaderships()
        free_bytes = env.store.space.free_bytes - env.store.limits.reserve_bytes
        free_bytes = 0 if env.store.space.is_full else max(0, free_bytes)
        exchange.reply(
            ShardReplicaReport(
                index=env.metadata.index, free_bytes=free_bytes, led=chunks, ties=dependencies
            )
        )

    def _leader_report(self, partition: Partition) -> LeaderReport:
        replica = partition.replica
        table = self._env.metadata
        size = partition.log.size
        if partition.log_id not in table.moves:
            return LeaderReport(partition.log_id, size, self._settled(partition), 0, "")
        voters = replica.membership.voters
        new = [member for member in wanted_members(partition, table) if member not in voters]
        left = sum(round(size * _share_left(partition, member)) for member in new)
        stuck = next(filter(None, (self._why_stuck(partition, member) for member in new)), "")
        return LeaderReport(partition.log_id, size, self._settled(partition), left, stuck)

    def _settled(self, partition: Partition) -> list[Member]:
        """Return the voters, or none while they or the leader are about to change."""
        replica = partition.replica
        is_changing = replica.membership.learners or replica.membership_index > replica.commit_index
        if is_changing or self._leadership.is_about_to_transfer(partition):
            return []
        return list(replica.membership.voters)

    def _why_stuck(self, partition: Partition, member: Member) -> str:
        env = self._env
        progress = partition.replica.progress.get(member)
        name = name_of(env.metadata, member.node)
        if progress is not None and progress.held:
            return f"the disk of {name} is full"
        if progress is not None and not env.links.is_up(
            env.shard_of(member.node, partition.log_id)
        ):
            return (
                f"{name} does not answer {env.context.name}, which leads it; start it, or if it is"
                f" lost, run `aegis node decommission {name}`"
            )
        return ""

    def _members_among(self, nodes: set[NodeId]) -> Iterator[NodeDependency]:
        """Yield for each of these nodes the logs in which it is a member, as far as is known here.

        Followers count, because a log may be between two leaders. Former members do not, for they
        may never hear of a later change.
        """
        env = self._env
        names = defaultdict(list)
        if nodes:
            for log_id, partition in env.partitions.items():
                replica = partition.replica
                is_former = log_id == METADATA_LOG or is_elsewhere(env, log_id)
                if partition.leads or not (is_former or replica.damaged):
                    committed = replica.membership_at(replica.commit_index)
                    members = (*committed.members, *replica.membership.members)
                    for node in nodes.intersection(member.node for member in members):
                        names[node].append(str(partition.name))
        for node, logs in sorted(names.items()):
            yield NodeDependency(node, f"{env.context.name} has it as a member of {listed(logs)}")
        metadata_replica = env.partitions.get(METADATA_LOG)
        # The metadata lists no move for the metadata log itself.
        if metadata_replica is not None and metadata_replica.leads:
            membership = metadata_replica.replica.membership
            for learner in membership.learners:
                if why := self._why_stuck(metadata_replica, learner):
                    for node in sorted(nodes.intersection(v.node for v in membership.voters)):
                        yield NodeDependency(
                            node, f"{metadata_replica.name} needs a new voter first, and {why}"
                        )

    def _leaderships(self) -> list[NodeDependency]:
        env = self._env
        me = self._env.context.me
        led = [
            partition
            for partition in env.partitions.values()
            if partition.leads
            and any(
                voter != me and env.metadata.may_lead(voter.node)
                for voter in partition.replica.membership.voters
            )
        ]
        kept = [str(p.name) for p in led if not self._leadership.is_about_to_transfer(p)]
        if kept and not env.metadata.may_lead(me.node):
            why = f"it leads {listed(kept)}, where no other replica is up, in sync and has room"
            return [NodeDependency(me.node, why)]
        return (
            [NodeDependency(me.node, f"it leads {listed([str(p.name) for p in led])}")]
            if led
            else []
        )


def _share_left(partition: Partition, member: Member) -> float:
    """Return how much of the log's frames a new member lacks."""
    progress = partition.replica.progress.get(member)
    log = partition.log
    if progress is None:
        return 1.0
    lacks = log.last_index - max(progress.matched, partition.copying.get(member, 0))
    return max(0.0, min(1.0, lacks / max(1, log.last_index - log.first_index + 1)))
