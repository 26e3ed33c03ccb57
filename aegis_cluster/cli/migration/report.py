"""The plan, status and result of an import, as text."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.cli.output import tables
from aegis_cluster.cli.output.terminal import say
from aegis_cluster.client.message import now_ms
from aegis_cluster.monitoring.explain.findings import join_names, pluralize

if TYPE_CHECKING:
    from aegis_cluster.migration.cutover import CutoverResult
    from aegis_cluster.migration.preview import Preview


def show_preview(plan: Preview) -> None:
    rows = [
        (row.topic, row.state, row.partitions, row.replicas, row.offsets, tables.size(row.bytes))
        for row in plan.topics
    ]
    columns = ("topic", "state", "partitions", "replicas", "offsets", "disk")
    tables.show(columns, rows, empty="Kafka has no such topic, or hides it.")
    total = sum(row.bytes for row in plan.topics)
    free = (
        "" if plan.free_bytes is None else f"; the nodes have {tables.size(plan.free_bytes)} free"
    )
    say(
        f"All replicas need about {tables.size(total)}{free}.",
        f"Also to copy: {pluralize(plan.schemas, 'schema')}, and at the cutover"
        f" {pluralize(len(plan.groups), 'group')}.",
        *plan.remarks,
    )


def show_status(rows: list[dict[str, Any]]) -> None:
    table = [
        (
            row["topic"],
            tables.AlertCell("failed") if row["state"] == "failed" else row["state"],
            tables.number(row["lag"]),
            _age(row["seen_ms"]),
        )
        for row in rows
    ]
    empty = "No topic is being imported. `aegis kafka import --from HOST:PORT` begins."
    tables.show(("topic", "state", "lag", "Kafka seen"), table, empty=empty)
    if blockers := dict.fromkeys(blocker for row in rows for blocker in row["blockers"]):
        say("The cutover waits for:", *(f"  {blocker}" for blocker in blockers))


def _age(time_ms: int | None) -> str:
    if time_ms is None:
        return "-"
    return f"{rough_duration(max(0, now_ms() - time_ms))} ago"


def cutover_lines(result: CutoverResult) -> list[str]:
    lines = []
    if result.opened:
        lines.append(f"Compared {pluralize(result.compared_offsets, 'offset')}: both sides agree.")
        if result.groups:
            lines.append(f"Copied the offsets of {join_names(result.groups)}.")
        lines.append(f"Open to writers: {join_names(result.opened)}.")
    if result.open_already:
        lines.append(f"Cut over earlier: {join_names(result.open_already)}.")
    return lines + result.remarks
