"""The simulator finds every mistake that is planted in the removal of frames and segments."""

from __future__ import annotations

import pytest

from aegis_cluster.testing.report import Verdict
from aegis_cluster.testing.simulation import run_seed
from chaos.scenarios import COMPACTING, scenario
from tests.chaos import compaction_mistakes as planted
from tests.planted import find, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

MISTAKES = [
    (planted.gaps_are_accepted_without_their_state, "the snapshot is missing"),
    (planted.frames_go_before_a_snapshot_has_them, "the snapshot is missing"),
    (planted.the_rests_of_joined_segments_count_as_segments, "has no damage, and says"),
    (planted.a_member_says_that_it_is_as_far_as_its_leader, "is wrong about|: aborted"),
    (planted.tombstones_go_at_their_first_pass, "deleted before it began|is wrong about"),
    (planted.aborted_records_count_as_the_latest, "is wrong about|: aborted"),
]


@shared
def run(seed):
    return run_seed(seed, scenario(seed, COMPACTING, nodes=3))


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.parametrize(
    ("mistake", "says"), MISTAKES, ids=[mistake.__name__ for mistake, _ in MISTAKES]
)
def test_some_seed_finds_the_planted_mistake(mistake, says):
    def is_found(seed):
        return any(part in problem for problem in run(seed).problems for part in says.split("|"))

    find(mistake, is_found)


@pytest.mark.sampled
@pytest.mark.simulation
@pytest.mark.parametrize("seed", [2, 0, 1])
def test_without_a_mistake_all_promises_are_kept(seed):
    report = run(seed)
    assert report.verdict is Verdict.OK, report.problems
