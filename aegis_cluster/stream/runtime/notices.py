"""Counts what a worker has committed, and warns of records that changed no result or that wait."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.topology import own_topic

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.stream.runtime.commit_cycle import CommitCycle

LOG = logging.getLogger(__name__)
WARN_EVERY_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Totals:
    """The numbers of records in all commits of one process.

    read: from sources.
    written: to sinks.
    late: too late for their window or join, or for a part of their windows or partners.
    skipped: a step failed or a database rejected them, and `on_error` continued.
    unmatched: dropped by an inner join with a table, which had no row for them.
    """

    read: int = 0
    written: int = 0
    late: int = 0
    skipped: int = 0
    unmatched: int = 0


class WorkerWarnings:
    """Has the totals of a worker, and logs its warnings at most once a minute."""

    def __init__(
        self, application_id: str, max_ahead: Seconds | None, dead_letter_topic: str = ""
    ) -> None:
        self._application = application_id
        self._max_ahead = max_ahead
        self._counts: Counter[str] = Counter()
        self._late: Counter[str] = Counter()
        self._ahead: Counter[str] = Counter()
        self._failed: Counter[str] = Counter()
        self._reasons: dict[str, str] = {}
        self._dead_letter_topic = dead_letter_topic
        self._unmatched = 0

        self._quiet_until = 0.0
        self._awaited: dict[tuple[str, tuple[str, int]], float] = {}
        """Since when each task has waited for the same upstream task at the same position."""

    @property
    def totals(self) -> Totals:
        """The counts of all commits."""
        return Totals(**self._counts)

    def add_totals(self, earlier: WorkerWarnings) -> None:
        self._counts += earlier._counts

    def add(self, cycle: CommitCycle) -> None:
        """Count the records of a commit."""
        self._counts += cycle.counts
        self._late += cycle.dropped
        self._ahead += cycle.ahead
        self._unmatched += cycle.counts["unmatched"]

    def add_passed_over(self, cycle: CommitCycle) -> None:
        """Count the failures of a commit."""
        self._failed += cycle.failed
        self._reasons |= cycle.reasons

    def count_skipped(self, rows: int) -> None:
        """Count rows that a database has rejected after their commit."""
        self._counts["skipped"] += rows

    def log_due(self, now: float) -> None:
        """Log the counted records, unless the last warning was recent.

        now: the loop's time in seconds.
        """
        counts = self._late, self._failed, self._ahead, self._unmatched
        if now >= self._quiet_until and any(counts):
            self._quiet_until = now + WARN_EVERY_S
            self.log_all()

    def log_all(self) -> None:
        """Log the records that were counted since the last warning."""
        if self._late:
            LOG.warning(
                "%s has sent records that came too late to the topic %s: %s. To count them, give"
                " window() or join() a longer grace=, and run `aegis stream replay --late`.",
                self._application,
                own_topic(self._application, ".late"),
                _listed(self._late),
            )
        if self._failed:
            ((step, _),) = self._failed.most_common(1)
            topic = self._dead_letter_topic
            LOG.warning(
                "%s %s: %s. %s failed at %s.%s",
                self._application,
                f"sent dead letters to {topic}" if topic else "skipped records that failed",
                _listed(self._failed),
                step,
                self._reasons[step],
                " Once the step is corrected, `aegis stream replay` processes them." * bool(topic),
            )
        if self._ahead:
            LOG.warning(
                "%s read records that are dated more than %s after they were stored: %s. They do"
                " not move event time on, so windows wait for others. Correct the clock of"
                " their producer; if their times are right, choose a larger max_ahead=, or None.",
                self._application,
                self._max_ahead,
                _listed(self._ahead),
            )
        if self._unmatched:
            LOG.warning(
                "%s dropped %d records for which a join's table had no row yet. To keep them, use"
                ' how="left". To find rows that come later, use load_first=True or wait=.',
                *(self._application, self._unmatched),
            )
        self._unmatched = 0
        self._late.clear()
        self._failed.clear()
        self._ahead.clear()

    def log_waits(self, awaited: Mapping[str, tuple[str, int]], now: float) -> None:
        """Warn of upstream tasks ("writers") that have held a join up for a minute.

        awaited: by task, the slowest writer and the position that it has reached.
        """
        self._awaited = {wait: self._awaited.get(wait, now) for wait in awaited.items()}
        long = [wait for wait, since in self._awaited.items() if now - since >= WARN_EVERY_S]
        if long:
            self._awaited = dict.fromkeys(self._awaited, now)
            LOG.warning(
                "%s has joined nothing for a minute, because it waits for %s. That partition has no"
                " leader or an open transaction, or its worker is paused or restores state.",
                self._application,
                ", ".join(sorted({writer for _, (writer, _) in long})[:5]),
            )


def _listed(counts: Counter[str]) -> str:
    most = counts.most_common(5)
    rest = counts.total() - sum(count for _, count in most)
    return ", ".join(
        [*(f"{count} at {name}" for name, count in most), *([f"{rest} elsewhere"] if rest else [])]
    )
