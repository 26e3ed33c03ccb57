"""The text format of Prometheus, version 0.0.4."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final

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
    return "".join(
        head_of(metric) + "".join(line_of(metric, *sample) for sample in metric.samples)
        for metric in metrics
        if metric.samples
    )


def head_of(metric: Metric) -> str:
    return f"# HELP {metric.name} {_escaped(metric.help)}\n# TYPE {metric.name} {metric.kind}\n"


def line_of(metric: Metric, labels: dict[str, str], value: float) -> str:
    own = {name: label for name, label in labels.items() if name != _SUFFIX}
    return f"{metric.name}{labels.get(_SUFFIX, '')}{_labels(own)} {value}\n"


def _labels(labels: dict[str, str]) -> str:
    if not labels:
        return ""
    quoted = (f'{name}="{_escaped(value, quotes=True)}"' for name, value in labels.items())
    return f"{{{','.join(quoted)}}}"


def _escaped(text: str, *, quotes: bool = False) -> str:
    text = text.replace("\\", r"\\").replace("\n", r"\n")
    return text.replace('"', r"\"") if quotes else text
