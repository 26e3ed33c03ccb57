"""`aegis bench`: measure a cluster of three nodes on this machine."""

from __future__ import annotations

import asyncio
import json
import signal
import tempfile
from collections.abc import Coroutine
from pathlib import Path

import click

from aegis_cluster.bench.machine import measure
from aegis_cluster.bench.report import plot, table
from aegis_cluster.bench.run import DURABILITIES, BenchPlan, run
from aegis_cluster.bench.scenarios import SCENARIOS
from aegis_cluster.cli.connection import cluster_status, json_option
from aegis_cluster.cli.output.terminal import note, write
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import system

QUICK_SECONDS = 2.0


@click.command()
@click.option(
    "--seconds",
    type=click.FloatRange(0.2, 3600),
    default=10.0,
    help="Duration of a run.",
)
@click.option(
    "--repeats",
    type=click.IntRange(1, 100),
    default=3,
    help="Runs of each scenario; the result is their median.",
)
@click.option(
    "--only",
    multiple=True,
    metavar="SCENARIO",
    help=f"Run only this scenario; may be repeated.  [{', '.join(s.name for s in SCENARIOS)}]",
)
@click.option(
    "--durability",
    type=click.Choice([*DURABILITIES, "both"]),
    default="both",
    help="Acknowledge after fdatasync on a majority of nodes, or from their memory.",
)
@click.option(
    "--partitions",
    type=click.IntRange(1, 1000),
    default=3,
    help="Partitions of a topic, unless the scenario sets its own number.",
)
@click.option("--quick", is_flag=True, help="One run of 2 s each, for a rough result.")
@click.option(
    "--output",
    type=UserPath(path_type=Path, file_okay=False),
    default=Path("bench-results"),
    help="The directory for bench.json, bench.md and bench.png.",
)
@click.option(
    "--directory",
    type=UserPath(path_type=Path, file_okay=False, exists=True),
    default=Path(),
    help="A directory on the disk to measure; the nodes keep their data in it during the run.",
)
@json_option
def bench(
    seconds: float,
    repeats: int,
    only: tuple[str, ...],
    durability: str,
    partitions: int,
    quick: bool,
    output: Path,
    directory: Path,
    as_json: bool,
) -> None:
    """Measure three nodes on this machine, and compare them with the machine itself.

    \b
    Examples:
      aegis bench
      aegis bench --quick --only publish_many --only latency
    """
    if quick:
        seconds = QUICK_SECONDS
        repeats = 1
    durabilities = DURABILITIES if durability == "both" else (durability,)
    plan = BenchPlan(seconds, repeats, only, durabilities, partitions)
    for name in durabilities:
        plan.scenarios(name)  # refuses unknown names before anything is started
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="aegis-bench-", dir=directory.absolute()) as scratch:
        note("measuring the machine")
        limits = measure(Path(scratch), min(seconds / 5, 2.0))
        work = run(plan, limits, Path(scratch), probe=cluster_status, notify=note)
        report = run_until_sigterm(work)
    output.mkdir(parents=True, exist_ok=True)
    lines = table(report)
    figures = report.to_json()
    (output / "bench.json").write_text(json.dumps(figures, indent=2) + "\n", encoding="utf-8")
    (output / "bench.md").write_text("\n".join(lines) + "\n", encoding="utf-8")
    write(*([json.dumps(figures)] if as_json else lines))
    try:
        plot(report, output / "bench.png")
    except ConfigError as error:
        note(str(error))
    note(f"Written to {output}/: bench.json, bench.md, bench.png")


def run_until_sigterm[Result](work: Coroutine[None, None, Result]) -> Result:
    """Let SIGTERM end it like Ctrl-C, so that the nodes are stopped."""

    async def run_it() -> Result:
        task = asyncio.current_task()
        assert task is not None
        system.on_signal(asyncio.get_running_loop(), signal.SIGTERM, task.cancel)
        return await work

    try:
        return asyncio.run(run_it())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
