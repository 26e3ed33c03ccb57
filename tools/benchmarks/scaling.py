"""The measurements with a goal each, most of them of the pure build beside itself."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.figures import FSYNC, less_is_better
from aegis_cluster.bench.run import BenchPlan, run
from aegis_cluster.bench.scenarios import GROWTH
from aegis_cluster.cli.connection import cluster_status
from tools.benchmarks import (
    asking,
    backlog,
    events,
    imports,
    later,
    shards,
    task_lists,
    tiering,
    workflows,
)
from tools.benchmarks.later import Figure
from tools.benchmarks.matrix import run as matrix

if TYPE_CHECKING:
    from pathlib import Path

    from tools.benchmarks.compare import How

NAMES: Final = (
    *(scenario.name for scenario in GROWTH),
    "later",
    "backlog",
    "task_lists",
    "steps",
    "sleepers",
    "sql_memory",
    "event_costs",
    "shards",
    "import",
    "tiering",
    "matrix",
)


async def measure(name: str, place: Path, how: How) -> dict[str, Any]:
    """Measure one of `NAMES` in an empty directory."""
    seconds, rounds = 2 * how.seconds, how.rounds or 3
    if name == "matrix":
        return {"interfaces": await matrix.measure(place, how.seconds, rounds, how.notify)}
    if name == "later":
        figures = await later.figures(place, rounds, how.notify)
    elif name == "backlog":
        figures = await backlog.figures(place, how.notify)
    elif name == "task_lists":
        figures = await task_lists.figures(place, how.notify)
    elif name == "steps":
        figures = await workflows.figures(place, seconds, rounds)
    elif name == "sleepers":
        figures = await workflows.sleeping(place)
    elif name == "sql_memory":
        figures = await asking.memory(place)
    elif name == "shards":
        figures = await shards.figures(place, seconds, rounds)
    elif name == "import":
        figures = await imports.figures(place, rounds, how.notify)
    elif name == "tiering":
        figures = await tiering.figures(place, rounds, how.notify)
    elif name == "event_costs":
        figures = await events.costs(place, seconds, rounds)
    else:
        plan = BenchPlan(seconds, 1, (name,), (FSYNC,))
        figures = [
            Figure(f"{f.title}, {f.unit}", f.median, f.must, less_is_better(f.unit), f.extra)
            for f in (await run(plan, [], place, probe=cluster_status, notify=how.notify)).figures
        ]
    return {"figures": [figure._asdict() for figure in figures]}
