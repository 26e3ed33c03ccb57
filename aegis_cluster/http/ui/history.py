"""The throughput and lag of the last hour, by topic and group: users see different sums."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from itertools import filterfalse
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.topic_roles import is_internal_topic

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import StatusSnapshot
    from aegis_cluster.monitoring.groups import Groups

    Lags = Mapping[tuple[str, str], int | None]

KEPT_MS: Final = 3_600_000
DETAILED_MS: Final = 120_000
"""Samples that are older are merged, to one for each `History.pause_ms`."""
STEP_MS: Final = 900
PAUSE_MS_MIN: Final = 10_000
PAUSE_MS_MAX: Final = 60_000
GAP_MS: Final = 90_000
"""After a longer time without a sample, an average would say nothing."""


class Sample(NamedTuple):
    """The figures of one moment.

    rates: of the topics that have new messages.
    offline: the topics that lack a leader.
    lags: by group and topic, those that are not 0; None: the groups cannot be listed.
    unknown: the keys of the lags that are only lower bounds. The topic "" stands for any.
    queues: their lengths, by topic and name.
    span_ms: the time since the sample before.
    """

    time_ms: int
    rates: Mapping[str, float]
    offline: Collection[str] = ()
    lags: Lags | None = None
    unknown: Collection[tuple[str, str]] = ()
    queues: Lags | None = None
    span_ms: int = 0
    groups: frozenset[str] = frozenset()

    def merged(self, later: Sample) -> Sample:
        """One sample for both: the average rates, and the later lags."""
        span_ms = self.span_ms + later.span_ms
        rates = dict[str, float]()
        for part in (self, later):
            for name, rate in part.rates.items():
                rates[name] = rates.get(name, 0) + rate * part.span_ms / span_ms
        offline = {*self.offline, *later.offline}
        return later._replace(rates=rates, offline=offline, span_ms=span_ms)


class History:
    """The samples, the oldest first."""

    def __init__(self) -> None:
        self._detailed: deque[Sample] = deque()
        self._older: deque[Sample] = deque()
        self._ends: dict[int, int | None] = {}
        """The end of each log. One without a leader keeps its end, so its messages count late, but
        once."""
        self._last = Sample(0, {})

    @property
    def rates(self) -> Mapping[str, float]:
        return self._detailed[-1].rates if self._detailed else {}

    @property
    def samples(self) -> list[Sample]:
        return [*self._older, *self._detailed]

    @property
    def pause_ms(self) -> int:
        """The time between samples while nobody looks. It grows with what a sample costs."""
        cost_ms = 5 * len(self._ends) + 50 * (len(self._last.groups) + len(self._last.queues or ()))
        return min(max(PAUSE_MS_MIN, cost_ms), PAUSE_MS_MAX)

    def note(self, snapshot: StatusSnapshot, now_ms: int) -> None:
        passed_ms = now_ms - self._last.time_ms
        if 0 <= passed_ms < STEP_MS:
            return
        rates: dict[str, float] = {}
        ends: dict[int, int | None] = {}
        topics = list(filterfalse(is_internal_topic, snapshot.topics))
        newest = max(self._ends, default=0)
        for name in topics:
            for row in snapshot.topics[name]:
                before = ends[row.log] = self._ends.get(row.log, 0 if row.log > newest else None)
                if row.report:
                    end = ends[row.log] = max(row.report.high_watermark, before or 0)
                    if before is not None and end > before:
                        rates[name] = rates.get(name, 0) + (end - before) * 1000 / passed_ms
        offline = [name for name in topics if None in snapshot.bounds[name]]
        self._ends = ends
        if 0 < passed_ms <= GAP_MS:
            self._last = self._last._replace(
                time_ms=now_ms, rates=rates, offline=offline, span_ms=passed_ms
            )
            self._detailed.append(self._last)
        else:
            self._last = Sample(now_ms, {})
        self._thin_out(now_ms)

    def _thin_out(self, now_ms: int) -> None:
        detailed = self._detailed
        older = self._older
        for samples in (detailed, older):
            while samples and samples[-1].time_ms > now_ms:  # the clock was set back
                samples.pop()
        while detailed and detailed[0].time_ms < now_ms - DETAILED_MS:
            sample = detailed.popleft()
            if older and older[-1].span_ms + sample.time_ms - older[-1].time_ms <= self.pause_ms:
                sample = older.pop().merged(sample)
            older.append(sample)
        while older and older[0].time_ms < now_ms - KEPT_MS:
            older.popleft()

    def note_groups(self, groups: Groups) -> None:
        """Put the lags into the newest sample. The next ones inherit them."""
        lags: dict[tuple[str, str], int | None] = {}
        unknown = set()
        for name, group in groups.by_name.items():
            for topic, lag in (group.lag.by_topic() or {"": group.lag}).items():
                if (total := lag.total) != 0:
                    is_down = not group.type or lag.is_offline
                    lags[name, topic] = None if is_down else total or 0
                if lag.unknown:
                    unknown.add((name, topic))
        self._amend(self._last._replace(groups=frozenset(groups.by_name)))
        self._amend(self._last._replace(lags=None if groups.unknown else lags, unknown=unknown))

    def note_queues(self, lengths: Lags | None) -> None:
        self._amend(self._last._replace(queues=lengths))

    def _amend(self, last: Sample) -> None:
        if last == self._last:  # so the samples of idle readers share their dicts of lags
            return
        self._last = last
        if self._detailed and self._detailed[-1].time_ms == last.time_ms:
            self._detailed[-1] = last
