"""Figures for readers: whole numbers of three digits. More would only show the machine's noise."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from typing import Any


def values_of(rows: Mapping[str, Any], side: str, row: str, figure: str) -> list[float]:
    """A figure in each round; empty if it was not measured."""
    turns = rows[row]["turns"].get(side, ()) if row in rows else ()
    return [turn[figure] for turn in turns if figure in turn]


def median_of(rows: Mapping[str, Any], side: str, row: str, figure: str) -> int:
    """0 if the figure was not measured."""
    median = statistics.median(values_of(rows, side, row, figure) or [0])
    return round(float(f"{median:.3g}"))
