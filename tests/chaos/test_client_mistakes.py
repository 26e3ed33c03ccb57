"""The simulator finds every mistake that is planted in the client library."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Final

import pytest

from aegis_cluster.testing.load import mover
from aegis_cluster.testing.plan import draw_plan
from aegis_cluster.testing.report import Verdict
from aegis_cluster.testing.simulation import run_seed
from chaos.scenarios import OLD_LEADER, RETENTION, SCAVENGING, scenario, transactional
from tests.chaos import client_mistakes as planted
from tests.planted import find

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.testing.plan import Plan
    from tests.planted import Mistake

pytestmark = [pytest.mark.mistakes, pytest.mark.usefixtures("quiet")]

SEEDS_MAX: Final = 50
"""The number of seeds to try, from 0, if the known seed does not find the mistake."""


def old_leader(seed: int) -> Plan:
    return scenario(seed, OLD_LEADER)


def retention(seed: int) -> Plan:
    return scenario(seed, RETENTION)


def events(seed: int) -> Plan:
    return scenario(seed, SCAVENGING)


def jobs(seed: int) -> Plan:
    plan = draw_plan(random.Random(seed))
    plan.workloads = ("jobs",)
    return plan


MISTAKES: Final[list[tuple[Mistake, Callable[[int], Plan]]]] = [
    (planted.a_broken_link_says_that_nothing_was_sent, old_leader),
    (planted.answered_requests_are_kept, old_leader),
    (planted.what_was_given_up_keeps_its_epoch, old_leader),
    (planted.a_retry_goes_behind_what_waits, old_leader),
    (planted.answers_count_after_a_seek, retention),
    (planted.aborted_records_are_handed_out, transactional),
    (planted.a_group_begins_at_the_end, jobs),
    (planted.an_abort_hands_nothing_out_again, transactional),
    (planted.a_commit_waits_for_nothing, transactional),
    (planted.events_get_another_id_with_each_try, events),
]


@pytest.mark.sampled_mistakes
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("mistake", "plan"), MISTAKES, ids=[row[0].__name__ for row in MISTAKES])
def test_some_seed_finds_the_planted_mistake(mistake: Mistake, plan: Callable[[int], Plan]) -> None:
    def is_found(seed: int) -> bool:
        return run_seed(seed, plan(seed)).verdict not in (Verdict.OK, Verdict.CRASH)

    find(mistake, is_found, SEEDS_MAX)


@pytest.mark.release
@pytest.mark.timeout(600)
def test_an_unknown_end_that_is_reported_as_an_abort_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Clients give up sooner than usual here, because few outages last long enough."""
    monkeypatch.setattr(mover, "CALL_S", 0.2)

    def is_found(seed: int) -> bool:
        plan = transactional(seed, {"kill_coordinator": 1}, tellers=4, repeated=0.0, restarts=False)
        plan.fault_every_us = 500_000
        return run_seed(seed, plan).verdict is Verdict.SAFETY

    find(planted.an_unknown_end_is_told_as_an_abort, is_found, SEEDS_MAX)
