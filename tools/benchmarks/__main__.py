"""`./tools/bench --peers`: compare this project with other systems."""

from __future__ import annotations

import signal
import subprocess
import tempfile
import time
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Any, Final

import click

from aegis_cluster.bench.figures import FSYNC
from aegis_cluster.bench.run import DURABILITIES, describe_machine
from aegis_cluster.cli import interrupts
from aegis_cluster.cli.bench import run_until_sigterm
from aegis_cluster.errors import AegisError
from chaos.rolling.programs import ROOT
from tools.benchmarks import page, scaling
from tools.benchmarks.compare import Comparison, How, available, sittings
from tools.benchmarks.counts import measure as counts
from tools.benchmarks.rows import MAIN, ROWS, TYPED, WAITING
from tools.benchmarks.sides import SIDES

NAMES: Final = (*ROWS, *scaling.NAMES, "counts")
GROUPS: Final = {
    "main": [*MAIN],
    "peers": [*ROWS],
    "waiting": [*WAITING],
    "typed": [*TYPED],
    "growth": scaling.NAMES,
    "plain_jobs": ["jobs"],
}


def notify(text: str) -> None:
    click.echo(f"{time.strftime('%H:%M:%S')} {text}", err=True)


def measured_commit() -> str:
    """The last commit of the code. Writing a page between two runs does not change it."""

    def git(*words: str) -> str:
        paths = ("aegis_cluster", "tools/benchmarks", "pyproject.toml")
        command = ["git", "-C", str(ROOT), *words, "--", *paths]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

    return (git("log", "-1", "--format=%h") or "unknown") + "-dirty" * bool(git("status", "-s"))


@click.command()
@click.argument("rows", nargs=-1, type=click.Choice([*NAMES, *GROUPS]))
@click.option(
    "--seconds",
    type=click.FloatRange(0.1, 600),
    default=1.0,
    help="Time for a turn; a fixed input grows with it.",
)
@click.option("--repeats", type=click.IntRange(1, 100), help="Rounds; by default 3 or 5.")
@click.option(
    "--only", multiple=True, type=click.Choice([*SIDES]), help="Run this system; may be repeated."
)
@click.option(
    "--durability",
    type=click.Choice([*DURABILITIES, "both"]),
    help="With `memory`, no system syncs. By default `both`; with ROWS or --ratios, `fsync`.",
)
@click.option("--quick", is_flag=True, help="Warm nothing up; only shows whether all works.")
@click.option(
    "--output",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("bench-results"),
    help="The directory for peers.json, peers.md and peers.png.",
)
@click.option(
    "--directory",
    type=click.Path(path_type=Path, file_okay=False, exists=True, resolve_path=True),
    default=Path(),
    help="A directory on the disk to measure; the nodes keep their data in it during the run.",
)
@click.option("--page", "writes_page", is_flag=True, help="Write each row into the manual's pages.")
@click.option("--install", is_flag=True, help="Only install the peers.")
@click.option("--ratios", is_flag=True, help="Without ROWS, also measure `growth`.")
@click.option("--peers", is_flag=True, expose_value=False, hidden=True)  # chose this command
def main(
    rows: tuple[str, ...],
    seconds: float,
    repeats: int | None,
    only: tuple[str, ...],
    durability: str | None,
    quick: bool,
    output: Path,
    directory: Path,
    writes_page: bool,
    install: bool,
    ratios: bool,
) -> None:
    """Measure these rows. Their systems run at once and take turns; each row is saved at its end.

    `peers`, the default, means all rows with other systems, and `main` the chief ones.
    `growth` compares the cluster with itself, and `matrix` each interface with a floor.
    `typed` writes and reads models, and dicts with decimals, beside Kafka.
    `waiting` times single requests beside the last release, and `counts` counts their work.
    """
    machine = describe_machine() | {"commit": measured_commit()}
    if writes_page and quick:
        raise click.UsageError("The page needs a warm Kafka; leave out --quick.")
    if writes_page and machine["commit"].endswith("-dirty"):
        raise click.UsageError("The page names the commit that it has measured; commit first.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    durability = durability or (FSYNC if rows or ratios else "both")
    rows = rows or (("peers", "growth") if ratios else ("peers",))
    names = [name for name in NAMES if any(name in GROUPS.get(row, [row]) for row in rows)]
    once = cache(notify)
    sides = {name: available(ROWS[name], only or SIDES, once) for name in names if name in ROWS}
    if install:
        return
    how = How(directory, seconds, repeats, notify, quick)
    results: dict[str, dict[str, Any]] = {}
    failures = []

    def save(durability: str, name: str, result: dict[str, Any]) -> None:
        result["machine"] = machine
        results.setdefault(durability, {})[name] = result
        page.write_report(results, output)
        is_whole = name not in sides or result["turns"].keys() == sides[name].keys()
        if writes_page and durability == FSYNC and is_whole:
            page.write(page.with_result(page.kept(), name, result))
        notify("\n" + page.report({durability: {name: result}}))

    for mode in DURABILITIES if durability == "both" else (durability,):
        comparison = Comparison(how._replace(synced=mode == FSYNC))
        for sitting in sittings(sides):
            with closing(comparison.run(sitting)) as measured:
                for name, new in measured:
                    turns = results.get(mode, {}).get(name, {}).get("turns", {}) | new
                    versions = [version for side in turns for version in sides[name][side]]
                    if new:
                        save(mode, name, {"seconds": seconds, "versions": versions, "turns": turns})
        failures += comparison.failures
    for name in (name for name in names if name not in ROWS):
        with tempfile.TemporaryDirectory(prefix="aegis-peers-", dir=directory) as place:
            try:
                if name == "counts":
                    save(FSYNC, name, {"counts": counts.measure(Path(place), notify)})
                else:
                    save(FSYNC, name, run_until_sigterm(scaling.measure(name, Path(place), how)))
            except (AegisError, TimeoutError) as error:
                failures.append(f"{name} failed: {type(error).__name__}: {error}")
    click.echo(page.report(results))
    if failures or not results:
        raise click.ClickException("\n".join(failures) or "No system of these rows could run.")


if __name__ == "__main__":
    with interrupts.recovered():
        main(prog_name="./tools/bench --peers")
