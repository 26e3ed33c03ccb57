"""Counts what `aegis publish` has published, and knows where to continue after an error.

After each run it is known for every line whether it is in the topic, is not, or may be.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import PartlyPublished, Refused

if TYPE_CHECKING:
    from aegis_cluster.cli.records import Row

LINES_SHOWN: Final = 5
RATE_RECORDS_MIN: Final = 1_000
"""With fewer records, a rate would only show how long it took to connect."""


def records(count: int) -> str:
    """A number of records in words."""
    return "1 record" if count == 1 else f"{count:,} records"


class PublishProgress:
    """The rows that were published, and the rows whose result is unknown.

    first: the first line to publish.
    """

    def __init__(self, first: int = 1) -> None:
        self.published = 0
        self.partitions: dict[int, int] = {}
        self._started = time.monotonic()
        self._sending: list[Row] = []
        self._next = first
        """The first line that was not sent."""
        self._unit = "line"

    def sending(self, rows: list[Row]) -> None:
        """Note that these rows are being sent; their result is unknown until `count`."""
        self._sending = rows
        self._next = rows[-1].next_line
        self._unit = rows[-1].unit

    def count(self, receipts: list[Any]) -> None:
        """Count the rows of these receipts as published."""
        for receipt in receipts:
            self.published += receipt.count
            had = self.partitions.get(receipt.partition, 0)
            self.partitions[receipt.partition] = had + receipt.count
        self._sending = []

    @property
    def seconds(self) -> float:
        """Seconds since the start."""
        return max(time.monotonic() - self._started, 1e-9)

    def summary(self, topic: str) -> str:
        """One sentence for a person."""
        rate = self.published / self.seconds
        text = f"published {records(self.published)} to {topic} in {self.seconds:.1f} s"
        is_meaningful = self.published >= RATE_RECORDS_MIN and rate >= 2
        return f"{text} ({rate:,.0f} records/s)" if is_meaningful else text

    def after_failure(self, error: BaseException) -> str:
        """Describe what is known about every line after this error, and how to continue."""
        known = []
        if isinstance(error, PartlyPublished):
            known = [
                self._lines_of(error.failed, "not published"),
                self._lines_of(error.unknown, "may or may not have been published"),
            ]
            self.count(error.receipts)
        elif self._sending:
            first = self._sending[0].line
            last = self._sending[-1].line
            if isinstance(error, Refused):
                self._next = first
            else:
                known = [f"of {self._unit}s {first} to {last} it is not known"]
        if not self.published and not any(known):
            return "nothing was published"
        done = f"{records(self.published)} {'was' if self.published == 1 else 'were'}"
        rest = f"nothing from {self._unit} {self._next} on: --from-line {self._next} resumes there"
        return "; ".join([f"{done} published", *filter(None, known), rest])

    def _lines_of(self, positions: list[int], what: str) -> str:
        rows = self._sending
        lines = [str(rows[position].line) for position in positions if position < len(rows)]
        if not lines:
            return ""
        shown = ", ".join(lines[:LINES_SHOWN]) + (" and more" if len(lines) > LINES_SHOWN else "")
        return f"{len(positions):,} {what} ({self._unit}s {shown})"
