"""Changes the members of partitions, one step at a time, to those that the metadata wants.

A node with an empty disk returns as a new member. It registers, and the metadata names it in place
of the old one. The leader of each affected partition then adds it as a learner, waits until it has
caught up, removes the old member, and makes the new one a voter. In this order, no change needs
more live voters than the previous one. `__cluster/0` is not in the metadata table, so its members
follow the registered nodes; see `cluster.internal_logs`.

The rule it protects: a member only counts towards a majority after it has caught up, and there is
one change at a time. If a majority of disks is lost, no leader is elected and nothing is changed or
deleted. The problem is reported, and an operator decides (`broker/recovery`).
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.changes import ChangeCursor
from aegis_cluster.broker.replica.check_rotation import StaggeredCheck
from aegis_cluster.cluster.internal_logs import is_left_out, metadata_members
from aegis_cluster.errors import Refused
from aegis_cluster.ids import METADATA_LOG, LogId, LogIndex, Member
from aegis_cluster.raft.quorum import quorum_size

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import NodeId
    from aegis_cluster.raft.voters import Membership

EVERY_MS: Final = 250
CHECK_EVERY_MS: Final = 1_000
"""The interval of checks for partitions without a known problem."""
UNREGISTERED_MS: Final = 10_000
"""A node reports that it is not registered after this time."""


log = logging.getLogger(__name__)


def next_step(
    now: Membership,
    wanted: Collection[Member],
    *,
    gone: Collection[Member] = (),
    caught_up: Collection[Member] = (),
    silent: Collection[Member] = (),
) -> Membership | None:
    """Return the next single change towards these voters, or None if there is nothing to do now.

    gone: members whose node has a new data directory.
    silent: voters that do not answer; of those that leave they go first, or the others might be no
        majority.

    Members that are gone are removed before their successor becomes a voter. If the successor came
    first, there would be four voters, and all three live ones would be needed until the removal is
    committed. But they are only removed once it has caught up, or the log could remain at two.
    """
    for member in sorted(wanted):
        if member not in now.members:
            return now.with_learner(member)
    leaving = [member for member in now.voters if member not in wanted]
    leaving.sort(key=lambda member: member not in silent)
    dead = [member for member in leaving if member in gone]
    for member in now.learners:
        if member not in wanted:
            return now.without(member)
        if member in caught_up:
            return now.without(dead[0]) if dead else now.with_voter(member)
    return now.without(leaving[0]) if leaving and not now.learners else None


def wanted_members(partition: Partition, table: MetadataTable) -> list[Member]:
    """Return the members that the partition should have according to the metadata."""
    if partition.log_id == METADATA_LOG:
        return metadata_members(partition.replica.membership.members, table)
    _, info = table.partition_of(partition.log_id) or (None, None)
    return list(info.replicas if info else partition.replica.membership.voters)


def is_elsewhere(env: Environment, log_id: LogId) -> bool:
    """Whether the metadata places the partition only on other nodes.

    The log may still need the local replica until its members have changed.
    """
    if log_id == METADATA_LOG:
        return is_left_out(env.metadata, env.context.me.node)
    replicas = env.replicas_of(log_id)
    # By node: a disk that has gone back in time keeps its logs until it is a member again.
    return bool(replicas) and all(member.node != env.own_peer_key.node for member in replicas)


def has_left(env: Environment, partition: Partition, members: Membership) -> bool:
    """Whether the log no longer needs the local replica.

    members: the last committed ones.
    """
    return is_elsewhere(env, partition.log_id) and env.context.me not in members.members


def preferred_of(env: Environment, log_id: LogId) -> Member | None:
    """Return the first replica whose node is neither drained nor leaving."""
    table = env.metadata
    return next((member for member in env.replicas_of(log_id) if table.may_lead(member.node)), None)


def is_preferred_leader(env: Environment, partition: Partition) -> bool:
    """Whether this node should lead the partition by placement."""
    return preferred_of(env, partition.log_id) == env.context.me


def is_first_successor(env: Environment, partition: Partition, lost: Member) -> bool:
    """Whether this node is the first to start an election after a leader is lost.

    If all nodes did so at once, they would split the votes of hundreds of partitions.
    """
    others = [member for member in env.replicas_of(partition.log_id) if member != lost]
    others.sort(key=lambda member: not env.metadata.may_lead(member.node))
    return others[:1] == [env.context.me]


class MemberReconciler:
    """Changes the members of the partitions that this shard leads."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._rotation = StaggeredCheck(env.partitions)
        self._next_check_ms = env.now_ms
        self._seen_index = LogIndex(0)
        self._follower = ChangeCursor()  # a cursor in the metadata's list of changes
        self._moving: set[LogId] = set()
        """Partitions whose members are being changed."""
        self._unregistered_ms = 0
        """Counts only time in which the shard's loop ran, because a start may take long."""
        self._logged: dict[LogId, str] = {}
        env.registry.register(jobs=[(EVERY_MS, self.tick)], report=self.report)

    def tick(self) -> None:
        """Propose the next change of each partition, and report problems that can't be repaired."""
        env = self._env
        partitions = env.partitions
        self._unregistered_ms = 0 if self._is_registered else self._unregistered_ms + EVERY_MS
        changed = self._follower.take(env.metadata.changed_logs)
        urgent = {*self._moving, *(changed or ())}
        if env.metadata.index != self._seen_index:
            self._seen_index = env.metadata.index
            urgent.add(METADATA_LOG)  # its members follow the nodes
        if env.now_ms < self._next_check_ms and changed is not None:
            looked_at = [partitions[log_id] for log_id in sorted(urgent) if log_id in partitions]
        else:
            self._next_check_ms = env.now_ms + CHECK_EVERY_MS
            urgent.update(self._logged, env.metadata.moves)  # a move may have a new leader here
            looked_at = self._rotation.due(everyone=changed is None, also=urgent)
            self._log_problems(looked_at)
        self._moving = {
            partition.log_id
            for partition in looked_at
            if partition.is_ready_leader and self._repair(partition)
        }

    def _repair(self, partition: Partition) -> bool:
        """Propose the next change if possible. Returns whether the members still differ."""
        replica = partition.replica
        now = replica.membership
        wanted = wanted_members(partition, self._env.metadata)
        if not now.learners and set(now.voters) == set(wanted):
            return False
        following = next_step(
            now,
            wanted,
            gone=[member for member in now.voters if self._is_replaced(member)],
            caught_up=[member for member in now.learners if replica.is_caught_up(member)],
            silent=[member for member in now.voters if not self._answers(member, partition)],
        )
        if following is None or self._hands_over(partition, following):
            return True
        with suppress(Refused):  # not yet: an earlier change or a learner is not ready
            partition.change_membership(following)
            log.info(
                "Members of %s: voters %s, learners %s.",
                partition.name,
                _names(following.voters),
                _names(following.learners),
            )
        return True

    def _answers(self, member: Member, partition: Partition) -> bool:
        env = self._env
        key = env.shard_of(member.node, partition.log_id)
        return key == env.own_peer_key or env.links.is_up(key)

    def _hands_over(self, partition: Partition, following: Membership) -> bool:
        """Leave it to a successor to remove this leader in a move. Writes then wait for one round
        trip, and none is left in doubt."""
        env = self._env
        replica = partition.replica
        if env.context.me in following.voters or partition.log_id not in env.metadata.moves:
            return False
        for member in env.replicas_of(partition.log_id):
            is_able = replica.is_caught_up(member) and replica.progress[member].takes_entries
            if is_able and member in following.voters:
                if not env.awaits_backup_cut:  # a backup needs stable leaders for a moment
                    partition.step_aside(member, "its replica moves to another node")
                return True
        return False

    def _is_replaced(self, member: Member) -> bool:
        """Whether the member's node is registered with a new data directory."""
        known = self._env.metadata.nodes.get(member.node)
        return known is not None and known.incarnation != member.incarnation

    # ---- problems that can't be repaired

    def report(self) -> list[dict[str, Any]]:
        """Return the partitions that have lost too many disks, for a status answer."""
        problems = self._problems(self._env.partitions.values())
        return [
            {"group": log_id, "topic": topic, "about": "partition", "why": why}
            for log_id, (topic, why) in sorted(problems.items())
        ]

    def _log_problems(self, partitions: Iterable[Partition]) -> None:
        problems = {log_id: why for log_id, (_, why) in self._problems(partitions).items()}
        for log_id, why in problems.items():
            if self._logged.get(log_id) != why:
                log.error("%s", why)
        self._logged = problems

    def _problems(self, partitions: Iterable[Partition]) -> dict[LogId, tuple[str, str]]:
        links = self._env.links
        answering = {key.node: links.incarnations(key.node) for key in links.connected_peers()}
        problems = {
            partition.log_id: (partition.name.topic, why)
            for partition in partitions
            if (why := _why_stuck(partition, answering)) is not None
            and not is_elsewhere(self._env, partition.log_id)
        }
        unregistered = self._why_unregistered()
        if unregistered is not None:
            problems.setdefault(METADATA_LOG, ("__cluster", unregistered))
        return problems | self._lost_with_our_disk()

    @property
    def _is_registered(self) -> bool:
        me = self._env.context.me
        known = self._env.metadata.nodes.get(me.node)
        return me.node in self._env.metadata.removed or (known is not None and known.member == me)

    def _why_unregistered(self) -> str | None:
        if self._is_registered or self._unregistered_ms < UNREGISTERED_MS:
            return None
        node = self._env.context.me.node
        return (
            f"Node {node} waits to join the cluster: no leader of __cluster/0 has registered"
            " it. A majority of the nodes that hold the cluster's metadata must run, with the data"
            " directories that they had."
        )

    def _lost_with_our_disk(self) -> dict[LogId, tuple[str, str]]:
        """Return the partitions whose only replica was in an older data directory of this node."""
        me = self._env.context.me
        table = self._env.metadata
        if not any(member.node == me.node and member != me for member in table.replica_counts):
            return {}
        return {
            placed.log_id: (
                topic,
                f"{topic}/{placed.partition} had its only replica in an earlier data directory of"
                f" node {me.node}. Give the node that directory back, or"
                + self._recovery_advice(f"{topic}/{placed.partition}"),
            )
            for topic, info in table.topics.items()
            for placed in info.partitions
            if len(placed.replicas) == 1
            and placed.replicas[0].node == me.node
            and placed.replicas[0] != me
        }

    def _recovery_advice(self, name: str) -> str:
        if self._env.context.has_gone_back:
            return f" continue from its older copy with `aegis partition recover {name}`."
        return f" let it begin again with `aegis partition recover {name} --allow-empty`."


