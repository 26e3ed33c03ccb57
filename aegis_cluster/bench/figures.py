"""The benchmark's scenarios, their runs, and the figures that summarize several runs."""

from __future__ import annotations

import statistics
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

FSYNC: Final = "fsync"
MEMORY: Final = "memory"

RECORDS_S: Final = "records/s"
MB_S: Final = "MB/s"
P50_MS: Final = "p50 ms"
P99_MS: Final = "p99 ms"
CREATE_S: Final = "s to create"
READY_S: Final = "s to ready after up"
REELECTION_S: Final = "s to lead again"
SETTLED_S: Final = "s to settle"
PAUSE_S: Final = "s pause on retained partitions"
IDLE_CPU: Final = "% of a core, idle"
RSS_MB: Final = "MB per shard"
ELECTIONS: Final = "elections"
SHARE: Final = "% of at least once"
OF_ALONE: Final = "of its transactions/s alone"
BEHIND_S: Final = "s until caught up"
STOP_LONGER_S: Final = "s longer to stop"
HEALTH_MS: Final = "ms, longest /health"
START_S: Final = "s until it has all its tasks"
PAGE_S: Final = "s, first page of 1,000 topics"
FAILED_TOPICS: Final = "of 1,000 topics in one request fail"
SMALLER_IS_BETTER: Final = frozenset(
    {
        P50_MS, P99_MS, CREATE_S, READY_S, REELECTION_S, SETTLED_S, PAUSE_S, IDLE_CPU, RSS_MB,
        ELECTIONS, BEHIND_S, STOP_LONGER_S, FAILED_TOPICS, HEALTH_MS, PAGE_S, START_S,
    }
)  # fmt: skip


def less_is_better(unit: str) -> bool:
    """Whether a figure of this unit is a cost."""
    return unit in SMALLER_IS_BETTER or unit.startswith(
        ("times ", "% of a core", "MB at ", "MB written")
    )


class WrongCount(AegisError):
    """The number of records read back is wrong, so the figures mean nothing."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One run.

    figures: by unit.
    extra: figures without goals.
    limits: those of the machine that were measured in turns with this run; they replace the ones
        from the start.
    """

    records: int
    seconds: float
    figures: dict[str, float]
    client_cpu_s: float = 0.0
    nodes_cpu_s: float = 0.0
    extra: dict[str, float] = field(default_factory=dict)
    limits: dict[str, float] = field(default_factory=dict)

    @property
    def cpu_us(self) -> tuple[float, float]:
        """Processor time of the client and of all nodes, per record, in microseconds."""
        count = max(self.records, 1)
        return self.client_cpu_s / count * 1e6, self.nodes_cpu_s / count * 1e6


@dataclass(frozen=True, slots=True)
class Goal:
    """The values that a figure of a scenario must reach, and should reach.

    limit: the limit of the machine to compare the figure with, if there is one.
    of_limit: must and aim are shares of that limit.
    """

    unit: str
    limit: str | None
    must: float | None = None
    aim: float | None = None
    of_limit: bool = False

    def target(self, value: float | None, limit: float) -> float | None:
        """Convert must or aim to this unit."""
        return value * limit if self.of_limit and value is not None else value


@dataclass(frozen=True, slots=True)
class Scenario:
    """One thing to measure.

    goals: by durability; it is measured only with those.
    apart: it takes minutes and disturbs the nodes. So it gets its own nodes, and runs once and only
        if it is named.
    kafka: these nodes serve Kafka clients too.
    secure: these nodes authenticate with CURVE keys.
    """

    name: str
    title: str
    run: Callable[[Stage, float], Awaitable[Sample]]
    goals: Mapping[str, tuple[Goal, ...]]
    prepare: Callable[[Stage], Awaitable[None]] | None = None
    apart: bool = False
    kafka: bool = False
    secure: bool = False


@dataclass(frozen=True, slots=True)
class Figure:
    """A scenario's figure over all of its runs."""

    scenario: str
    title: str
    durability: str
    unit: str
    median: float
    min: float
    max: float
    limit: str | None
    share_of_limit: float | None
    """1.0 is the limit, for rates and for times."""
    must: float | None
    aim: float | None
    client_cpu_us_per_record: float
    nodes_cpu_us_per_record: float
    extra: dict[str, float]

    @property
    def reached(self) -> str:
        """`aim`, `must`, `below`, or an empty string without a goal."""
        if self.must is None:
            return ""
        if self.aim is not None and _at_least(self.unit, self.median, self.aim):
            return "aim"
        return "must" if _at_least(self.unit, self.median, self.must) else "below"

    def to_json(self) -> dict[str, Any]:
        """The figure as plain values."""
        return asdict(self) | {"reached": self.reached}


def _at_least(unit: str, have: float, want: float) -> bool:
    return have <= want if less_is_better(unit) else have >= want


def _share(unit: str, median: float, limit: float) -> float:
    return limit / median if less_is_better(unit) else median / limit


def _medians(runs: list[dict[str, float]]) -> dict[str, float]:
    return {name: statistics.median(run[name] for run in runs) for name in runs[0]}


def figures_of(
    scenario: Scenario, durability: str, samples: list[Sample], limits: dict[str, float]
) -> list[Figure]:
    """One figure for each goal of the scenario."""
    client, nodes = zip(*(sample.cpu_us for sample in samples), strict=True)
    alongside = _medians([sample.limits for sample in samples])
    limits = limits | alongside
    extra = _medians([sample.extra for sample in samples])
    extra |= {f"{name} in turns, {durability}": value for name, value in alongside.items()}
    figures = []
    for goal in scenario.goals[durability]:
        values = [sample.figures[goal.unit] for sample in samples]
        median = statistics.median(values)
        limit = 0.0 if goal.limit is None else limits[goal.limit]
        share = None if goal.limit is None else _share(goal.unit, median, limit)
        figure = Figure(
            scenario=scenario.name,
            title=scenario.title,
            durability=durability,
            unit=goal.unit,
            median=median,
            min=min(values),
            max=max(values),
            limit=goal.limit,
            share_of_limit=share,
            must=goal.target(goal.must, limit),
            aim=goal.target(goal.aim, limit),
            client_cpu_us_per_record=statistics.median(client),
            nodes_cpu_us_per_record=statistics.median(nodes),
            extra=extra,
        )
        figures.append(figure)
    return figures
