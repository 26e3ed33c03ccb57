"""Each key keeps its order while its topic grows under faults, and these runs find mistakes."""

import pytest

from aegis_cluster.testing.report import Verdict
from chaos import added_partitions
from tests.chaos import added_partitions_mistakes as mistakes
from tests.planted import find, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

run = shared(added_partitions.run_seed)


@pytest.mark.simulation
@pytest.mark.parametrize("seed", [0, 1, 2, 102])
def test_a_topic_grows_under_writers_readers_and_faults(seed):
    report = run(seed)
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts["growths"] > 1


@pytest.mark.mistakes
@pytest.mark.parametrize(
    "mistake",
    [
        mistakes.leaders_take_batches_of_the_old_count,
        mistakes.unanswered_batches_are_hashed_again,
        mistakes.members_do_not_wait_for_each_other,
    ],
    ids=lambda mistake: mistake.__name__,
)
def test_a_planted_mistake_is_found(mistake):
    find(mistake, lambda seed: any(" after " in problem for problem in run(seed).problems))
