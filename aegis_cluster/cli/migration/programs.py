"""The programs of `aegis kafka import`."""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.failure import suppress_failure_logs
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.cli.connection import print_output
from aegis_cluster.cli.migration import report
from aegis_cluster.cli.output.bars import ProgressLine
from aegis_cluster.cli.runner.program import SIGNALLED, Program
from aegis_cluster.migration.importer import KafkaImport, log
from aegis_cluster.migration.preview import preview
from aegis_cluster.monitoring.explain.findings import pluralize

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cli.runner.program import Host
    from aegis_cluster.migration.options import ImportOptions
    from aegis_cluster.migration.source import ImportSource

GC_THRESHOLD: Final = 200_000
"""More than the objects of the records in flight, which have no cycles."""


class _SourceProgram(Program):
    def __init__(
        self, open_source: Callable[[], ImportSource], options: ImportOptions, *, as_json: bool
    ) -> None:
        super().__init__("the import")
        self._open_source = open_source
        self._options = options
        self._as_json = as_json

    def load(self) -> None:
        self._source = self._open_source()
        logging.getLogger("aiokafka").setLevel(logging.WARNING)


class PreviewProgram(_SourceProgram):
    """Shows the plan, and fails if the import would."""

    async def run(self, engine: StreamingEngine, host: Host) -> None:
        plan = await preview(engine, self._source, self._options)
        print_output((asdict(plan), lambda: report.show_preview(plan)), as_json=self._as_json)
        if plan.obstacles:
            raise CommandFailed(" ".join(["The import would be refused.", *plan.obstacles]))
        host.reporter.ready()


class ImportProgram(_SourceProgram):
    """Runs the import."""

    def __init__(
        self,
        open_source: Callable[[], ImportSource],
        options: ImportOptions,
        *,
        follow: bool,
        as_json: bool,
    ) -> None:
        super().__init__(open_source, options, as_json=as_json)
        self._follows = follow
        self._importer: KafkaImport | None = None

    async def run(self, engine: StreamingEngine, host: Host) -> None:
        gc.set_threshold(GC_THRESHOLD)
        with ProgressLine("Copying", "offsets") as progress, suppress_failure_logs(log):
            self._importer = KafkaImport(
                self._source, self._options, follow=self._follows, on_progress=progress.show
            )
            await host.serve(engine, [self._importer])

    def report(self) -> None:
        if self._importer is None:
            return
        partitions = self._importer.partitions
        topics = sorted({partition.topic for partition in partitions})
        records = self._importer.progress.records
        lag = sum(copied.lag for copied in partitions.values())
        line = (
            f"Copied {pluralize(records, 'record')} of {pluralize(len(topics), 'topic')}, with a"
            f" lag of {lag:,}. `aegis kafka cutover` opens them to writers."
            if topics
            else "No topic is being imported: all that match are cut over."
        )
        remarks = list(self._importer.progress.remarks)
        result = {"topics": topics, "records": records, "lag": lag, "remarks": remarks}
        print_output((result, line), as_json=self._as_json)

    def exit_code(self, signal: int, *, was_ready: bool) -> int:
        return 0 if self._follows and was_ready else SIGNALLED + signal
