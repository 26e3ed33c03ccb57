"""Prints the topics of a `status` for people: a row for each topic, or for each partition."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias

from aegis_cluster.cli.output.tables import AlertCell, format_count, offsets, show, size
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.client.admin.status_snapshot import REASONS
from aegis_cluster.monitoring.explain.findings import join_names, pluralize

Topic: TypeAlias = dict[str, Any]
Partition: TypeAlias = dict[str, Any]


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


def note_hidden(count: int) -> None:
    """Say that a table leaves out so many topics."""
    if count:
        note(f"--all also shows {pluralize(count, 'internal topic')}.")


def show_topics(topics: Sequence[Topic], *, empty: str = "") -> None:
    """Print a row for each topic. Its size is that of one copy."""
    rows = [
        (
            topic["name"],
            len(topic["partitions"]),
            max((len(partition["replicas"]) for partition in topic["partitions"]), default=0),
            _messages(topic),
            _sizes(topic),
            AlertCell(problem_of(topic)) or "in sync",
        )
        for topic in topics
    ]
    show(("topic", "partitions", "replicas", "messages", "size", "state"), rows, empty=empty)


def _sizes(topic: Topic) -> str:
    local = size(_total(topic, "bytes"))
    remote = _total(topic, "remote_bytes")
    return f"{local}, {size(remote)} remote" if remote else local


def _total(topic: Topic, field: str) -> int | None:
    """The sum over all partitions; None if one has not reported."""
    values = [partition.get(field) for partition in topic["partitions"]]
    return None if None in values else sum(values)


def _messages(topic: Topic) -> str:
    """The number of offsets. In a compacted topic, some of them have no message any more."""
    start = _total(topic, "log_start")
    end = _total(topic, "high_watermark")
    if start is None or end is None:
        return "-"
    compacts = "compact" in topic.get("settings", {}).get("cleanup", "")
    return f"{'up to ' if compacts and end > start else ''}{format_count(end - start)}"


def show_partitions(topics: Sequence[Topic], *, with_names: bool = True) -> None:
    """Print a row for each partition.

    with_names: with that of its topic.
    """
    rows = []
    partitions = (partition for topic in topics for partition in topic["partitions"])
    has_tiers = any(partition.get("remote_bytes") is not None for partition in partitions)
    for topic in topics:
        for partition in topic["partitions"]:
            number = partition["partition"]
            held = f"{len(partition['in_sync'])} of {len(partition['replicas'])}"
            row = (
                f"{topic['name']}/{number}" if with_names else number,
                AlertCell(f"{partition['leader']} (out of reach)")
                if is_led_elsewhere(partition)
                else partition["leader"] or AlertCell("none"),
                " ".join(sorted(partition["replicas"])),
                AlertCell(held + why_behind([partition]))
                if partition["leader"] is None or is_behind(partition)
                else held,
                offsets(partition["log_start"], partition["high_watermark"]),
                size(partition.get("bytes")),
            )
            rows.append((*row, *_tiers(partition)) if has_tiers else row)
    sizes = ("local", "remote", "local from") if has_tiers else ("size",)
    show(("partition", "leader", "replicas", "in sync", "offsets", *sizes), rows)


def _tiers(partition: Partition) -> tuple[str, str]:
    local_start = partition.get("local_start")
    first = "-" if local_start is None else format_count(local_start)
    return size(partition.get("remote_bytes")), first
