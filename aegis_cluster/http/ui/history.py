"""The throughput and lag of the last minutes, by topic and group: users see different sums."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from aegis_cluster.http.ui.survey import Survey

KEPT_MS: Final = 120_000
STEP_MS: Final = 900
GAP_MS: Final = 30_000
"""After a longer time in which nobody has looked, an average would say nothing."""


class Sample(NamedTuple):
    """rates: of the topics that have new messages. lags: by group and topic; None: not known."""

    time_ms: int
    rates: Mapping[str, float]
    lags: Mapping[tuple[str, str], int] | None


class History:
    """The samples, the oldest first."""

    def __init__(self) -> None:
        self.samples: deque[Sample] = deque()
        self._ends: dict[int, int | None] = {}
        """By log. One without a leader keeps its end, so its messages count late, but once."""
        self._noted_ms = 0

    @property
    def rates(self) -> Mapping[str, float]:
        return self.samples[-1].rates if self.samples else {}

    def note(self, survey: Survey, lags: Mapping[tuple[str, str], int] | None, now_ms: int) -> None:
        passed_ms = now_ms - self._noted_ms
        if 0 <= passed_ms < STEP_MS:
            return
        rates: dict[str, float] = {}
        ends: dict[int, int | None] = {}
        for name, info in survey.infos.items():
            for placed, row in zip(info.partitions, survey.partitions[name], strict=True):
                before = ends[placed.log_id] = self._ends.get(placed.log_id)
                if row.end is not None:
                    ends[placed.log_id] = max(row.end, before or 0)
                    if before is not None and row.end > before:
                        rates[name] = rates.get(name, 0) + (row.end - before) * 1000 / passed_ms
        self._ends, self._noted_ms = ends, now_ms
        if not 0 < passed_ms <= GAP_MS:
            self.samples.clear()
            return
        self.samples.append(Sample(now_ms, rates, lags))
        while self.samples[0].time_ms < now_ms - KEPT_MS:
            self.samples.popleft()
