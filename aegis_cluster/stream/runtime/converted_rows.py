"""Writes the rows of table sinks again after the state from which they come was converted.

The conversion leaves a mark in the state, which is deleted in the commit that has the new rows.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.limits import STREAM_PAGE_ROWS
from aegis_cluster.stream.common.columns import Columns
from aegis_cluster.stream.deployments.conversion import UNWRITTEN_TAG
from aegis_cluster.stream.deployments.fill_paths import paths_to_tables
from aegis_cluster.stream.stores.state import split_key

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.steps import Step
    from aegis_cluster.stream.runtime.task import Task


async def write_converted_rows(task: Task) -> bool:
    """Write the rows of marked steps; return whether any were. Raises `ProcessingFailed`."""
    has_written = False
    for step in (step for step in task.steps if step.node.is_stateful):
        mark = task.state.prefix_of(step.node.number, UNWRITTEN_TAG)
        if task.state.get(mark) is not None:
            await _write_rows(task, step)
            task.state.delete(mark)
            has_written = True
    return has_written


async def _write_rows(task: Task, source: Step) -> None:
    """Send all results of a step to its table sinks, and to nothing else."""
    edges = paths_to_tables(task.context.topology, source.node)
    watermark = task.context.watermark
    source.flush()
    cursor = b""
    with source.only_along(edges):
        while edges and (page := await source.rows_from(cursor, STREAM_PAGE_ROWS)):
            batch = Columns.empty()
            for name, row in page:
                batch.add(split_key(name)[0], row, max(0, watermark), watermark, task.position - 1)
            await source.emit(batch)
            await task.context.spill()
            cursor = page[-1][0] + b"\0"
