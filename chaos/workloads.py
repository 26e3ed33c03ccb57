"""All simulated workloads, in the one table from which `tools/soak` draws.

A new workload is one row. `./tools/soak --workload NAME` runs only that one.
"""

from __future__ import annotations

import pkgutil
import random
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.testing import simulation
from aegis_cluster.testing.load.workloads import WORKLOADS as OF_CLIENTS
from aegis_cluster.testing.report import Report
from chaos import (
    added_partitions,
    delayed_messages,
    event_order,
    growth,
    imports,
    moves,
    moving_state,
    partial_failures,
    purges,
    quotas,
    scenarios,
    schedules,
    tasks,
    tiering,
    workers,
    workflows,
)
from chaos.age import run as old_age
from chaos.age.plan import can_lower_limits
from chaos.application import run as application
from chaos.backups import simulation as backups
from chaos.bootstrap import copies as copied_disks
from chaos.bootstrap import run as bootstrap
from chaos.gateways import simulation as gateways
from chaos.life import run as life
from chaos.recovery import run as recovery
from chaos.restore import run as restore
from chaos.restore import workflows as restored_workflows
from chaos.rolling.simulated import RolledSimulation, older_is_there

if TYPE_CHECKING:
    from collections.abc import Callable

    Run = Callable[[int], Report]


class Row(NamedTuple):
    """weight: about how many of 1,000 seeds draw it. seconds_max: the processor time after which
    a seed counts as a runaway. obstacle: returns why it cannot run here, or an empty text."""

    weight: int
    run: Run
    seconds_max: float = 120
    obstacle: Callable[[], str] = str


def reporting(problems_of: Callable[[int], list[str]]) -> Run:
    """Adapt a run that returns a sentence for each problem."""

    def run(seed: int) -> Report:
        report = Report(seed)
        report.check(problems_of(seed))
        return report

    return run


def _of_tests(name: str) -> Run:
    """The same for one that is built on the helpers of the tests, and so needs pytest."""
    return reporting(lambda seed: pkgutil.resolve_name(name)(seed))


def _old_age(seed: int) -> Report:
    return old_age.run_seed(seed, notify=partial(print, flush=True))


def _without_history() -> str:
    return "" if older_is_there() else "the git history lacks the last release"


def _compiled() -> str:
    return "" if can_lower_limits() else "it lowers limits that are fixed in compiled modules"


WORKLOADS: Final[dict[str, Row]] = {
    "cluster": Row(500, simulation.run_seed),
    "scenarios": Row(40, scenarios.run_seed),
    **{name: Row(5, partial(gateways.run_seed, workload=name)) for name in OF_CLIENTS},
    **{
        name: Row(15, partial(gateways.run_seed, workload=name))
        for name in gateways.THROUGH_GATEWAYS
    },
    "two_releases": Row(100, lambda seed: RolledSimulation(seed).run(), obstacle=_without_history),
    "later": Row(35, delayed_messages.run_seed),
    "retries": Row(20, partial(delayed_messages.run_seed, workload="retries")),
    "workers": Row(30, workers.run_seed),
    "tasks": Row(30, tasks.run_seed),
    "operated_tasks": Row(20, partial(tasks.run_seed, workload="operated tasks")),
    "workflows": Row(25, workflows.run_seed),
    "purges": Row(10, purges.run_seed),
    "added_partitions": Row(20, added_partitions.run_seed),
    "moving_state": Row(10, moving_state.run_seed),
    "imports": Row(10, imports.run_seed),
    "tiering": Row(25, tiering.run_seed),
    "single_tries": Row(10, partial(workers.run_seed, workload="single tries")),
    "schedules": Row(3, reporting(schedules.problems_of)),
    "event_order": Row(15, event_order.run_seed),
    "events_with_messages": Row(15, partial(workers.run_seed, workload="orders")),
    "backups": Row(25, backups.run_seed),
    "scavenged_backups": Row(3, partial(backups.run_seed, plan=backups.scavenged)),
    "killed_backups": Row(3, partial(backups.run_seed, plan=backups.killed_commands)),
    "restore": Row(20, reporting(restore.run_seed)),
    "restored_workflows": Row(10, reporting(restored_workflows.run_seed)),
    "recovery": Row(10, reporting(recovery.run_seed)),
    "growth": Row(5, growth.run_seed),
    "founding": Row(15, bootstrap.run_seed),
    "copied_disks": Row(3, copied_disks.run_seed),
    "moves": Row(10, lambda seed: moves.Moving(seed).run()),
    "quotas": Row(5, reporting(lambda seed: quotas.Run(seed).play())),
    "partial_failures": Row(15, reporting(lambda seed: partial_failures.Run(seed).play())),
    "acls": Row(5, _of_tests("tests.security.acl.test_simulated:faults_of")),
    "fetch_sessions": Row(5, _of_tests("tests.chaos.test_fetch_sessions:problems_of")),
    "life": Row(10, reporting(life.problems_of), seconds_max=300),
    "application": Row(10, reporting(application.problems_of), seconds_max=300),
    "old_age": Row(1, _old_age, seconds_max=1_200, obstacle=_compiled),
}


def draw(seed: int) -> str:
    """Return the workload of a seed.

    The rows race, each with its own generator. So a row that is added, or that cannot run here,
    changes only the seeds that it wins.
    """

    def arrival(name: str) -> float:
        return random.Random(f"soak {name} {seed}").expovariate(WORKLOADS[name].weight)

    return next(name for name in sorted(WORKLOADS, key=arrival) if not WORKLOADS[name].obstacle())
