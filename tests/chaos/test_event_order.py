"""The global order of events holds in the simulator, and its checks find planted mistakes."""

from __future__ import annotations

import pytest

from aegis_cluster.testing.report import Verdict
from chaos.event_order import run_seed
from chaos.soak import describe
from tests.planted import find, shared
from tests.testing import event_mistakes as planted

pytestmark = pytest.mark.usefixtures("quiet")

run_seed = shared(run_seed)


@pytest.mark.simulation
@pytest.mark.sampled
@pytest.mark.parametrize("seed", [2, 0, 1, *range(3, 10)])
def test_the_order_holds_with_failovers_and_wrong_clocks(seed):
    report = run_seed(seed)
    assert report.verdict is Verdict.OK, describe(report)


@pytest.mark.mistakes
@pytest.mark.sampled_mistakes
@pytest.mark.parametrize(
    ("mistake", "symptom"),
    [
        (planted.a_writer_forgets_the_stamps_that_it_has_seen, "before its causes"),
        (planted.a_reader_passes_an_idle_partition_without_a_seal, "where the live projection"),
        (planted.the_parts_of_an_append_get_stamps_of_their_own, "once and together"),
        (planted.a_projection_takes_partitions_as_they_come, "where the live projection"),
    ],
)
def test_some_seed_finds_the_planted_mistake(mistake, symptom):
    find(mistake, lambda seed: symptom in " ".join(run_seed(seed).problems), 50)
