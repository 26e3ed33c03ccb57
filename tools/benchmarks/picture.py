"""The picture of a comparison: a panel for each of the main rows, and a bar for each system."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tools.benchmarks.sides import (
    BUILDS,
    GATEWAY,
    KAFKA,
    KEYS,
    NATS,
    OURS,
    SIDES,
    TLS,
    TLS_GATEWAY,
    UNSYNCED,
)
from tools.benchmarks.whole import median_of

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

PANELS: Final = {
    ("calls", "rate"): "Writes, records/s",
    ("read", "rate"): "Reads, records/s",
    ("one_write", "p50"): "Median write latency, µs",
}
"""By row and figure."""
ENCRYPTED: Final = (*BUILDS[KEYS], *BUILDS[TLS_GATEWAY], TLS)
PLAIN: Final = (*BUILDS[OURS], *BUILDS[GATEWAY], KAFKA, UNSYNCED, NATS)
BROKERS: Final = (*ENCRYPTED, *PLAIN)
_OWN, _PEER = "#2a7f62", "#9aa0a6"


def plot(rows: Mapping[str, Any], path: Path) -> None:
    """Draw the unencrypted systems of these rows. Only those take turns with each other."""
    names = [name for name in PLAIN if any(median_of(rows, name, *panel) for panel in PANELS)]
    if not names:
        return
    import matplotlib as library

    library.use("Agg")
    from matplotlib import pyplot

    size = (12, 1.2 + 0.35 * len(names))
    drawing: Any = pyplot.subplots(1, len(PANELS), figsize=size, layout="constrained", sharey=True)
    figure, panels = drawing
    colours = [_OWN if SIDES[name].build else _PEER for name in names]
    for axes, (panel, title) in zip(panels, PANELS.items(), strict=True):
        values = [median_of(rows, name, *panel) for name in names]
        bars = axes.barh([SIDES[name].title for name in names], values, color=colours)
        axes.bar_label(bars, [f" {value:,}" if value else "" for value in values], fontsize=9)
        axes.set_title(title, fontsize=10, loc="left")
        axes.margins(x=0.28)
        axes.set_xticks([])
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    panels[0].invert_yaxis()
    figure.savefig(path, dpi=100)
    pyplot.close(figure)
