"""Runs the benchmark: every scenario, several times, on a cluster (`Stage`) of each durability."""

from __future__ import annotations

import gc
import os
import platform
import subprocess
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, chdir
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import psutil

from aegis_cluster.bench.figures import FSYNC, MEMORY, Figure, Sample, Scenario, figures_of
from aegis_cluster.bench.scenarios import SCENARIOS
from aegis_cluster.bench.stage import running_stage
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import system
from aegis_cluster.host.build import is_compiled

if TYPE_CHECKING:
    from aegis_cluster.bench.machine import Limit
    from aegis_cluster.bench.stage import Stage
    from aegis_cluster.node.local_cluster.control import Probe

DURABILITIES: Final = (FSYNC, MEMORY)


@dataclass(frozen=True, slots=True)
class BenchPlan:
    """The settings of a run.

    only: names of scenarios; empty: all but the long ones, which run `apart` on their own nodes.
    """

    seconds: float = 10.0
    repeats: int = 3
    only: tuple[str, ...] = ()
    durabilities: tuple[str, ...] = DURABILITIES
    partitions: int = 3

    def scenarios(self, durability: str) -> list[Scenario]:
        """The scenarios to measure with this durability. Raises `ConfigError` for unknown names."""
        known = [scenario.name for scenario in SCENARIOS]
        unknown = [name for name in self.only if name not in known]
        if unknown:
            raise ConfigError(f"There is no scenario {unknown[0]!r}; there are: {', '.join(known)}")
        wanted = self.only or tuple(scenario.name for scenario in SCENARIOS if not scenario.apart)
        return [each for each in SCENARIOS if each.name in wanted and durability in each.goals]


@dataclass(slots=True)
class BenchReport:
    """The results of one run of the benchmark."""

    plan: BenchPlan
    machine: dict[str, Any]
    limits: list[Limit] = field(default_factory=list)
    figures: list[Figure] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        """The report as plain values."""
        return {
            "machine": self.machine,
            "seconds": self.plan.seconds,
            "repeats": self.plan.repeats,
            "partitions": self.plan.partitions,
            "limits": [limit._asdict() for limit in self.limits],
            "figures": [figure.to_json() for figure in self.figures],
        }


async def run(
    plan: BenchPlan,
    machine_limits: list[Limit],
    directory: Path,
    *,
    probe: Probe,
    notify: Callable[[str], None],
) -> BenchReport:
    """Measure what the plan says, with all files in `directory`.

    machine_limits: the best that this machine can do, measured just before.
    probe: asks a node for the cluster's status.
    notify: is called with a sentence about each step.

    Raises `WrongCount` if records are missing.
    """
    report = BenchReport(plan, describe_machine(), machine_limits)
    limits = {limit.name: limit.value for limit in machine_limits}
    for durability in plan.durabilities:
        scenarios = plan.scenarios(durability)
        together = [scenario for scenario in scenarios if not scenario.apart]
        apart = [[scenario] for scenario in scenarios if scenario.apart]
        for number, group in enumerate(filter(None, (together, *apart))):
            notify(f"starting three nodes, durability = {durability}")
            folder = directory / f"{durability}-{number}"
            folder.mkdir()
            kafka = group[0].kafka
            secure = group[0].secure
            nodes = running_stage(
                folder.absolute(),
                durability,
                plan.partitions,
                probe=probe,
                kafka=kafka,
                secure=secure,
            )
            async with AsyncExitStack() as stack:
                if secure:  # the client finds its keys in the aegis.toml there
                    stack.enter_context(chdir(folder))
                stage = await stack.enter_async_context(nodes)
                for scenario in group:
                    samples = await _repeat(stage, scenario, plan, notify)
                    report.figures += figures_of(scenario, durability, samples, limits)
    return report


async def _repeat(
    stage: Stage, scenario: Scenario, plan: BenchPlan, notify: Callable[[str], None]
) -> list[Sample]:
    if scenario.prepare is not None:
        notify(f"{scenario.name}: preparing")
        await scenario.prepare(stage)
    samples = []
    for number in range(1, (1 if scenario.apart else plan.repeats) + 1):
        gc.collect()
        sample = await scenario.run(stage, plan.seconds)
        samples.append(sample)
        notify(f"{scenario.name} ({stage.durability}), run {number}: {describe(sample)}")
    return samples


def describe(sample: Sample) -> str:
    """One run in a line."""
    shown = sample.figures | sample.extra | sample.limits
    client, nodes = sample.cpu_us
    figures = ", ".join(
        f"{value:,.{2 if value < 100 else 0}f} {unit}" for unit, value in shown.items()
    )
    return f"{figures}; processor per record: client {client:.2f} µs, nodes {nodes:.2f} µs"


def describe_machine() -> dict[str, Any]:
    """When, where and with which commit the figures were measured."""
    return {
        "at": time.strftime("%Y-%m-%d %H:%M", time.gmtime()),
        "commit": _commit(),
        "cores": os.cpu_count(),
        "processor": system.processor_name() or platform.machine(),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "compiled": is_compiled(),
        "load": round(psutil.getloadavg()[0], 1),
    }


def _commit() -> str:
    here = Path(__file__).parent
    try:
        completed = subprocess.run(
            ["git", "-C", str(here), "describe", "--always", "--dirty"],
            capture_output=True,
            text=True,
            check=True,
        )
    except OSError, subprocess.CalledProcessError:
        return "unknown"
    return completed.stdout.strip()
