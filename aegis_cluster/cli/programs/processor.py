"""The program of `aegis stream run`."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from aegis_cluster.basics.concurrency.failure import suppress_failure_logs
from aegis_cluster.cli.output.bars import ProgressBars
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.cli.runner.program import SIGNALLED, Program
from aegis_cluster.host.process_tree import guarded_descendants
from aegis_cluster.stream import StreamProcessor
from aegis_cluster.stream.running import ProcessorService
from aegis_cluster.stream.runtime.membership import LOG

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cli.runner.program import Host
    from aegis_cluster.stream.running import Running

    Make = Callable[[StreamingEngine | None], StreamProcessor]


class ProcessorProgram(Program):
    """Runs one processor.

    load: returns a function that makes it for an engine.
    until_end, closes_windows: stop at the sources' present end, and close all windows then.
    """

    def __init__(
        self, target: str, load: Callable[[str], Make], *, until_end: bool, closes_windows: bool
    ) -> None:
        super().__init__(target)
        self._load = load
        self._until_end = until_end
        self._closes_windows = closes_windows

    def load(self) -> None:
        self._make = self._load(self.name)

    async def run(self, engine: StreamingEngine, host: Host) -> None:
        with guarded_descendants(), suppress_failure_logs(LOG):
            processor = self._make(engine)
            service = ShownProcessor(processor, self._until_end, self._closes_windows)
            await host.serve(engine, [service])

    def exit_code(self, signal: int, *, was_ready: bool) -> int:
        if self._until_end:  # it has not reached the end
            return SIGNALLED + signal
        return super().exit_code(signal, was_ready=was_ready)


class ShownProcessor(ProcessorService):
    """Shows a processor's restore, its start and its totals."""

    def __init__(self, processor: StreamProcessor, until_end: bool, closes_windows: bool) -> None:
        super().__init__(processor.application_id, self._restored)
        self._processor = processor
        self._until_end = until_end
        self._closes_windows = closes_windows

    async def _restored(self, engine: StreamingEngine) -> Running:
        with ProgressBars("records") as bars:
            running = await StreamProcessor.start(  # also for a blocking one
                self._processor,
                engine,
                on_restore=lambda name, at: bars.show(f"restoring {name}", at.done, at.total),
            )
        note(f"{self._processor.application_id} is running; Ctrl-C stops it.")
        self.block.callback(self._show_totals)
        return running

    async def wait(self) -> None:
        if self._until_end:
            await self.running.finish(close_windows=self._closes_windows)
        else:
            await self.running.wait()

    def _show_totals(self) -> None:
        totals = self.running.totals
        unmatched = f", {totals.unmatched:,} without a row to join" if totals.unmatched else ""
        note(
            f"{self._processor.application_id} has stopped: {totals.read:,} read,"
            f" {totals.written:,} written, {totals.late:,} late, {totals.skipped:,}"
            f" skipped{unmatched}."
        )
        if count := self.running.left_open:
            note(
                f"Windows, joins and timers that stay open for the next run: {count:,}. If the"
                " input is complete, add --close-windows."
            )
