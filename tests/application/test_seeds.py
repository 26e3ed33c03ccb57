"""Drawn seeds find no fault in the whole application but the known ones, and each of those."""

from __future__ import annotations

import itertools

import pytest

from chaos.application.events import EVENTS
from chaos.application.features import FEATURES
from chaos.application.findings import Finding
from chaos.application.known import KNOWN, KnownDefect, known_as, some_of
from chaos.application.run import EVENTS_PER_SEED, Plan, draw_plan, problems_of, run

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

SEEDS = (20, 34, 144, 230, 279)
TRIES = 4
"""For a known fault, the plans of each length."""


def test_these_seeds_draw_every_event():
    assert {event for seed in SEEDS for event in draw_plan(seed).events} == EVENTS.keys()


@pytest.mark.parametrize("seed", SEEDS)
def test_a_seed_finds_only_known_faults_in_its_share_of_the_features(seed):
    """Together, the cases have every event and every feature."""
    plan = draw_plan(seed)._replace(features=tuple(FEATURES)[SEEDS.index(seed) :: len(SEEDS)])
    assert [each for each in run(plan).findings if not known_as(each)] == [], plan.command


@pytest.mark.release
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("seed", sorted({*SEEDS, *range(7)}))
def test_a_seed_finds_only_known_faults(seed):
    assert problems_of(seed) == []


@pytest.mark.parametrize(
    "features",
    [("windows", "projection", "outbox"), pytest.param(tuple(FEATURES), marks=pytest.mark.release)],
)
def test_a_plan_gives_the_same_run_again(features):
    plan = Plan(0, ("restore",), features)
    assert run(plan) == run(plan)


def test_the_advice_to_start_again_is_complete():
    lines = []
    assert run(Plan(22, ("retention", "restore"), ("mirror",)), lines.append).findings == []
    assert any("stops with" in line for line in lines)


def test_more_partitions_stop_no_processor():
    lines = []
    assert run(Plan(0, ("more_partitions",), ("totals",)), lines.append).findings == []
    assert not any("stops with" in line for line in lines)


@pytest.mark.parametrize(
    "events",
    [
        ("acls", "absence", "reset", "new_version"),
        ("new_version", "restore", "reset", "feed_made_again"),
        ("retention", "recovery", "reset", "new_version"),
    ],
    ids=" ".join,
)
def test_live_tables_are_rebuilt_without_renaming_steps_or_emptying_sinks(events):
    assert run(Plan(0, events, ("live_tables",))).findings == []


class StillThere(Exception):
    pass


def plans_that_may_show(known):
    """The beginnings of drawn plans that end with its cause, with one of its features."""
    features = tuple(FEATURES.keys() & known.features[:1]) or ("producer",)
    for length in range(1, EVENTS_PER_SEED + 1):
        plans = (Plan(seed, draw_plan(seed).events[:length], features) for seed in range(400))
        yield from itertools.islice((p for p in plans if known.may_follow(p.events)), TRIES)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(
            name, marks=pytest.mark.xfail(reason=known.description, raises=StillThere, strict=True)
        )
        for name, known in KNOWN.items()
    ],
)
def test_a_known_fault_is_mended(name):
    for plan in plans_that_may_show(KNOWN[name]):
        findings = run(plan).findings
        assert all(map(known_as, findings)), plan.command
        if name in map(known_as, findings):
            raise StillThere(plan.command)


test_a_known_fault_is_mended.__test__ = bool(KNOWN)  # without cases it would count as skipped


def test_a_known_fault_explains_no_other_feature_cause_or_symptom():
    known = KnownDefect(
        "", ("totals",), after="reset", symptom=some_of("repeats old", "repeats undone")
    )
    finding = Finding("totals", ("start", "kill", "reset"), "repeats old, repeats undone")
    assert known.explains(finding)
    assert not known.explains(finding._replace(feature="group"))
    assert not known.explains(finding._replace(events=("start", "reset", "kill")))
    assert not known.explains(finding._replace(symptom="lacks new, repeats old"))
