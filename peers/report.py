"""The comparison for developers: a table for each durability, with spreads and goals."""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.report import markdown, number

if TYPE_CHECKING:
    from collections.abc import Sequence

    from peers.compare import Line


def to_json(line: Line) -> dict[str, Any]:
    """A line as plain values."""
    return {
        "row": line.row.name,
        "title": line.row.title,
        "unit": line.row.unit,
        "durability": line.durability,
        "values": line.values,
        "medians": line.medians,
        "better_peer": line.better_peer,
        "ratio": line.ratio,
        "gateway_ratio": line.gateway_ratio,
        "goal": line.goal,
        "reached": line.reached,
    }


def table(lines: Sequence[Line], systems: Sequence[str]) -> list[str]:
    """The lines as Markdown."""
    found = []
    gateway = ("gateway ÷ kafka",) if any(line.gateway_ratio for line in lines) else ()
    for durability, group in groupby(lines, key=lambda line: line.durability):
        heads = (durability, *systems, "ours ÷ better peer", "goal", "reached", *gateway)
        found += [*markdown(heads, [_cells(line, systems)[: len(heads)] for line in group]), ""]
    return found


def _cells(line: Line, systems: Sequence[str]) -> tuple[str, ...]:
    figures = (_figure(line.values.get(name, []), line.medians.get(name)) for name in systems)
    verdict = (_ratio(line.ratio), _goal(line), _REACHED[line.reached])
    return (line.row.label, *figures, *verdict, _ratio(line.gateway_ratio))


def _ratio(ratio: float | None) -> str:
    return "" if ratio is None else f"**{number(ratio)}**"


_REACHED: Final = {None: "", True: "yes", False: "no"}


def _figure(values: Sequence[float], median: float | None) -> str:
    if median is None:
        return "–"
    spread = f" ({number(min(values))}..{number(max(values))})" if len(values) > 1 else ""
    return number(median) + spread


def _goal(line: Line) -> str:
    if line.goal is None:
        return ""
    unit = "" if line.row.figure is None else f" {line.row.unit}"
    return f"{'≤' if line.row.less_is_better else '≥'} {line.goal:g}{unit}"
