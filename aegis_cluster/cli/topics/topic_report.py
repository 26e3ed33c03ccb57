"""Prints the topics of a `status` for people: a row for each topic, or for each partition."""

from __future__ import annotations

from collections.abc import Sequence

from aegis_cluster.cli.output.tables import AlertCell, format_count, offsets, show, size
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.monitoring.explain.findings import pluralize
from aegis_cluster.monitoring.replication import (
    Partition,
    Topic,
    is_behind,
    is_led_elsewhere,
    problem_of,
    why_behind,
)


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
