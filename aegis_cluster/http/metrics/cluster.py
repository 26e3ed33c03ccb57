"""The metrics of the whole cluster, under the names of kafka_exporter.

Dashboards and alerts for Kafka know these names. Labels are only names of topics and groups, and
numbers of nodes and partitions.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import filterfalse
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.topic_roles import is_internal_topic
from aegis_cluster.client.admin.status import disk_of, last_backup
from aegis_cluster.http.metrics.text import Metric
from aegis_cluster.monitoring.groups import NOT_ASKED
from aegis_cluster.wire.messages.records import REMOTE_PROBLEM

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import StatusSnapshot
    from aegis_cluster.client.publish.delayed import DelayedCount
    from aegis_cluster.monitoring.groups import Groups

NO_LEADER: Final = -1
UNKNOWN_LAG: Final = -1


@dataclass(frozen=True, slots=True)
class ClusterFigures:
    """A cluster at one moment.

    seconds: the time that it took to collect the figures.
    """

    snapshot: StatusSnapshot
    groups: Groups
    seconds: float
    later: tuple[list[DelayedCount], int, float] | None = None
    """The delayed messages by topic, the number of dropped ones, and the time of day; None: not
    known.
    """


def cluster_metrics(cluster: ClusterFigures) -> Iterator[Metric]:
    """All metrics of the cluster."""
    brokers = Metric("kafka_brokers", "Number of nodes that answer.")
    nodes = {node: shards for node, shards in cluster.snapshot.nodes.items() if any(shards)}
    brokers.add(len(nodes))
    members = Metric("aegis_nodes", "Number of nodes that belong to the cluster.")
    members.add(len(cluster.snapshot.nodes))
    info = Metric("kafka_broker_info", "Address of each node; the value is always 1.")
    free = Metric("aegis_disk_free_bytes", "Free space on the disk with a node's data.")
    low = Metric("aegis_disk_nearly_full", "1 if that is below the node's `disk_warning`.")
    full = Metric("aegis_disk_full", "1 if the node takes no messages for lack of space.")
    for node, shards in nodes.items():
        damages = (damage for shard in shards if shard for damage in shard.damaged)
        full.add(int(any(damage.get("about") == "disk" for damage in damages)), node=node.node)
        info.add(1, id=node.node, address=f"{node.host}:{node.base_port}")
        if disk := disk_of(shards):
            free.add(disk["free_bytes"], node=node.node)
            low.add(int(disk["is_low"]), node=node.node)
    yield from (brokers, members, info, free, low, full)
    if backup := last_backup(cluster.snapshot):
        age = Metric("aegis_last_backup_age_seconds", "Time since the cut of the last backup.")
        age.add(backup["age_seconds"])
        yield age
    failed = Metric("aegis_failed_backups", "Backups that have failed since the last good one.")
    failed.add(cluster.snapshot.identity.get("failed_backups", 0))
    yield failed
    yield from _topic_metrics(cluster.snapshot)
    yield from _remote_metrics(cluster.snapshot)
    yield from _group_metrics(cluster.groups)
    if cluster.later is not None:
        yield from _later_metrics(*cluster.later)
    took = Metric("aegis_metrics_collection_seconds", "Time that it took to collect these metrics.")
    took.add(round(cluster.seconds, 4))
    yield took


def _later_metrics(counts: list[DelayedCount], dropped: int, now_s: float) -> Iterator[Metric]:
    messages = Metric("aegis_later_messages", "Number of delayed messages.")
    size = Metric("aegis_later_bytes", "Size of the delayed messages.")
    overdue = Metric("aegis_later_overdue_seconds", "Time since the first one should have arrived.")
    for count in counts:
        messages.add(count.messages, topic=count.topic)
        size.add(count.size, topic=count.topic)
        overdue.add(round(max(0, now_s - count.next_due.timestamp()), 3), topic=count.topic)
    yield from (messages, size, overdue)
    if dropped:
        gone = Metric("aegis_later_dropped_total", "Messages deleted with their topic.", "counter")
        gone.add(dropped)
        yield gone


def _topic_metrics(snapshot: StatusSnapshot) -> Iterator[Metric]:
    partitions = Metric("kafka_topic_partitions", "Number of partitions.")
    prefix = "kafka_topic_partition_"
    end = Metric(f"{prefix}current_offset", "Offset after the last message.")
    oldest = Metric(f"{prefix}oldest_offset", "Offset of the first message that is kept.")
    leader = Metric(f"{prefix}leader", "Number of the node that leads; -1 if there is none.")
    preferred = Metric(f"{prefix}leader_is_preferred", "1 if the first replica leads.")
    replicas = Metric(f"{prefix}replicas", "Number of replicas.")
    in_sync = Metric(f"{prefix}in_sync_replica", "Number of replicas that are in sync.")
    lacking = Metric(f"{prefix}under_replicated_partition", "1 if a replica is not in sync.")
    why = Metric("aegis_replica_out_of_sync", "1 for each replica that is not in sync, with why.")
    for topic in filterfalse(is_internal_topic, snapshot.topics):
        partitions.add(len(snapshot.topics[topic]), topic=topic)
        for partition, row in enumerate(snapshot.topics[topic]):
            labels = {"topic": topic, "partition": partition}
            if bounds := row.bounds:
                end.add(bounds.end, **labels)
                oldest.add(bounds.start, **labels)
            leader.add(row.leader or NO_LEADER, **labels)
            preferred.add(int(row.leader == row.replicas[0]), **labels)
            replicas.add(len(row.replicas), **labels)
            in_sync.add(len(row.in_sync), **labels)
            lacking.add(int(row.is_under_replicated), **labels)
            for node, reason, _ in row.out_of_sync:
                why.add(1, **labels, node=node, reason=reason)
    every = [row for rows in snapshot.topics.values() for row in rows]
    offline = Metric("aegis_offline_partitions", "Partitions without a leader, of all topics.")
    offline.add(sum(row.leader is None for row in every))
    short = Metric("aegis_under_replicated_partitions", "Partitions that lack a replica in sync.")
    short.add(sum(row.is_under_replicated for row in every))
    yield from (offline, short)
    yield from (partitions, end, oldest, leader, preferred, replicas, in_sync, lacking, why)


def _remote_metrics(snapshot: StatusSnapshot) -> Iterator[Metric]:
    failing = Metric("aegis_remote_storage_failing", "1 if a node has a problem with that storage.")
    for node, shards in snapshot.nodes.items():
        problems = (problem for shard in shards if shard for problem in shard.damaged)
        has_problem = any(problem.get("about") == REMOTE_PROBLEM for problem in problems)
        if has_problem or any(shard.identity.get("remote_storage") for shard in shards if shard):
            failing.add(int(has_problem), node=node.node)
    local = Metric("aegis_topic_local_bytes", "Size of one copy of a tiered topic on the nodes.")
    remote = Metric("aegis_topic_remote_bytes", "Size of a topic in remote storage.")
    waiting = Metric("aegis_topic_upload_bytes", "Size of its records that are not uploaded yet.")
    for topic, rows in snapshot.topics.items():
        reports = [row.report for row in rows if row.report and row.report.remote_bytes is not None]
        if len(reports) == len(rows):
            local.add(sum(report.bytes or 0 for report in reports), topic=topic)
            remote.add(sum(report.remote_bytes or 0 for report in reports), topic=topic)
            waiting.add(sum(report.upload_bytes or 0 for report in reports), topic=topic)
    yield from (failing, local, remote, waiting)


def _group_metrics(groups: Groups) -> Iterator[Metric]:
    prefix = "kafka_consumergroup_"
    offset = Metric(f"{prefix}current_offset", "Committed offset; -1 if there is none.")
    lag = Metric(f"{prefix}lag", "Number of messages after the committed offset; -1 if not known.")
    lag_s = Metric(
        "aegis_consumergroup_lag_seconds", "Age of the oldest message that the group has not read."
    )
    offset_sum = Metric(f"{prefix}current_offset_sum", "Sum of the committed offsets of a topic.")
    lag_sum = Metric(f"{prefix}lag_sum", "Sum of the lags of a topic.")
    members = Metric(f"{prefix}members", "Number of members.")
    age = Metric("aegis_consumergroup_offsets_age_seconds", "Time since its offsets were read.")
    unknown = Metric("aegis_consumergroup_lag_unknown", "1 if a lag is not known, with why.")
    listed = Metric("aegis_consumergroups_listed", "0 while groups may be missing here.")
    listed.add(int(groups.unknown is None))
    for name, group in groups.by_name.items():
        if not group.lag.partitions:
            silence = "not_asked" if group.lag.missing == NOT_ASKED else "no_answer"
            unknown.add(1, consumergroup=name, reason="not_committed" if group.type else silence)
        if group.type:
            age.add(round(group.age_s, 3), consumergroup=name)
            members.add(group.members, consumergroup=name)
        for topic, part in group.lag.by_topic().items():
            sums = {"consumergroup": name, "topic": topic}
            for source, row in part.partitions.items():
                labels = {**sums, "partition": source.partition}
                offset.add(row.offset, **labels)
                lag.add(UNKNOWN_LAG if row.lag is None or row.offset < 0 else row.lag, **labels)
                if source in group.lag_s:
                    lag_s.add(round(group.lag_s[source], 3), **labels)
            offset_sum.add(sum(row.offset for row in part.partitions.values()), **sums)
            if (total := part.total) is not None:
                lag_sum.add(total, **sums)
            for reason in sorted({row.reason for row in part.partitions.values()} - {""}):
                unknown.add(1, **sums, reason=reason)
    yield from (offset, lag, lag_s, offset_sum, lag_sum, members, age, unknown, listed)