def _why_stuck(partition: Partition, answering: Mapping[NodeId, set[str]]) -> str | None:
    """Return why a partition can't get a leader, if a majority of its voters' disks is lost.

    answering: the incarnations of each node's shards that answer us.
    """
    if partition.replica.conflict is not None:
        return _about_conflict(partition)
    if partition.replica.leader is not None:
        return None
    if partition.replica.predates_forced_recovery:
        return (
            f"{partition.name} waits for the replica that a recovery has chosen. If that is lost"
            " too, or the command has died, run `aegis cluster recover` again."
        )
    voters = partition.replica.membership.voters
    gone = [
        voter
        for voter in voters
        if voter.node in answering and voter.incarnation not in answering[voter.node]
    ]
    if len(voters) - len(gone) >= quorum_size(len(voters)) or partition.integrity.is_alone:
        return None
    return (
        f"{partition.name} has no leader and cannot get one: {len(gone)} of its {len(voters)}"
        f" voters came back with empty data directories (nodes {_names(gone)}), or with old copies."
        " What this node holds is kept. Give those nodes their old data directories back, or"
        f" continue without them: `{_recovery_of(partition)}` says whether anything is lost by"
        " that, and asks."
    )


def _about_conflict(partition: Partition) -> str:
    return (
        f"{partition.name} has two histories. This replica has committed records, up to offset"
        f" {partition.log.end_offset}, that its leader lacks: a disk has gone back in time, and has"
        " voted while this node was away. The replica keeps its records, and is stopped."
        f" `{_recovery_of(partition)}` continues from this replica and discards what was written"
        " elsewhere since. To keep that instead, stop this node, empty its disk, and then recover."
    )


def _recovery_of(partition: Partition) -> str:
    if partition.is_internal:
        return "aegis cluster recover"
    return f"aegis partition recover {partition.name}"


def _names(members: Collection[Member]) -> str:
    return ", ".join(str(member.node) for member in members) or "none"
