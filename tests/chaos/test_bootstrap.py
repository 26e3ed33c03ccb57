"""Empty nodes form one cluster, old disks lose nothing, and these runs find mistakes there."""

from __future__ import annotations

import pytest

from aegis_cluster.testing.report import Verdict
from chaos.bootstrap.run import run_seed
from chaos.soak import describe
from tests.chaos import bootstrap_mistakes as mistakes
from tests.planted import find

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]


@pytest.mark.sampled
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(4))
def test_one_cluster_forms_and_keeps_its_writes(seed):
    report = run_seed(seed, rollbacks=2 if seed < 1 else 0)
    assert report.verdict is Verdict.OK, describe(report)


@pytest.mark.sampled
@pytest.mark.mistakes
@pytest.mark.parametrize(
    ("mistake", "rollbacks", "finding"),
    [
        (mistakes.the_first_peer_founds_at_its_start, 0, "founded unasked"),
        (mistakes.the_first_peer_founds_again_on_a_new_disk, 0, "second cluster"),
        (mistakes.an_old_disk_is_trusted, 1, "state machine safety"),
        (mistakes.init_goes_on_without_a_silent_peer, 0, "do not form their cluster"),
        (mistakes.a_witness_forgets_at_its_restart, 1, "state machine safety"),
        (mistakes.ready_means_only_that_a_node_answers, 1, "status says ready"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_planted_mistake_is_found(monkeypatch, mistake, rollbacks, finding):
    mistake(monkeypatch)
    find(mistake, lambda seed: any(finding in it for it in run_seed(seed, rollbacks).problems))
