"""Moves the leadership of partitions to other nodes.

There are six reasons:
- The disk here is full, so users' partitions move to nodes that have space.
- The disk here is stuck, or far slower than the others. Heartbeats do not show this, yet every
  write waits for it (a *gray failure*).
- The network here loses packets, which delays every write in the same way.
- A node has returned after a failure. Partitions move back to the replica that placement prefers,
  once it has kept up for a while.
- This node is drained or leaves the cluster, or a partition moves.
- An operator is about to stop the node.

The rule it protects: balance never costs availability. The new leader has kept up, and its disk has
space and is not slow. Only if this node can't continue anyway, the most advanced replica is good
enough. Writes to a partition pause for one round trip.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.reconcile.members import preferred_of
from aegis_cluster.broker.replica.check_rotation import StaggeredCheck
from aegis_cluster.wire.messages.moves import Elected, Election, ElectPreferred
from aegis_cluster.wire.messages.records import StepDown, SteppedDown

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.maintenance.disks import Disks
    from aegis_cluster.broker.maintenance.liveness import Liveness
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId, Member

CHECK_EVERY_MS: Final = 1_000
STEADY_MS: Final = 5_000
"""The time for which the preferred replica must have kept up before it becomes the leader."""
SLOW_FOR_MS: Final = 3_000
HANDOVERS_MAX: Final = 20
"""The limit for one check, so that a node does not get hundreds of partitions at once."""
ORDERED_HANDOVERS_MAX: Final = 200
"""The limit on handovers while an operator waits for them."""
STEP_DOWN_MS: Final = 3_000
STOPPING: Final = "it is about to stop"

log = logging.getLogger(__name__)


class Leadership:
    """Moves the leadership of partitions that this shard leads."""

    def __init__(self, env: Environment, disks: Disks, liveness: Liveness) -> None:
        self._env = env
        self._disks = disks
        self._liveness = liveness
        self._rotation = StaggeredCheck(env.partitions)  # visits some of the replicas at each check
        self._steady_since_ms: dict[LogId, int] = {}
        self._slow_since_ms: int | None = None
        self._stepping_down: list[tuple[int, Exchange]] = []
        env.registry.register(
            handlers={StepDown: self.step_down, ElectPreferred: self._elect},
            tick=self.tick,
            jobs=[(CHECK_EVERY_MS, self.rebalance)],
        )

    def rebalance(self) -> None:
        """Move partitions that other nodes should lead."""
        is_full = self._env.store.space.is_full
        is_slow = self._is_slow()
        metadata = self._env.metadata
        is_drained = not metadata.may_lead(self._env.own_peer_key.node)
        left = ORDERED_HANDOVERS_MAX if is_drained or metadata.moves else HANDOVERS_MAX
        is_lossy = self._liveness.is_lossy_here
        if self._disks.is_stuck_here or (is_lossy and not self._env.awaits_backup_cut):
            left = len(self._env.partitions)
        elif self._env.awaits_backup_cut:  # a backup needs stable leaders for a moment
            left = 0
        everyone = is_full or is_slow or is_lossy or is_drained
        also = {*self._steady_since_ms, *metadata.moves}
        for partition in self._rotation.due(everyone=everyone, also=also):
            if not partition.is_ready_leader:
                self._steady_since_ms.pop(partition.log_id, None)
            elif partition.admission.lacks_space:
                self._leave_full_disk(partition)
            elif left and (successor := self._successor(partition, is_slow=is_slow)) is not None:
                left -= 1
                partition.step_aside(successor, self._why(partition, is_slow=is_slow))

    def _why(self, partition: Partition, *, is_slow: bool) -> str:
        """Return the reason for which `_successor` has named another member."""
        metadata = self._env.metadata
        if is_slow:
            return "its disk is stuck" if self._disks.is_stuck_here else "its disk is slow"
        if not metadata.may_lead(self._env.own_peer_key.node):
            return "it is drained"
        if partition.log_id in metadata.moves:
            return "the partition moves"
        if self._liveness.is_lossy_here:
            return "its network loses packets"
        return "the preferred replica has caught up"

    def _leave_full_disk(self, partition: Partition) -> None:
        """Hand over to a voter with space. Without one, this leader must go on to free space."""
        replica = partition.replica
        able = {
            member: progress.matched
            for member, progress in replica.progress.items()
            if member in replica.membership.voters
            and progress.takes_entries
            and not self._disks.is_full(member, partition)
        }
        if able:
            partition.step_aside(max(able, key=able.__getitem__), "its disk is full")

    def _is_slow(self) -> bool:
        """Whether our disk is stuck, or has been slow for a while."""
        now_ms = self._env.now_ms
        disks = self._disks
        if disks.is_stuck_here:
            return True
        if not disks.is_slow_here:
            self._slow_since_ms = None
            return False
        if self._slow_since_ms is None:
            self._slow_since_ms = now_ms
        if now_ms - self._slow_since_ms < SLOW_FOR_MS:
            return False
        log.warning(
            "The disk of this node is slow: a sync takes %s ms here and %s ms elsewhere."
            " Leaderships go to other nodes.",
            disks.sync_ms,
            disks.others_sync_ms,
        )
        self._slow_since_ms = now_ms
        return True

    def _successor(self, partition: Partition, *, is_slow: bool) -> Member | None:
        """Return the member that should lead instead now, or None."""
        log_id = partition.log_id
        me = self._env.context.me
        now_ms = self._env.now_ms
        voters = partition.replica.membership.voters
        metadata = self._env.metadata
        preferred = preferred_of(self._env, log_id) or me
        must_go = is_slow or not metadata.may_lead(me.node)
        is_moving = log_id in metadata.moves
        is_fit = self._may_lead if is_moving else self._leads_well
        if preferred != me and preferred in voters and is_fit(preferred, partition):
            since_ms = self._steady_since_ms.setdefault(log_id, now_ms)
            steady_ms = self._env.context.leader_return_ms or STEADY_MS
            if must_go or is_moving or now_ms - since_ms >= steady_ms:
                return preferred
        else:
            self._steady_since_ms.pop(log_id, None)
        if not must_go and (is_moving or not self._liveness.is_lossy_here):
            return None
        able = [voter for voter in voters if voter != me and self._may_lead(voter, partition)]
        best = [voter for voter in able if self._leads_well(voter, partition)]
        return next(iter(best + able if must_go else best), None)

    def is_about_to_transfer(self, partition: Partition) -> bool:
        """Whether this leader is about to hand over, for a move or because its node is drained."""
        metadata = self._env.metadata
        is_requested = partition.log_id in metadata.moves or not metadata.may_lead(
            self._env.own_peer_key.node
        )
        return is_requested and self._successor(partition, is_slow=False) is not None

    def _may_lead(self, member: Member, partition: Partition) -> bool:
        """Whether a replica can take over at once, and has a disk that is neither full nor slow."""
        return (
            partition.replica.is_caught_up(member)
            and self._env.metadata.may_lead(member.node)
            and not self._disks.is_full(member, partition)
            and not self._disks.is_slow(member, partition)
        )

    def _leads_well(self, member: Member, partition: Partition) -> bool:
        """Whether it may lead, and its network loses no packets."""
        shard = self._env.shard_of(member.node, partition.log_id)
        return self._may_lead(member, partition) and not self._liveness.is_lossy(shard)

    # ---- an operator's elections

    def _elect(self, exchange: Exchange, request: ElectPreferred) -> None:
        exchange.reply(
            Elected(results=[self._hand_to_first(log_id).value for log_id in request.logs])
        )

    def _hand_to_first(self, log_id: LogId) -> Election:
        partition = self._env.partitions.get(log_id)
        replicas = self._env.replicas_of(log_id)
        if partition is None or not partition.is_ready_leader or not replicas:
            return Election.NOT_LED
        first = replicas[0]
        if first == self._env.context.me:
            return Election.LEADS
        is_voter = first in partition.replica.membership.voters
        if not is_voter or not self._leads_well(first, partition):
            return Election.UNABLE
        partition.step_aside(first, "an operator has asked for the preferred replica")
        return Election.HANDED_OVER

    # ---- before an operator stops the node

    def step_down(self, exchange: Exchange, _: StepDown) -> None:
        """Move every leadership to another replica. Replies [number of partitions left]."""
        deadline_ms = self._env.now_ms + min(exchange.wait_ms, STEP_DOWN_MS)
        self._stepping_down.append((deadline_ms, exchange))
        for partition in self._led_with_others():
            partition.step_aside(why=STOPPING)

    def tick(self) -> None:
        """Answer operators once everything has moved, or after the deadline."""
        if not self._stepping_down:
            return
        left = self._led_with_others()
        waiting = []
        for deadline_ms, exchange in self._stepping_down:
            if left and deadline_ms > self._env.now_ms:
                waiting.append((deadline_ms, exchange))
            else:
                exchange.reply(SteppedDown(left=len(left)))
        self._stepping_down = waiting
        if waiting:
            for partition in left:
                partition.step_aside(why=STOPPING)

    def _led_with_others(self) -> list[Partition]:
        return [
            partition
            for partition in self._env.partitions.values()
            if partition.leads and len(partition.replica.membership.voters) > 1
        ]
