"""Shows the time of the floor for each case, and how many times that each interface takes."""

from __future__ import annotations

from statistics import median
from typing import TYPE_CHECKING

from aegis_cluster.bench.report import markdown, number
from tools.benchmarks.matrix.base import FEATURES, SIZES, SQL_COPIES
from tools.benchmarks.matrix.run import COMMAND_LINE, EMBEDDED, FLOOR

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    Turns = Mapping[str, Sequence[Mapping[str, float]]]


def table(turns: Turns) -> list[str]:
    interfaces = [title for title in turns if title != FLOOR]
    rows = []
    for feature, title in FEATURES.items():
        for size in SIZES:
            case = f"{feature} {size}"
            count = size * (SQL_COPIES if feature == "sql" else 1)
            floor_us = median(turn[case] for turn in turns[FLOOR])
            ratios = (_ratio(turns, interface, case) for interface in interfaces)
            rows.append((title, f"{count:,}", f"{floor_us:,.0f}", *ratios))
    return markdown(("", "Tickets", f"{FLOOR}, µs", *interfaces), rows)


def _ratio(turns: Turns, interface: str, case: str) -> str:
    """The median of the ratios within each round."""
    if case not in turns[interface][0]:
        return "–"
    ratios = (
        ours[case] / (floor[case] + _way_us(floor, interface))
        for ours, floor in zip(turns[interface], turns[FLOOR], strict=True)
    )
    return number(median(ratios))


def _way_us(floor: Mapping[str, float], interface: str) -> float:
    """The least time that any program would need to reach the data through such an interface."""
    if interface == EMBEDDED:
        return 0
    return floor["start" if interface == COMMAND_LINE else "round trip"]
