"""Figures are computed from runs, compared with goals and printed, and a plan chooses scenarios."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster.bench.data_path import keys_of, latencies, values_of
from aegis_cluster.bench.figures import (
    FSYNC,
    P50_MS,
    P99_MS,
    RECORDS_S,
    Goal,
    Sample,
    Scenario,
    WrongCount,
    figures_of,
)
from aegis_cluster.bench.machine import Limit
from aegis_cluster.bench.report import plot, table
from aegis_cluster.bench.run import BenchPlan, BenchReport
from aegis_cluster.bench.scenarios import SCENARIOS
from aegis_cluster.errors import ConfigError
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.bench.figures import Figure
    from aegis_cluster.bench.stage import Stage

LIMITS = {"disk": 200.0, "wire": 1.0}


async def _never(_stage: Stage, _seconds: float) -> Sample:
    raise AssertionError("nothing is measured here")


def scenario(*goals: Goal) -> Scenario:
    return Scenario("one", "one thing", _never, {FSYNC: goals})


def rates(*values: float) -> list[Sample]:
    return [Sample(10, 1.0, {RECORDS_S: value}, 0.00002, 0.00004) for value in values]


def only(scenario_: Scenario, samples: list[Sample]) -> Figure:
    (figure,) = figures_of(scenario_, FSYNC, samples, LIMITS)
    return figure


def test_a_figure_is_the_median_and_keeps_the_range() -> None:
    figure = only(scenario(Goal(RECORDS_S, "disk")), rates(120, 90, 100))
    assert (figure.median, figure.min, figure.max) == (100, 90, 120)
    assert figure.share_of_limit == pytest.approx(0.5)
    assert [figure.client_cpu_us_per_record, figure.nodes_cpu_us_per_record] == pytest.approx(
        [2.0, 4.0]
    )


@pytest.mark.parametrize(
    ("value", "reached"), [(99, "below"), (100, "must"), (149, "must"), (150, "aim")]
)
def test_a_rate_reaches_its_goal_when_it_is_high_enough(value: float, reached: str) -> None:
    assert only(scenario(Goal(RECORDS_S, "disk", 100, 150)), rates(value)).reached == reached


@pytest.mark.parametrize(
    ("value", "reached"), [(2.01, "below"), (2.0, "must"), (1.5, "must"), (1.0, "aim")]
)
def test_a_duration_reaches_its_goal_when_it_is_short_enough(value: float, reached: str) -> None:
    samples = [Sample(1, 1.0, {P50_MS: value})]
    figure = only(scenario(Goal(P50_MS, "wire", 2.0, 1.0)), samples)
    assert figure.reached == reached
    assert figure.share_of_limit == pytest.approx(1.0 / value)


def test_a_goal_may_be_a_share_of_the_limit() -> None:
    figure = only(scenario(Goal(RECORDS_S, "disk", 0.6, 0.8, of_limit=True)), rates(130))
    assert [figure.must, figure.aim] == pytest.approx([120, 160])
    assert figure.reached == "must"


def test_a_limit_that_was_measured_in_turns_replaces_the_one_from_the_start() -> None:
    samples = [Sample(1, 1.0, {RECORDS_S: 90}, limits={"disk": rate}) for rate in (100, 80, 300)]
    figure = only(scenario(Goal(RECORDS_S, "disk", 0.6, 0.95, of_limit=True)), samples)
    assert [figure.share_of_limit, figure.must, figure.aim] == pytest.approx([0.9, 60, 95])
    assert figure.extra == {"disk in turns, fsync": 100}


def test_latencies_are_percentiles_and_need_at_least_one_run() -> None:
    assert latencies([number / 1000 for number in range(100, 0, -1)]) == {P50_MS: 51, P99_MS: 100}
    with pytest.raises(WrongCount):
        latencies([])


def test_there_is_one_key_for_every_partition() -> None:
    keys = keys_of(50)
    assert [partition_for(key.encode(), 50) for key in keys] == list(range(50))


def test_the_written_values_are_the_same_in_every_run() -> None:
    assert values_of(8, 3) == values_of(8, 3)
    assert {len(value) for value in values_of(100, 10)} == {100}


def test_a_plan_refuses_an_unknown_scenario() -> None:
    with pytest.raises(ConfigError, match="publish_many"):
        BenchPlan(only=("publish_some",)).scenarios(FSYNC)
    assert [scenario.name for scenario in BenchPlan(only=("latency",)).scenarios(FSYNC)] == [
        "latency"
    ]


def test_the_names_of_scenarios_are_unique() -> None:
    names = [scenario.name for scenario in SCENARIOS]
    assert len(set(names)) == len(names)


def report() -> BenchReport:
    samples = [Sample(10, 1.0, {P50_MS: 2.0, P99_MS: 9.0}, extra={"syncs/s": 300.0})]
    found = figures_of(
        scenario(Goal(P50_MS, "wire", 3.0, 1.0), Goal(P99_MS, "wire")), FSYNC, samples, LIMITS
    )
    machine = {
        "at": "2026-01-01 00:00",
        "commit": "abc",
        "cores": 2,
        "processor": "a processor",
        "kernel": "6",
        "python": "3",
        "load": 0.1,
    }
    return BenchReport(BenchPlan(), machine, [Limit("wire", "there and back", "ms", 1.0)], found)


def test_the_table_shows_figures_limits_and_extra_values() -> None:
    text = "\n".join(table(report()))
    assert (
        "| one thing | fsync | **2.00** p50 ms (2.00..2.00) | 50% of wire | 3.00 / 1.00 |" in text
    )
    assert "one thing: syncs/s 300" in text
    assert "| wire: there and back | 1.00 ms |" in text


def test_the_report_can_be_written_as_json() -> None:
    found = report().to_json()
    assert found["figures"][0]["reached"] == "must"
    assert found["figures"][1]["must"] is None
    assert found["limits"] == [
        {"name": "wire", "title": "there and back", "unit": "ms", "value": 1.0}
    ]


def test_a_plot_is_written(tmp_path: Path) -> None:
    plot(report(), tmp_path / "bench.png")
    assert (tmp_path / "bench.png").read_bytes().startswith(b"\x89PNG")
