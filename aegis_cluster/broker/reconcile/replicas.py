"""Opens and removes the replicas of this shard to match the metadata, and registers the node.

A partition that the metadata places here is opened, and one whose topic was deleted is removed. A
replica on disk that the metadata does not know stays as it is, because the metadata may just be out
of date. If a partition no longer needs its replica here, the log of that replica is deleted.

The rule it protects: a removed replica is never opened again, for it would vote with an empty log.
The metadata on disk may be older than the removal, so nothing is opened until it has caught up.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.changes import ChangeCursor
from aegis_cluster.broker.reconcile.members import has_left, is_elsewhere, is_preferred_leader
from aegis_cluster.broker.replica.check_rotation import StaggeredCheck
from aegis_cluster.cluster.controller import register_node
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import METADATA_LOG, LogId, LogIndex
from aegis_cluster.storage.files.manifest import ManifestEntry
from aegis_cluster.wire.descriptions import node_to_fields
from aegis_cluster.wire.messages.peers import RegisterNode

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.reconcile.snapshot_transfer import SnapshotCopies
    from aegis_cluster.broker.replica.replicas import ReplicaManager
    from aegis_cluster.wire.protocol import Reply

REGISTER_EVERY_MS: Final = 1_000
REGISTER_AGAIN_MS: Final = 100
"""The delay after a refusal. At startup, the controller is often about to be elected."""
REGISTER_TIMEOUT_MS: Final = 2_000
OPENED_AT_ONCE: Final = 64
"""The number of new replicas that are opened together, so that they share their syncs."""
REMOVED_PER_TURN: Final = 4
CHECK_EVERY_MS: Final = 1_000

log = logging.getLogger(__name__)


class ReplicaReconciler:
    """Opens and removes the replicas of one shard, whenever the metadata has changed."""

    def __init__(self, env: Environment, replicas: ReplicaManager, copies: SnapshotCopies) -> None:
        self._env = env
        self._rotation = StaggeredCheck(env.partitions)
        self._replicas = replicas
        self._copies = copies
        self._follower = ChangeCursor()  # a cursor in the metadata's list of changes
        self._newest_index = LogIndex(0)
        self.to_remove: OrderedDict[LogId, None] = OrderedDict()
        self._to_open: OrderedDict[LogId, None] = OrderedDict()
        self._preparing: set[LogId] = set()
        self._refused: dict[LogId, str] = {}
        """Replicas that belong here but can't be stored, with the file system's reason."""
        self._register_at_ms = env.now_ms
        env.registry.register(
            tick=self.tick, jobs=[(CHECK_EVERY_MS, self.delete_removed)], report=self.report
        )

    # ---- replicas

    def reconcile(self, *, is_fresh: bool) -> None:
        """Find the replicas to open and to remove. `turn` then removes a few at a time.

        is_fresh: whether this shard has caught up with the cluster's metadata.
        """
        if not is_fresh:
            return
        table = self._env.metadata
        self._newest_index = max(self._newest_index, table.index)
        changed = self._follower.take(table.changed_logs)
        if changed is None:
            changed = sorted({*table.logs(), *self._env.partitions, *self._to_open, *self._refused})
        self._plan(changed)

    def _plan(self, logs: Iterable[LogId]) -> None:
        """Decide anew for these logs."""
        for log_id in logs:
            if self._is_missing(log_id):
                self._to_open[log_id] = None
                continue
            self._to_open.pop(log_id, None)
            if self._is_gone(log_id):
                self._refused.pop(log_id, None)
                if log_id in self._env.partitions:
                    self.to_remove[log_id] = None
        self._prepare()

    def turn(self) -> None:
        """Remove a few replicas of deleted topics, so that heartbeats are not delayed."""
        for _ in range(min(REMOVED_PER_TURN, len(self.to_remove))):
            log_id, _ = self.to_remove.popitem(last=False)
            if log_id in self._env.partitions:
                log.info("Removing the replica of a deleted topic, log %s.", log_id)
                self._replicas.remove(log_id)

    def waiting(self) -> int:
        """Return how many replicas belong here but are not open yet."""
        return len(self._to_open) + len(self._preparing)

    def report(self) -> list[dict[str, Any]]:
        """Return the replicas that can't be stored here, for a status answer."""
        problems = []
        for log_id, reason in self._refused.items():
            topic = self._env.topic_of(log_id)
            if topic is not None:
                why = f"it cannot be stored on this node: {reason}"
                problems.append({"group": log_id, "topic": topic.name, "why": why})
        return problems

    def _belongs_here(self, log_id: LogId) -> bool:
        context = self._env.context
        return log_id % context.shards == context.shard

    def _is_gone(self, log_id: LogId) -> bool:
        """Whether the log's topic was deleted."""
        table = self._env.metadata
        return METADATA_LOG < log_id < table.next_log_id and table.partition_of(log_id) is None

    def delete_removed(self) -> None:
        """Delete the logs of replicas that know of their removal, such as a leader that removed
        itself.

        Other removed replicas are notified by the leader, which they may have to look for.
        """
        for partition in self._rotation.due():
            replica = partition.replica
            if replica.damaged or replica.leader is not None:
                continue
            is_final = replica.membership_index <= replica.commit_index
            if is_final and has_left(self._env, partition, replica.membership):
                self._copies.drop_log(partition, replica.membership)
            elif is_elsewhere(self._env, partition.log_id):
                partition.ask_if_removed(self._env.replicas_of(partition.log_id))

    def _is_missing(self, log_id: LogId) -> bool:
        """Whether a replica of the log belongs here but is not open.

        A new log needs a majority of its initial members to start, so initial members count even if
        they are no longer in the placement.
        """
        env = self._env
        if log_id in env.partitions or log_id in self._preparing or log_id in self._refused:
            return False
        me = env.context.me
        replicas = env.replicas_of(log_id)
        if not replicas or not self._belongs_here(log_id):
            return False
        return me in replicas or me in env.metadata.initial_members_of(log_id)

    def _prepare(self) -> None:
        """Prepare the directories of the next replicas in a helper thread."""
        store = self._env.store
        table = self._env.metadata
        if self._preparing or not self._to_open or store.space.is_exhausted:
            return
        if table.index < self._newest_index:  # while damaged metadata is read again
            return
        entries: list[ManifestEntry] = []
        while self._to_open and len(entries) < OPENED_AT_ONCE:
            log_id, _ = self._to_open.popitem(last=False)
            placed = table.partition_of(log_id)
            if placed is not None and self._is_missing(log_id):
                name = placed[0].name
                number = placed[1].partition
                entries.append(
                    ManifestEntry(log_id, name, number, table.initial_members_of(log_id))
                )
        if not entries:
            return
        self._preparing = {entry.log_id for entry in entries}

        def done(refused: dict[LogId, str]) -> None:
            self._preparing = set()
            self._refused |= refused
            for reason in refused.values():
                log.error("A replica cannot be stored on this node: %s", reason)
            self._open([entry for entry in entries if entry.log_id not in refused])

        self._env.transport.run_in_thread(lambda: store.prepare_logs(entries), done)

    def _open(self, entries: list[ManifestEntry]) -> None:
        for entry in entries:
            partition = self._replicas.start(entry)
            if is_preferred_leader(self._env, partition):
                self._replicas.campaigns.want(partition)
            partition.due()  # schedules the replica's next step
        self._plan([entry.log_id for entry in entries])  # they may have been deleted meanwhile

    # ---- registration

    def tick(self) -> None:
        """Register this node again until the metadata describes it correctly."""
        env = self._env
        self._prepare()  # new replicas may have waited for space on the disk
        if env.context.shard != 0 or env.now_ms < self._register_at_ms:
            return
        self._register_at_ms = env.now_ms + REGISTER_EVERY_MS
        if env.context.me.node in env.metadata.removed:
            return
        change = register_node(env.metadata, env.context.node_info)
        if change is not None:
            request = RegisterNode(node_to_fields(change.info))
            env.call_controller(request, self._registered, wait_ms=REGISTER_TIMEOUT_MS)

    def _registered(self, reply: Reply | AegisError) -> None:
        if isinstance(reply, AegisError):
            self._register_at_ms = self._env.now_ms + REGISTER_AGAIN_MS
            log.debug("Registering this node failed, trying again: %s", reply)
