"""The picture of a comparison: a panel for each of the main rows, and a bar for each system."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.figures import FSYNC
from peers.compare import SYSTEMS
from peers.whole import whole

if TYPE_CHECKING:
    from pathlib import Path

PANELS: Final = {
    "batches": "Writing batches, records/s",
    "read": "Reading one by one, records/s",
    "p50": "One write at a time, µs (less is better)",
}
ORDER: Final = (
    "ours", "compiled", "gateway", "kafka", "nats", "keys", "compiled-keys", "kafka-tls"
)  # fmt: skip
"""Systems that are compared with each other stand together."""
_OWN, _PEER = "#2a7f62", "#9aa0a6"


def plot(found: dict[str, Any], path: Path) -> None:
    """Draw the first durability of a run, as peers.json has it."""
    import matplotlib as library

    library.use("Agg")
    from matplotlib import pyplot

    durability = found["lines"][0]["durability"] if found["lines"] else FSYNC
    lines = {one["row"]: one for one in found["lines"] if one["durability"] == durability}
    names = [name for name in ORDER if any(name in one["medians"] for one in lines.values())]
    size = (12, 1.2 + 0.35 * len(names))
    drawing: Any = pyplot.subplots(1, len(PANELS), figsize=size, layout="constrained", sharey=True)
    figure, panels = drawing
    colours = [_PEER if SYSTEMS[name].module in ("kafka", "nats") else _OWN for name in names]
    for axes, (row, title) in zip(panels, PANELS.items(), strict=True):
        values = [whole(lines[row]["medians"][name], lines[row]["unit"])[0] for name in names]
        bars = axes.barh([SYSTEMS[name].title for name in names], values, color=colours)
        axes.bar_label(bars, [f" {value:,}" for value in values], fontsize=9)
        axes.set_title(title, fontsize=10, loc="left")
        axes.margins(x=0.28)
        axes.set_xticks([])
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    panels[0].invert_yaxis()
    figure.savefig(path, dpi=100)
    pyplot.close(figure)
