"""Judges the partitions in the status of a cluster."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from aegis_cluster.client.admin.status_snapshot import REASONS
from aegis_cluster.monitoring.explain.findings import join_names

type Topic = dict[str, Any]
type Partition = dict[str, Any]


def holders(partition: Partition) -> set[str]:
    """The replicas that are in sync, or that only the other nodes reach and don't call behind."""
    return {*partition["in_sync"], *partition.get("unreached", ())}


def is_behind(partition: Partition) -> bool:
    """Whether it has a leader, and too few replicas in sync with it. During a move, the one that
    leaves stands in for its successor."""
    is_short = len(holders(partition)) < len(partition["replicas"])
    return partition["leader"] is not None and is_short


def is_led_elsewhere(partition: Partition) -> bool:
    """Whether it has a leader that this machine cannot reach."""
    return partition["leader"] in partition.get("unreached", ())


def why_behind(partitions: Iterable[Partition]) -> str:
    """The reasons why their replicas are out of sync, in brackets; empty if none is known."""
    lags = {(lag["node"], lag["reason"]) for p in partitions for lag in p.get("out_of_sync", ())}
    reasons = [f"{node} {REASONS[reason]}" for node, reason in sorted(lags)]
    return f" ({join_names(reasons, 3)})" if reasons else ""


def problem_of(topic: Topic) -> str:
    """Describe what is wrong with the partitions of a topic; empty if nothing is."""
    leaderless = sum(partition["leader"] is None for partition in topic["partitions"])
    behind = sum(map(is_behind, topic["partitions"]))
    counts = (
        (leaderless, "without leader"),
        (sum(map(is_led_elsewhere, topic["partitions"])), "with a leader out of reach from here"),
        (behind, f"out of sync{why_behind(topic['partitions'])}"),
    )
    return ", ".join(f"{count} {what}" for count, what in counts if count)
