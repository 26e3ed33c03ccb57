"""Figures for readers: whole numbers of three digits, in a unit that is small enough for that."""

from __future__ import annotations

import re
from typing import Final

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
