"""Finds figures that follow the past.

The idea: at every count the live data is the same, so a figure may go up and down, but must not
keep rising. No absolute bound is needed, and one forgotten entry for each burst is enough.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Final

from chaos.age.findings import Finding

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from chaos.age.usage import Usage

USAGES_MIN: Final = 9
RISES_MIN: Final = 6
"""Fewer steps up are not a trend: leaderships have moved, or outages have filled a small table."""
DIGITS_BYTES: Final = 100
"""Files grow by less than this because their offsets and terms need more bytes."""


def keeps_rising(series: Sequence[int], noise: int = 0) -> bool:
    """Whether the series rises often, from each third to the next, and still in the last. That has
    to be above the first by more than `noise`, and by more than twice the series' deepest fall."""
    third = len(series) // 3
    first, middle, last = series[:third], series[third:-third], series[-third:]
    steps = [after - before for before, after in pairwise(series)]
    return (
        min(first) < min(middle) < min(last)
        and min(last) - max(first) > max(noise, -2 * min(steps))
        and sum(step > 0 for step in steps) >= max(RISES_MIN, third)
        and last[0] < max(last)
    )


def growing(usages: Sequence[Usage]) -> Iterator[Finding]:
    """A finding for each figure that keeps rising."""
    if len(usages) < USAGES_MIN:
        raise ValueError(f"{len(usages)} censuses show no trend; it takes {USAGES_MIN}.")
    for figure in usages[-1]:
        series = [usage[figure] for usage in usages]
        if keeps_rising(series, DIGITS_BYTES if figure.what.startswith("bytes") else 0):
            yield Finding(figure.checker, f"{figure.owner}: {figure.what} grow: {series}")
