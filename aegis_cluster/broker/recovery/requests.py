"""Stores an operator's decision to recover logs that have lost their majority.

Afterwards, topics regrow to their earlier replication factors. If the metadata log `__cluster` has
lost its majority too, this shard replaces its replica of that log by a snapshot in which it is the
only voter. The snapshot's index is far beyond the old log. So other replicas, readers and clients
take it for newer metadata, however far they had followed the lost nodes.

The rule it protects: the snapshot is one file, so a crash leaves the whole decision or none of it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.metadata.requests import reply_with_log_index
from aegis_cluster.broker.metadata.state_machine import MetadataStateMachine
from aegis_cluster.broker.recovery.inventory import is_incomplete, is_intact, whole_table
from aegis_cluster.broker.replica.snapshots import ReceivedSnapshot, SnapshotTransferHeader
from aegis_cluster.broker.replica.state import PartitionState
from aegis_cluster.cluster import recovery
from aegis_cluster.errors import DiskFull, NotReady, Refused
from aegis_cluster.ids import METADATA_LOG, METADATA_TOPIC, RecordOffset, TopicPartition, is_leap
from aegis_cluster.raft.voters import Membership
from aegis_cluster.storage.files.snapshot import encode_slice
from aegis_cluster.wire.messages.records import MetadataChanged
from aegis_cluster.wire.messages.recovery import RecoverLogs

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.reconcile.snapshot_transfer import SnapshotCopies
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.replicas import ReplicaManager
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.storage.journal.tickets import PendingSnapshot
    from aegis_cluster.wire.messages.recovery import NewStart

REGROW_EVERY_MS: Final = 1_000
_AGAIN: Final = "Nothing was changed; run the command again."

log = logging.getLogger(__name__)


class RecoveryRequests:
    """Handles `RecoverLogs`."""

    def __init__(
        self,
        env: Environment,
        controller: Controller,
        replicas: ReplicaManager,
        copies: SnapshotCopies,
    ) -> None:
        self._env = env
        self._controller = controller
        self._replicas = replicas
        self._copies = copies
        self._is_starting = False
        self._once_durable: Callable[[], None] | None = None
        env.registry.register(
            handlers={RecoverLogs: self._recover},
            tick=self._tick,
            jobs=[(REGROW_EVERY_MS, self._regrow)],
        )

    def _recover(self, exchange: Exchange, request: RecoverLogs) -> None:
        if request.start is not None:
            self._start(exchange, request, request.start)
            return
        now_ms = self._replicas.clock.wall_ms()
        command = recovery.recover(self._env.metadata, request.choices, now_ms)
        if command:
            for log_id, *_ in command.recoveries:
                partition = self._env.partitions.get(log_id)
                if partition is not None and not partition.replica.lacks_leader:
                    raise Refused(f"{partition.name} has a leader again. {_AGAIN}")
        self._controller.submit(
            lambda table: command and recovery.recover(table, request.choices, now_ms),
            reply_with_log_index(exchange),
        )

    def _regrow(self) -> None:
        env = self._env
        if env.metadata.factors and env.controller == env.own_peer_key:
            down = env.unreachable_or_full_nodes()
            for name in list(env.metadata.factors):
                decide = partial(recovery.restore_replication, name=name, down=down)
                self._controller.submit(decide, lambda *_: None)

    # ---- without a controller

    def _start(self, exchange: Exchange, request: RecoverLogs, start: NewStart) -> None:
        env = self._env
        me = self._env.context.me
        if self._is_starting:
            raise NotReady("This node is recovering the cluster's metadata already.")
        partition = env.partitions.get(METADATA_LOG)
        if partition is not None and partition.log.last_term >= start.term:
            exchange.reply(MetadataChanged(index=env.metadata.index))  # a repeat
            return
        old = whole_table(env)
        self._check(partition, old, start)
        now_ms = self._replicas.clock.wall_ms()
        table = recovery.new_start(
            old, request.choices, me=me, given_up=start.given_up, now_ms=now_ms
        )
        if partition is None:
            name = TopicPartition(METADATA_TOPIC, 0)
            partition = self._replicas.create(METADATA_LOG, name, (me,))
        partition.replica.fence(start.term)  # no log may have a later term than its replica
        partition.due()
        self._is_starting = True
        self._once_durable = partial(self._write, exchange, partition, table, start)

    def _check(self, partition: Partition | None, old: MetadataTable, start: NewStart) -> None:
        """Raise `Refused` unless all is as it was when the operator was asked."""
        env = self._env
        linked = {key.node for key in (*env.links.connected_peers(), env.own_peer_key)}
        if running := linked & old.nodes.keys() & {*start.given_up}:
            node = min(running)
            raise Refused(
                f"{old.nodes[node].name} runs and has a link to {env.context.name}, so it is not"
                " removed. Nothing was changed; see that the command can reach it, too."
            )
        if partition is not None and not partition.replica.lacks_leader:
            raise Refused(f"The cluster has a controller again. {_AGAIN}")
        known = old.nodes.get(env.own_peer_key.node)
        is_fit = (
            env.own_peer_key.shard == 0 and known is not None and known.member == env.context.me
        )
        if partition is not None:
            replica = partition.replica
            # A recovery's term is a leap: far above any that elections reach.
            is_later = replica.term <= start.term and is_leap(replica.log.last_term, start.term)
            is_fit = is_fit and self._is_usable(partition) and is_later
        if not is_fit or old.index != start.index:
            raise Refused(f"The metadata of {env.context.name} is not as it was. {_AGAIN}")

    def _is_usable(self, partition: Partition) -> bool:
        return is_intact(partition) or (is_incomplete(partition) and self._env.has(partition))

    def _tick(self) -> None:
        write = self._once_durable
        partition = self._env.partitions.get(METADATA_LOG)
        if write and partition and not (partition.has_unfinished or partition.replica.has_effects):
            self._once_durable = None
            write()

    def _write(
        self, exchange: Exchange, partition: Partition, table: MetadataTable, start: NewStart
    ) -> None:
        copied = _snapshot(partition, table, start)

        def written(ticket: PendingSnapshot | None) -> None:
            self._is_starting = False
            replica = partition.replica
            if ticket is None:
                exchange.refuse(DiskFull(f"The disk of {self._env.context.name} is full. {_AGAIN}"))
            elif not self._is_usable(partition) or replica.term != start.term or replica.leader:
                exchange.refuse(Refused(f"The cluster has changed meanwhile. {_AGAIN}"))
            else:
                log.warning(
                    "The cluster's metadata continues from this node alone, as an operator has"
                    " decided. These nodes are removed: %s.",
                    ", ".join(map(str, start.given_up)) or "none",
                )
                if is_intact(partition):
                    partition.begin_anew(copied, ticket)
                else:
                    self._env.store.snapshots.install(ticket, rebuild=True)
                    self._replicas.wait_for_round(self._replicas.reopen(METADATA_LOG))
                exchange.reply(MetadataChanged(index=table.index))

        self._copies.write(METADATA_LOG, copied, written, rebuilding=False)


def _snapshot(partition: Partition, table: MetadataTable, start: NewStart) -> ReceivedSnapshot:
    state_machine = MetadataStateMachine()
    me = partition.replica.me
    state_machine.table = table
    loader = partition.state.loader()
    blocks = []
    for number, data in enumerate(PartitionState(state_machine).slices()):
        loader.add(data)
        blocks.append(encode_slice(METADATA_LOG, number, data))
    index = table.index
    offset = RecordOffset(table.index)
    members = Membership.of([me], {*start.followers} - {me})
    point = index, start.term, partition.log.last_chain, offset
    marks = partition.time.marks_to(index)
    package = SnapshotTransferHeader(*point, index, partition.time.now(), offset, members, marks)
    return ReceivedSnapshot(package, blocks, loader, index)
