"""Figures for readers: whole numbers of three digits, in a unit that is small enough for that."""

from __future__ import annotations

import re
import statistics
from collections.abc import Mapping
from typing import Any, Final

_SMALLER: Final = (
    (r"\bms$", "µs", 1_000),
    (r"^s\b", "ms", 1_000),
    (r"^of ", "% of ", 100),
)
"""What a unit has, what stands there instead, and the factor."""


def whole(value: float, unit: str) -> tuple[int, str]:
    """Return a figure and its unit. More digits would only show the machine's noise."""
    for pattern, instead, factor in _SMALLER:
        if re.search(pattern, unit):
            value, unit = value * factor, re.sub(pattern, instead, unit)
            break
    return round(float(f"{value:.3g}")), unit


def values_of(rows: Mapping[str, Any], side: str, row: str, figure: str) -> list[float]:
    """A figure in each round; empty if it was not measured."""
    turns = rows[row]["turns"].get(side, ()) if row in rows else ()
    return [turn[figure] for turn in turns if figure in turn]


def median_of(rows: Mapping[str, Any], side: str, row: str, figure: str) -> int:
    """0 if the figure was not measured."""
    return whole(statistics.median(values_of(rows, side, row, figure) or [0]), "")[0]
