"""Months pass: everybody is still at work, and nothing follows the past but the known faults."""

from __future__ import annotations

import logging

import pytest

from aegis_cluster.testing.simulation import Verdict
from chaos.age import residents, troubles, visitors
from chaos.age.findings import CHECKERS, KNOWN
from chaos.age.plan import KINDS, RESIDENTS, TROUBLES, Plan
from chaos.age.run import run_seed

pytestmark = pytest.mark.simulation


class StillThere(AssertionError):
    """A known fault has shown."""


@pytest.fixture(scope="module")
def reports():
    logging.disable(logging.CRITICAL)
    try:
        return [run_seed(KINDS.index(kind)) for kind in ("usual", "calm", "stormy")]
    finally:
        logging.disable(logging.NOTSET)


def test_months_pass_with_every_trouble_and_without_a_new_fault(reports):
    for report in reports:
        assert report.problems == []
        assert report.verdict is Verdict.OK
        assert report.counts["days"] > 100
    steps = {act.partition(": ")[2] for act in reports[0].acts}
    assert {"power_cut", "the last burst", *(one.__name__ for one in TROUBLES)} <= steps


@pytest.mark.parametrize("checker", CHECKERS)
def test_a_checker_finds_nothing_new(reports, checker):
    found = [one for report in reports for one in report.findings if one.checker == checker]
    assert [one for one in found if one.known_as is None] == []


def test_nodes_gateways_and_clients_are_all_counted(reports):
    clients = {"host", *(kind.name for kind in RESIDENTS if kind.is_ours)}
    for report in reports:
        owners = {checker: set() for checker in CHECKERS}
        for figure in +report.censuses[-1]:
            owners[figure.checker].add(figure.owner.rstrip(" 123"))
        assert owners["disk"] >= {"node", "cluster", "processor", "projector", "connector"}
        assert owners["files"] == {"node", "clients"}
        assert owners["descriptors"] >= {"node", "gateway", *clients}
        assert owners["memory"] >= {"node", "gateway", "modules", *clients}
        assert owners["tasks"] >= {"gateway", *clients}


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(fault, marks=pytest.mark.xfail(strict=True, raises=StillThere, reason=fault))
        for fault in KNOWN
    ],
)
def test_it_is_not_true_that(reports, fault):
    shown = [str(one) for report in reports for one in report.findings if one.known_as == fault]
    if shown:
        raise StillThere(shown)


@pytest.mark.usefixtures("quiet")
def test_a_seed_repeats_its_run_and_all_figures():
    plan = Plan(
        nodes=1,
        residents=(residents.Member,),
        visitors=(visitors.queue,),
        troubles={5: troubles.no_network},
    )
    told = []
    first, second = run_seed(3, plan), run_seed(3, plan, tell=told.append)
    assert told[-1].endswith("burst 12 of 13")
    assert first.problems == []
    assert (first.trace, first.censuses) == (second.trace, second.censuses)
