"""The metrics of one node, from the reports of its shards."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.admin.status import disk_of, machine_field
from aegis_cluster.http.metrics.text import Metric

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.records import Status


def node_metrics(
    shards: Sequence[Status | None], load: dict[str, Any], stuck_ms: Sequence[int] = ()
) -> Iterator[Metric]:
    """All metrics of a node.

    load: the CPU, memory and disk figures of its machine.
    """
    stuck = Metric("aegis_shard_stuck_seconds", "Time since its loop turned; 0 unless it is stuck.")
    for number, ms in enumerate(stuck_ms):
        stuck.add(ms / 1_000, shard=number)
    yield stuck
    up = Metric("aegis_shard_up", "1 if the shard answers.")
    syncs = Metric("aegis_shard_syncs_total", "Syncs of the shard's journal to disk.", "counter")
    violations = Metric(
        "aegis_shard_violations_total", "Connections closed for breaking the protocol.", "counter"
    )
    changes = Metric(
        "aegis_shard_leader_changes_total", "Leaderships that it has won, by reason.", "counter"
    )
    linked = Metric("aegis_shard_linked_nodes", "Other nodes with which the shard is connected.")
    replicas = Metric("aegis_shard_replicas", "Replicas of the shard, by their role.")
    size = Metric("aegis_shard_log_bytes", "Size of the files of all replicas.")
    problems = Metric("aegis_shard_problems", "Problems that `aegis cluster status` describes.")
    entries = Metric("aegis_shard_table_entries", "Entries of the tables that grow with use.")
    corruptions = Metric(
        "aegis_shard_corruptions_total", "Replicas in which it has found damage.", "counter"
    )
    for number, shard in enumerate(shards):
        up.add(int(shard is not None), shard=number)
        if shard is None:
            continue
        identity = shard.identity
        reports = shard.replicas
        syncs.add(identity.get("syncs", 0), shard=number)
        violations.add(identity.get("violations", 0), shard=number)
        for reason, count in identity.get("leader_changes", {}).items():
            changes.add(count, shard=number, reason=reason)
        linked.add(len(set(shard.linked) - {identity["node"]}), shard=number)
        for role in ("leader", "follower", "learner", "candidate"):
            replicas.add(sum(report.role == role for report in reports), shard=number, role=role)
        size.add(sum(report.bytes or 0 for report in reports), shard=number)
        problems.add(len(shard.damaged), shard=number)
        for table, count in (identity.get("tables") or {}).items():
            entries.add(count, shard=number, table=table)
        corruptions.add(identity.get("corruptions", 0), shard=number)
    yield from (up, syncs, violations, changes, linked, replicas, size, problems, entries)
    yield corruptions
    low = Metric("aegis_node_disk_nearly_full", "1 if its free space is below `disk_warning`.")
    if disk := disk_of(shards):
        low.add(int(disk["is_low"]))
    yield low
    died = Metric("aegis_node_recent_deaths", "Its processes that died in the last day, up to 20.")
    if (deaths := machine_field(shards, "deaths")) is not None:
        for_memory = sum(death["for_memory"] for death in deaths)
        died.add(for_memory, reason="memory")
        died.add(len(deaths) - for_memory, reason="other")
    yield died
    for name, text in (
        ("cpu_percent", "Use of all processors of the machine."),
        ("memory_bytes", "Memory of the machine."),
        ("memory_free_bytes", "Memory that programs can still get."),
        ("disk_bytes", "Size of the disk with the node's data."),
        ("disk_free_bytes", "Free space on the disk with the node's data."),
    ):
        if name in load:
            metric = Metric(f"aegis_node_{name}", text)
            metric.add(load[name])
            yield metric


def gateway_metric(shards: Sequence[Status | None], http: Mapping[str, int]) -> Metric:
    """The sizes of the in-memory tables of a node's gateways. Kafka's gateway reports to the first
    shard.
    """
    metric = Metric("aegis_gateway_table_entries", "Entries of the tables that grow with use.")
    first = shards[0] if shards else None
    kafka = (first.identity.get("gateway_tables") if first else None) or {}
    for gateway, tables in (("kafka", kafka), ("http", http)):
        for table, count in tables.items():
            metric.add(count, gateway=gateway, table=table)
    return metric


def time_metrics(clock_ahead_ms: int | None, expiry: float | None) -> Iterator[Metric]:
    """The metrics of a node's clock and of its certificate, as far as they are known.

    expiry: in seconds since 1970.
    """
    ahead = Metric("aegis_node_clock_ahead_seconds", "Its clock minus the median of the others.")
    if clock_ahead_ms is not None:
        ahead.add(clock_ahead_ms / 1_000)
    expires = Metric(
        "aegis_node_certificate_expiry_timestamp_seconds", "When its TLS certificate expires."
    )
    if expiry is not None:
        expires.add(expiry)
    yield from (ahead, expires)
