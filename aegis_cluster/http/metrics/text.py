"""Metrics, and their text for Prometheus."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from types import SimpleNamespace
from typing import Final

import prometheus_client

_SUFFIX: Final = "__suffix__"
"""Among the labels of a sample, the end of its name."""

MEDIA_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


@dataclass(slots=True)
class Metric:
    """A metric with its samples.

    kind: "gauge", "counter" or "histogram".
    """

    name: str
    help: str
    kind: str = "gauge"
    samples: list[tuple[dict[str, str], float]] = field(default_factory=list)

    def add(self, value: float, **labels: object) -> None:
        self.samples.append(({name: str(label) for name, label in labels.items()}, value))

    def add_histogram(
        self, bounds: Sequence[float], counts: Sequence[int], total: float, **labels: object
    ) -> None:
        """counts: of the values up to each bound and above the one before, and of all others."""
        for bound, count in zip((*bounds, "+Inf"), accumulate(counts), strict=True):
            self.add(count, **labels, le=bound, **{_SUFFIX: "_bucket"})
        self.add(total, **labels, **{_SUFFIX: "_sum"})
        self.add(sum(counts), **labels, **{_SUFFIX: "_count"})


def render(metrics: Iterable[Metric]) -> str:
    """The text of all metrics that have samples."""
    families = [_family_of(metric) for metric in metrics if metric.samples]
    return prometheus_client.generate_latest(SimpleNamespace(collect=lambda: families)).decode()


def _family_of(metric: Metric) -> prometheus_client.Metric:
    family = prometheus_client.Metric(metric.name.removesuffix("_total"), metric.help, metric.kind)
    for labels, value in metric.samples:
        own = {name: label for name, label in labels.items() if name != _SUFFIX}
        family.add_sample(metric.name + labels.get(_SUFFIX, ""), own, value)
    return family
