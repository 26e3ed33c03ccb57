"""Decodes the records that a task reads from a repartition topic; `repartition` has the format.

Rows of tables carry the epoch of the rebuild (recomputation) that made them, and a writer says that
it is ready once it has sent all rows of that rebuild.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Any

from aegis_cluster.stream.common.columns import Columns
from aegis_cluster.stream.deployments.deployment import superseded
from aegis_cluster.stream.record import decoded_headers
from aegis_cluster.stream.runtime.repartition import (
    MORE_AT,
    OF_FIRST_INPUT,
    ONLY_A_STAMP,
    PLAIN_FIELDS,
    WATERMARK_KIND,
    own_mark_of,
    ready_in,
)

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.operators.source_step import Records
    from aegis_cluster.stream.runtime.stored_order import HeldRuns
    from aegis_cluster.stream.topology import Node


class RepartitionInput:
    """Turns records into batches, and notes the watermarks that their writers send between them.

    generation: the number of the deployment that the task runs.
    """

    def __init__(self, context: Context, generation: int) -> None:
        self._context = context
        self._time = context.time
        self._generation = generation

    def read(self, node: Node, offsets: list[int], records: list[Any]) -> list[Columns]:
        """Return one batch for each input of the repartition's node."""
        parts = [Columns.empty() for _ in node.inputs]
        has_rows = self._context.topology.carries_rows(node)
        self._context.own_marks = {}
        start = 0
        for (kind, size), run in groupby(records, lambda row: (row[0], len(row))):
            rows = list(run)
            origins = offsets[start : start + len(rows)]
            start += len(rows)
            # The kind is `WATERMARK_KIND` for a watermark, and otherwise the index of an input.
            if kind == WATERMARK_KIND:
                self._take_marks(rows)
            # Longer records also have a window, headers, and perhaps an epoch or a trace.
            elif size > PLAIN_FIELDS and (has_rows or any(row[4] or row[5] for row in rows)):
                self._take_with_metadata(rows, origins, parts[kind], has_rows=has_rows)
            elif not has_rows or self._is_current(0):
                keys, payloads, times = ([row[at] for row in rows] for at in (1, 2, 3))
                parts[kind].extend(keys, payloads, times, self._time.watermark, origins)
            if size > MORE_AT and not has_rows:
                self._take_own_marks(rows, origins, parts[kind])
        return parts

    def _take_own_marks(self, rows: list[Any], origins: list[int], batch: Columns) -> None:
        """The own marks of a single writer are the task's watermark."""
        time = self._time
        marks = [*map(own_mark_of, rows)]
        if not self._context.is_serial or len(time.writers) > 1:  # its source may have grown
            pairs = zip(origins, marks, strict=True)
            self._context.own_marks |= {
                origin: mark
                for origin, mark in pairs
                if mark is not None and mark <= time.max_plausible
            }
        elif marks.count(None) < len(marks):
            writer = next(iter(time.writers))
            for at, mark in enumerate(marks, len(batch) - len(marks)):
                if mark is not None:
                    time.note(writer, mark)
                batch.marks[at] = time.watermark

    def _take_marks(self, rows: list[Any]) -> None:
        progress = self._context.rebuild.progress
        for row in rows:
            self._time.note(*row[1:])
            ready = ready_in(row[1])
            if ready and self._is_current(ready[1]) and progress.is_active:
                progress.writers += [ready[0]]

    def _take_with_metadata(
        self, rows: list[Any], origins: list[int], batch: Columns, *, has_rows: bool
    ) -> None:
        for row, origin in zip(rows, origins, strict=True):
            _, key, payload, time, window, headers, *epoch = row
            if not has_rows or self._is_current(epoch[0] if epoch else 0):
                more = (window, decoded_headers(headers)) if window or headers else ()
                batch.add(key, payload, time, self._time.watermark, origin, *more)

    def _is_current(self, epoch: int) -> bool:
        """Whether a record is not from before the task's rebuild. Release 0.4 writes no epoch."""
        progress = self._context.rebuild.progress
        if epoch > max(progress.epoch, self._generation):
            # A newer version of the topology was deployed.
            raise superseded(self._context.topology.application_id)
        return epoch == progress.epoch or not progress.is_active


def hold_back(records: Records, held: HeldRuns, node: Node) -> None:
    """Keep the records of a repartition's node until the slower writers have caught up."""
    is_join = len(node.inputs) > 1
    rows = zip(records.keys, records.timestamps, records.offsets, records.values, strict=True)
    for writer, stamp, offset, value in rows:
        if value == ONLY_A_STAMP:
            held.note(writer, stamp)
        else:
            # A join's first input is the stream, whose records look rows up.
            is_lookup = is_join and value.startswith(OF_FIRST_INPUT)
            held.add(writer, stamp, offset, value, is_lookup=is_lookup)
