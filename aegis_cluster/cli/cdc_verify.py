"""Shows the progress and the result of `aegis cdc verify`."""

from __future__ import annotations

import json
import sys
import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.monitoring.explain.findings import pluralize

if TYPE_CHECKING:
    from aegis_cluster.cdc import TableComparison, VerifyProgress, VerifyReport
    from aegis_cluster.cli.output.bars import ProgressBars

EXIT_CODES: Final = {"equal": 0, "repaired": 0, "differs": 3, "unknown": 4}
LINE_S: Final = 5.0
"""The interval between lines about the progress, where there is no terminal for a bar."""
_KINDS: Final = ("changed", "missing", "extra", "unsettled")


class Steps:
    """Shows the current step on standard error."""

    def __init__(self, bars: ProgressBars) -> None:
        self._bars = bars
        self._step = ""
        self._said_at = time.monotonic()

    def show(self, progress: VerifyProgress) -> None:
        """Show a step, in the place of the one before."""
        step, done, total = progress
        if step != self._step:
            self._bars.clear()
            self._step = step
        self._bars.show(step, done, total and max(done, total))
        if not sys.stderr.isatty() and time.monotonic() >= self._said_at + LINE_S:
            self._said_at = time.monotonic()
            of = f" of about {max(done, total):,}" if total else ""
            note(f"{step}: {done:,}{of}" if done else step)


def as_data(report: VerifyReport) -> dict[str, Any]:
    """The report for `--json`. A key of SQLite may be infinite, which JSON has only as text."""
    tables = json.loads(json.dumps(asdict(report)["tables"]), parse_constant=str)
    summary = {"feed": report.feed, "verdict": report.verdict, "wrong": report.wrong}
    return {**summary, "tables": tables, "warnings": report.warnings}


def show_report(report: VerifyReport, *, is_repair: bool) -> None:
    """Print a line for each table and each key that is named, and the verdict."""
    for table in report.tables:
        say(_described(table))
        for difference in table.differences:
            columns = f": {', '.join(difference.columns)}" if difference.columns else ""
            say(f"  {difference.kind} {json.dumps(difference.key, ensure_ascii=False)}{columns}")
        if table.differences and (more := table.wrong + table.unsettled - len(table.differences)):
            say(f"  and {more:,} more")
    note(*report.warnings)
    rows = pluralize(report.wrong, "row")
    advice = "" if is_repair else "; --repair sends them again"
    verdicts = {
        "equal": "equal",
        "repaired": f"equal after a repair of {rows}",
        "differs": f"differs in {rows}{advice}" if report.wrong else "differs",
        "unknown": "it cannot be known whether it equals the tables",
    }
    say(f"feed {report.feed}: {verdicts[report.verdict]}")


def _described(table: TableComparison) -> str:
    name = table.table if table.copy == "feed" else f"{table.table} in {table.copy}"
    counts = [f"{count:,} {kind}" for kind in _KINDS if (count := getattr(table, kind))]
    if table.rows or table.reason is None:
        counts.insert(0, pluralize(table.rows, "row"))
    text = f"{name}: {table.verdict}" + (f" ({', '.join(counts)})" if counts else "")
    return text if table.reason is None else f"{text}. {table.reason}"
