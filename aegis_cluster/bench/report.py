"""The benchmark's report for people: tables of figures and of the machine's limits, and a plot."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.bench.figures import Figure
    from aegis_cluster.bench.run import BenchReport


def python_of(machine: dict[str, Any]) -> str:
    """The version of Python, and whether the hot modules are compiled."""
    return (
        f"{machine['python']} {'with' if machine.get('compiled') else 'without'} compiled modules"
    )


def table(report: BenchReport) -> list[str]:
    """The report as lines of Markdown."""
    machine = report.machine
    return [
        f"{machine['processor']}, {machine['cores']} cores, Linux {machine['kernel']}, Python"
        f" {python_of(machine)}, commit {machine['commit']}, {machine['at']} UTC, load"
        f" {machine['load']} at the start; runs of {report.plan.seconds:g} s, median of"
        f" {report.plan.repeats} (smallest..largest), topics of {report.plan.partitions}"
        " partitions.",
        "",
        *markdown(_FIGURE_HEADS, [_figure_row(figure) for figure in report.figures]),
        "",
        *_extras(report.figures),
        *markdown(
            ("limit of this machine", "figure"),
            [(f"{o.name}: {o.title}", f"{number(o.value)} {o.unit}") for o in report.limits],
        ),
    ]


_FIGURE_HEADS = (
    "scenario", "durability", "figure", "of its limit", "must / aim", "reached",
    "processor, µs a record: client + nodes",
)  # fmt: skip


def _figure_row(figure: Figure) -> tuple[str, ...]:
    unit = figure.unit
    spread = f"{number(figure.min)}..{number(figure.max)}"
    goal = "" if figure.must is None else number(figure.must)
    if figure.aim is not None:
        goal += f" / {number(figure.aim)}"
    return (
        figure.title,
        figure.durability,
        f"**{number(figure.median)}** {unit} ({spread})",
        "" if figure.share_of_limit is None else f"{figure.share_of_limit:.0%} of {figure.limit}",
        goal,
        figure.reached,
        f"{figure.client_cpu_us_per_record:.2f} + {figure.nodes_cpu_us_per_record:.2f}",
    )


def _extras(figures: list[Figure]) -> list[str]:
    lines = {
        f"{figure.title}: "
        + ", ".join(f"{name} {number(value)}" for name, value in figure.extra.items()): None
        for figure in figures
        if figure.extra
    }
    return [*lines, ""] if lines else []


def number(value: float) -> str:
    """A figure with as many digits as people need."""
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def markdown(heads: tuple[str, ...], rows: list[tuple[str, ...]]) -> list[str]:
    """A table as lines of Markdown."""
    lines = [heads, tuple("---" for _ in heads), *rows]
    return ["| " + " | ".join(line) + " |" for line in lines]


def plot(report: BenchReport, path: Path) -> None:
    """Draw every figure as a share of its limit. Raises `ConfigError` without matplotlib."""
    try:
        import matplotlib as library
    except ImportError:
        raise ConfigError(
            "The plot needs matplotlib; install it with 'pip install aegis-cluster[bench]'."
        ) from None
    library.use("Agg")
    from matplotlib import pyplot

    shown = [(f, f.share_of_limit * 100) for f in report.figures if f.share_of_limit is not None]
    figures = [f for f, _ in shown]
    names = [f"{f.title}\n{f.unit}, {f.durability}" for f in figures]
    shares = [share for _, share in shown]
    drawing: Any = pyplot.subplots(figsize=(9, 1 + 0.6 * len(names)), layout="constrained")
    figure, axes = drawing
    bars = axes.barh(names, shares, color=[_COLOURS[f.reached] for f in figures])
    axes.bar_label(bars, [f" {number(f.median)} {f.unit}" for f in figures], fontsize=8)
    axes.invert_yaxis()
    axes.axvline(100, color="grey", linewidth=1)
    axes.set_xlabel("% of this machine's limit, measured in the same run")
    axes.set_title(f"Aegis Cluster {report.machine['commit']}, {report.machine['at']} UTC")
    axes.tick_params(axis="y", labelsize=8)
    figure.savefig(path, dpi=120)
    pyplot.close(figure)


_COLOURS = {"aim": "#2a7f62", "must": "#6fa8dc", "below": "#d9822b", "": "#999999"}
