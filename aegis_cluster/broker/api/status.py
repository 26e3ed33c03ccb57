"""Reports the status of a shard and its replicas."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.broker.api.table_sizes import table_sizes
from aegis_cluster.broker.majority import missing_majority, wanted_voters
from aegis_cluster.broker.metadata.initial_members import unregistered_members
from aegis_cluster.broker.replica.expiry import backlog_bytes
from aegis_cluster.broker.replica.replicas import REPLICA_REMOVED
from aegis_cluster.cluster.closing import is_closed
from aegis_cluster.errors import Corruption
from aegis_cluster.ids import NodeId
from aegis_cluster.limits import MIB, OPEN_TRANSACTIONS_PER_PARTITION_MAX
from aegis_cluster.raft.progress import ReplicationState
from aegis_cluster.security.acl.model import ANONYMOUS
from aegis_cluster.wire.messages.records import AskStatus, ReplicaReport, Status

if TYPE_CHECKING:
    from aegis_cluster.broker.api.gateway_watch import GatewayWatch
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.maintenance.compaction import Compaction
    from aegis_cluster.broker.maintenance.scrub import Scrub
    from aegis_cluster.broker.metadata.finalizing import UpgradeFinalizer
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.network.violations import ViolationLog
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.replicas import ReplicaManager
    from aegis_cluster.wire.descriptions import TopicInfo

TAIL_BYTES_MAX: Final = 32 * MIB
"""About the most that one status reads at the ends of logs. The next one goes on with the rest."""


@dataclass(slots=True, eq=False)
class StatusRequests:
    """Answers status requests."""

    env: Environment
    finalizing: UpgradeFinalizer
    violations: ViolationLog
    scrub: Scrub
    compaction: Compaction
    replicas: ReplicaManager
    gateway: GatewayWatch

    def __post_init__(self) -> None:
        self.env.registry.register(handlers={AskStatus: self.handle})

    def handle(self, exchange: Exchange, request: AskStatus) -> None:
        env = self.env
        context = self.env.context
        logs = request.logs if isinstance(request.logs, list) else None
        identity = {
            "cluster_id": context.cluster_id,
            "node": context.me.node,
            "incarnation": context.me.incarnation,
            "name": context.name,
            "shard": context.shard,
            "shards": context.shards,
            "boot_id": context.boot_id,
            "program": versions.PROGRAM,
            # The release whose formats the cluster has irreversibly upgraded to.
            "release": self.finalizing.release,
            "metadata_index": env.metadata.index,
            "violations": self.violations.count,
            "syncs": env.store.rounds.syncs,
            "leader_changes": self.replicas.changes.counts,
            "corruptions": self.replicas.corruptions,
            "scrub": self.scrub.report() if logs is None else None,
            "no_majority": missing_majority(env),
            "machine": context.machine() if logs is None else None,
            # The numbers of entries in the caches and maps in memory.
            "tables": table_sizes(env) if logs is None else None,
            "gateway_tables": self.gateway.tables if logs is None else None,
            "remote_storage": context.remote_storage or None,
            "rules": env.metadata.acls.mode.value,
            "admits_anonymous": not is_closed(env.metadata.release)
            or env.metadata.acls.rules.allows_something(ANONYMOUS),
            "last_backup_ms": env.metadata.last_backup_ms,
            "failed_backups": env.metadata.failed_backups,
            # Users' topics that have lost replicas in a recovery from a lost majority.
            "reduced_topics": len(env.metadata.factors.keys() - env.metadata.own_topics),
            # The nodes that should vote in the metadata log.
            "keepers": wanted_voters(env),
            # The initial members that have never registered.
            "unstarted": [[info.node, info.name] for info in unregistered_members(env)],
            "unlinked": _unlinked(env),
            "states": [[node, state.value] for node, state in sorted(env.metadata.states.items())],
        }
        asked = map(env.partitions.get, sorted(env.partitions if logs is None else set(logs)))
        replicas = list(
            self._reports(
                p for p in asked if p is not None and p.integrity.damage != REPLICA_REMOVED
            )
        )
        linked = sorted({key.node for key in env.links.connected_peers()})
        problems = env.registry.report() if logs is None or env.store.space.is_full else []
        exchange.reply(
            Status(
                identity=identity,
                linked=linked,
                replicas=replicas,
                damaged=problems,
                hidden=[] if logs is None else None,
            )
        )

    def _reports(self, partitions: Iterable[Partition]) -> Iterator[ReplicaReport]:
        tail_bytes = 0
        for partition in partitions:
            report = _replica_status(partition, self.env.now_ms)
            report.compaction = self.compaction.report(partition)
            _add_tiers(report, partition, self.env.topic_of(partition.log_id))
            timeline = partition.applier.timeline
            state = partition.state
            end = report.high_watermark
            is_read = (
                partition.is_ready_leader
                and not partition.is_internal
                and tail_bytes < TAIL_BYTES_MAX
            )
            # Find where the records end, if only transaction markers or removed records follow.
            if is_read and state.may_end_with_marker and timeline.tail[1] != end:
                tail_bytes += min(max(report.bytes or 0, MIB // 16), MIB)
                with suppress(Corruption):  # readers and the scrub deal with it
                    first = timeline.find_removed_end(partition.log, state, end)
                    timeline.tail = (first, end)
            if timeline.tail[0] < timeline.tail[1] == end:
                report.records_end = timeline.tail[0]
            yield report


WRITERS_KEPT_MS = 24 * 3_600_000


def _unlinked(env: Environment) -> list[NodeId]:
    """Return the nodes with a shard that this one needs and does not reach."""
    nodes = env.metadata.nodes
    down = (key for key in env.links.open() if key.node in nodes and not env.links.is_up(key))
    return sorted({key.node for key in down if key.shard < nodes[key.node].shards})


def _replica_status(partition: Partition, now_ms: int) -> ReplicaReport:
    replica = partition.replica
    written = partition.unfenced_writers.items()
    return ReplicaReport(
        group=partition.log_id,
        topic=partition.name.topic,
        partition=partition.name.partition,
        role=replica.role.value,
        serving=partition.is_ready_leader,
        term=replica.term,
        leader=replica.leader.node if replica.leader else NodeId(0),
        commit_index=replica.commit_index,
        applied=partition.applied,
        log_start=partition.log_start_offset,
        high_watermark=partition.high_watermark,
        last_stable=partition.last_stable_offset,
        bytes=partition.log.size,
        voters=[member.node for member in replica.membership.voters],
        incarnations=[member.incarnation for member in replica.membership.voters],
        in_sync=_in_sync(partition),
        lagging=_lagging(partition),
        limits=_limits(partition),
        unfenced_writers=[kind for kind, at_ms in written if now_ms - at_ms < WRITERS_KEPT_MS]
        or None,
    )


def _add_tiers(report: ReplicaReport, partition: Partition, topic: TopicInfo | None) -> None:
    if topic is not None and topic.settings.was_tiered:
        report.local_start = partition.local_start_offset
        report.remote_bytes = partition.state.remote.size
        with suppress(Corruption):  # readers and the scrub deal with it
            report.upload_bytes = backlog_bytes(partition) if topic.settings.is_tiered else 0


def _limits(partition: Partition) -> list[str]:
    """Return the limits at which the partition refuses some writes."""
    state = partition.state
    reached = []
    if len(state.producers.open_transactions) >= OPEN_TRANSACTIONS_PER_PARTITION_MAX:
        reached.append("transactions")
    return reached


def _lagging(partition: Partition) -> list[tuple[NodeId, str, int]]:
    """Return the nodes that do not keep up, each with the reason and the frames that it lacks."""
    replica = partition.replica
    rows: list[tuple[NodeId, str, int]] = []
    for member, progress in replica.progress.items():
        if not progress.keeps_up(replica.commit_index):
            reason = "snapshot" if progress.state is ReplicationState.SNAPSHOT else "behind"
            if progress.link_lost or progress.held:
                reason = "no_link" if progress.link_lost else "disk_full"
            rows.append((member.node, reason, replica.commit_index - progress.matched))
    if partition.leads and replica.durable_index < replica.commit_index:
        rows.append((replica.me.node, "behind", replica.commit_index - replica.durable_index))
    return rows


def _in_sync(partition: Partition) -> list[NodeId]:
    """Return the nodes that keep up with the commit index; empty unless this replica leads."""
    if not partition.leads:
        return []
    replica = partition.replica
    keep_up = [m for m, each in replica.progress.items() if each.keeps_up(replica.commit_index)]
    if replica.durable_index >= replica.commit_index:
        keep_up.append(replica.me)
    return sorted(member.node for member in keep_up)
