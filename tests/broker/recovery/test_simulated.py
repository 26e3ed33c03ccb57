"""Recoveries under load, in which the command and a survivor die; see `chaos.recovery`."""

from __future__ import annotations

import pytest

from aegis_cluster.cluster.recovery_plan import Survivors
from chaos.recovery.run import Case, run_seed
from tests.broker.recovery.mistakes import MISTAKES
from tests.planted import assert_found, find

pytestmark = pytest.mark.usefixtures("quiet")


@pytest.mark.simulation
@pytest.mark.parametrize(
    "case",
    [Case(3, 2, 3), Case(3, 2, 3, shards=2, fate="replaced"), Case(5, 2, 3, shrinks=True)],
    ids=str,
)
def test_everything_goes_on(case):
    assert run_seed(1, case) == []


@pytest.mark.release
@pytest.mark.simulation
def test_a_hanging_transaction_ends_soon_without_links_to_its_coordinator():
    assert run_seed(939) == []


@pytest.mark.release
@pytest.mark.simulation
def test_the_offsets_of_readers_survive_a_crash_of_the_only_survivor():
    assert run_seed(3259) == []


@pytest.mark.simulation
@pytest.mark.parametrize("moves", ["after", "during"])
@pytest.mark.parametrize(
    "case", [Case(4, 3, 3, fate="stay"), Case(4, 2, 3), Case(5, 4, 3, fate="replaced")], ids=str
)
def test_everything_goes_on_when_replicas_have_moved(case, moves):
    assert run_seed(1, case._replace(moves=moves)) == []


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.parametrize(
    ("mistake", "case", "words"), MISTAKES, ids=[m[0].__name__ for m in MISTAKES]
)
def test_a_planted_mistake_is_found(mistake, case, words):
    find(mistake, lambda seed: any(words in problem for problem in run_seed(seed, case)))


def a_moved_replica_counts_as_damaged(patch):
    damaged = Survivors.damaged

    def wrong(self, log_id):
        moved = {member for member, each in self.logs[log_id] if log_id and each.is_incomplete}
        return damaged(self, log_id) | moved

    patch.setattr(Survivors, "damaged", wrong)


@pytest.mark.release
@pytest.mark.mistakes
def test_a_replica_that_has_moved_away_must_not_count_as_damaged():
    case = Case(4, 3, 3, kills=False, moves="after")
    assert_found(
        a_moved_replica_counts_as_damaged, lambda: "without a leader" in str(run_seed(1, case))
    )
