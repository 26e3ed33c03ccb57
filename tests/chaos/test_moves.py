"""Acts of an operator end whoever dies at their steps, and these runs find mistakes there."""

from __future__ import annotations

import pytest

from aegis_cluster.testing.report import Verdict
from chaos import moves
from chaos.soak import describe
from tests.chaos import moves_mistakes as mistakes
from tests.planted import find, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]


@shared
def run(seed):
    return moves.Moving(seed).run()


@pytest.mark.sampled
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(4))
def test_nodes_leave_whoever_dies_at_a_step(seed):
    report = run(seed)
    assert report.verdict is Verdict.OK, describe(report)


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.parametrize(
    ("mistake", "finding"),
    [
        (mistakes.a_new_controller_does_not_go_on, "moves do not end"),
        (mistakes.a_silent_leader_counts_as_done, "was removed, and log"),
        (mistakes.a_node_goes_before_its_replicas, "was removed, and log"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_planted_mistake_is_found(mistake, finding):
    find(mistake, lambda seed: any(finding in what for what in run(seed).problems))
