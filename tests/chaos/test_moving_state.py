"""Processors give the results of a run without growth, and these runs find mistakes."""

import pytest

from aegis_cluster.testing.report import Verdict
from chaos import moving_state
from tests.chaos import moving_state_mistakes as mistakes
from tests.planted import find, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

run = shared(moving_state.run_seed)


@pytest.mark.simulation
def test_sources_grow_under_processors_and_faults():
    report = run(0)
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts["growths"] > 1


@pytest.mark.mistakes
@pytest.mark.parametrize(
    "mistake",
    [
        mistakes.timers_stay_behind,
        mistakes.tasks_arrive_before_all_have_left,
    ],
    ids=lambda mistake: mistake.__name__,
)
def test_a_planted_mistake_is_found(mistake):
    find(mistake, lambda seed: any("has the results" in text for text in run(seed).problems))
