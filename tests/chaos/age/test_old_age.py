"""Months pass: everybody is still at work, and nothing follows the past but the known faults."""

from __future__ import annotations

import logging

import pytest

from aegis_cluster.testing.report import Verdict
from chaos.age import long_lived, outages, short_lived
from chaos.age.findings import CHECKERS, KNOWN
from chaos.age.plan import KINDS, OUTAGES, RESIDENTS, Plan
from chaos.age.run import run_seed

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(1_500)]


@pytest.fixture(scope="module")
def reports():
    logging.disable(logging.CRITICAL)
    try:
        return [run_seed(KINDS.index(kind)) for kind in ("usual", "calm", "stormy")]
    finally:
        logging.disable(logging.NOTSET)


@pytest.mark.release
def test_months_pass_with_every_outage_and_without_a_new_fault(reports):
    for report in reports:
        assert report.problems == []
        assert report.verdict is Verdict.OK
        assert report.counts["days"] > 100
    steps = {act.partition(": ")[2] for act in reports[0].acts}
    assert {"power_cut", "the last burst", *(outage.__name__ for outage in OUTAGES)} <= steps


@pytest.mark.release
@pytest.mark.parametrize("checker", CHECKERS)
def test_a_checker_finds_nothing_new(reports, checker):
    found = [
        finding for report in reports for finding in report.findings if finding.checker == checker
    ]
    assert [finding for finding in found if finding.known_as is None] == []


@pytest.mark.release
def test_nodes_gateways_and_clients_are_all_counted(reports):
    clients = {"host", *(kind.name for kind in RESIDENTS if kind.is_ours)}
    for report in reports:
        owners = {checker: set() for checker in CHECKERS}
        for figure in +report.usages[-1]:
            owners[figure.checker].add(figure.owner.rstrip(" 123"))
        assert owners["disk"] >= {"node", "cluster", "processor", "projector", "connector"}
        assert owners["files"] == {"node", "clients"}
        assert owners["descriptors"] >= {"node", "gateway", *clients}
        assert owners["memory"] >= {"node", "gateway", "modules", *clients}
        assert owners["tasks"] >= {"gateway", *clients}


@pytest.mark.release
def test_a_fault_that_no_longer_shows_is_not_listed_as_known(reports):
    shown = {finding.known_as for report in reports for finding in report.findings}
    assert shown - {None} == set(KNOWN)


@pytest.mark.release
@pytest.mark.usefixtures("quiet")
def test_a_seed_repeats_its_run_and_all_figures():
    plan = Plan(
        nodes=1,
        residents=(long_lived.Member,),
        visitors=(short_lived.queue,),
        outages={5: outages.no_network},
    )
    reported = []
    first, second = run_seed(3, plan), run_seed(3, plan, notify=reported.append)
    assert reported[-1].endswith("burst 12 of 13")
    assert first.problems == []
    assert (first.trace, first.usages) == (second.trace, second.usages)
