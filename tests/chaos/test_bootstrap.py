"""Empty nodes form one cluster, old disks lose nothing, and these runs find mistakes there."""

from __future__ import annotations

import pytest

from aegis_cluster.testing.report import Verdict
from chaos.bootstrap.copies import ROLES, CopiedDisk
from chaos.bootstrap.run import run_seed
from chaos.soak import describe
from tests.chaos import bootstrap_mistakes as mistakes
from tests.planted import assert_found, find

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]


@pytest.mark.sampled
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(4))
def test_one_cluster_forms_and_keeps_its_writes(seed):
    report = run_seed(seed, rollbacks=2 if seed < 1 else 0)
    assert report.verdict is Verdict.OK, describe(report)


@pytest.mark.sampled_mistakes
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
def test_a_planted_mistake_is_found(mistake, rollbacks, finding):
    find(
        mistake,
        lambda seed: any(finding in problem for problem in run_seed(seed, rollbacks).problems),
    )


STAGES = [
    (file, part) for file in ("candidate", "addresses", "identity") for part in ("content", "name")
]
"""The syncs of a node that enters a cluster."""


@pytest.mark.simulation
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("stage", STAGES, ids="-".join)
def test_a_copy_from_any_stage_of_the_bootstrap_loses_nothing(role, stage, seed):
    run = CopiedDisk(seed, role, STAGES.index(stage))
    report = run.run()
    assert report.verdict is Verdict.OK, describe(report)
    assert len(run.copies) == len(STAGES)


@pytest.mark.mistakes
def test_a_copy_of_a_waiting_disk_that_is_trusted_is_found():
    stage = STAGES.index(("candidate", "name"))
    assert_found(
        mistakes.an_old_disk_is_trusted,
        lambda seed: CopiedDisk(seed, "initial member", stage).run().verdict is Verdict.SAFETY,
        seeds=range(10),
    )
