"""Simulated clusters keep every promise while their nodes switch between two releases."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest

from aegis_cluster import versions
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.testing.plan import Plan
from aegis_cluster.testing.report import Verdict
from aegis_cluster.testing.simulator.scheduler import SECOND
from chaos.rolling import simulated
from chaos.rolling.simulated import ENDS, OLD, RolledSimulation
from chaos.workloads import WORKLOADS, draw

pytestmark = [pytest.mark.usefixtures("old"), pytest.mark.simulation]


@pytest.fixture(autouse=True)
def _quiet():
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def plan() -> Plan:
    return Plan(faults={"kill": 2, "power": 1, "cut_leader": 1}, safety_us=4 * SECOND)


@pytest.mark.parametrize("end", sorted(set(ENDS)))
def test_a_simulated_upgrade_ends_with_the_expected_releases(end, monkeypatch) -> None:
    monkeypatch.setattr(simulated, "ENDS", (end,))
    monkeypatch.setattr(simulated, "EARLY_SHARE", 0.0)
    run = RolledSimulation(7, plan())
    report = run.run()
    assert report.verdict is Verdict.OK, report.problems
    releases = {node.release for node in run.nodes}
    finalized = {node.finalized for node in run.nodes}
    assert finalized == {versions.NEWEST if end == "finalized" else versions.PREVIOUS}
    assert end == "mixed" or releases == {OLD if end == "taken back" else versions.PROGRAM}
    assert sum("it gets the program of" in act for act in report.acts) > 2


def test_a_release_that_applies_the_same_log_differently_is_detected(monkeypatch) -> None:
    """The test changes the effect of a batch in today's program without a new format version."""
    apply = ProducerTable.apply

    def otherwise(self, header, **place) -> None:
        apply(self, header, **place | {"offset": place["offset"] + 1})

    monkeypatch.setattr(ProducerTable, "apply", otherwise)
    monkeypatch.setattr(simulated, "ENDS", ("mixed",))
    problems = [what for seed in range(4) for what in RolledSimulation(seed, plan()).run().problems]
    assert any("folded different states from the same log" in what for what in problems)


def test_both_releases_use_the_same_slice_size_for_their_states(monkeypatch) -> None:
    monkeypatch.setattr(simulated, "ENDS", ("mixed",))
    sliced = replace(plan(), slice_rows=1, partitions=3)
    run = RolledSimulation(1, sliced)
    report = run.run()
    assert {node.release for node in run.nodes} == {OLD, versions.PROGRAM}
    assert report.verdict is Verdict.OK, report.problems


@pytest.mark.release
def test_a_seed_always_gives_the_same_run() -> None:
    traces = {RolledSimulation(3, plan()).run().trace for _ in range(2)}
    assert len(traces) == 1


@pytest.mark.release
def test_some_seeds_run_both_releases() -> None:
    rolled = [seed for seed in range(100) if draw(seed) == "two_releases"]
    assert 3 < len(rolled) < 20
    for report in map(WORKLOADS["two_releases"].run, rolled[:4]):
        assert report.acts[0].startswith("releases:")
        assert report.verdict is Verdict.OK, report.problems
