"""The small decisions of the bootstrap, of old disks and of readiness."""

from __future__ import annotations

from itertools import pairwise, permutations

import pytest

from aegis_cluster.client.admin.readiness import FaultOrigin, ReadinessProblem
from aegis_cluster.cluster.disk_marks import RUNS_KEPT, DiskMarks
from aegis_cluster.errors import ConfigError
from aegis_cluster.http.readiness import LASTING_S, ReadinessTracker
from aegis_cluster.ids import Member
from aegis_cluster.node.supervision import EXIT_DISK_ROLLBACK
from aegis_cluster.security import secret
from tests.node.test_supervision import S0, S1, started, without_reports

ME = Member(1, "disk")


def test_a_copy_is_known_however_far_it_counts_on():
    copy = DiskMarks().advanced(ME, "first")
    reported = copy.advanced(ME, "first")
    for run in range(5):
        copy = copy.advanced(ME, f"copy-{run}")
    assert copy.lacks(ME, reported.own)
    assert not copy.lacks(Member(1, "renewed"), reported.own)


def test_a_witness_that_was_away_for_many_restarts_accuses_nobody():
    marks = reported = DiskMarks().advanced(ME, "first")
    for run in range(RUNS_KEPT + 1):
        marks = marks.advanced(ME, str(run))
        assert not marks.lacks(ME, reported.own)


def test_no_shard_runs_when_the_disk_becomes_a_new_member():
    core = started(2)
    core.renew = lambda: core.asked.append(("renew", None))
    core.exited(S0, EXIT_DISK_ROLLBACK, 10)
    core.tick(10_000)
    assert without_reports(core) == [("kill", S1)]
    core.exited(S1, -9, 10_010)
    core.tick(10_010)
    assert without_reports(core) == [("renew", None), ("start", S0), ("start", S1)]


def test_a_node_that_was_ready_fails_only_by_its_own_lasting_fault():
    local, unclear = ReadinessProblem("own"), ReadinessProblem("unclear", blame=FaultOrigin.UNCLEAR)
    node = ReadinessTracker()
    assert node.judge([local, unclear], 0) == [local, unclear]
    assert node.judge([ReadinessProblem("another's", blame=FaultOrigin.OTHERS)], 1) == []
    assert node.judge([local, unclear], 2) == []
    assert node.judge([local, unclear], 2 + LASTING_S) == [local]


def test_a_rotation_changes_all_keys_but_the_one_that_applications_know():
    old = secret.new_secret()
    before, after = secret.derive(old), secret.derive(secret.new_secret(old))
    assert before.server == after.server
    for use in ("node", "admin", "gateway"):
        assert getattr(before, use).public != getattr(after, use).public


@pytest.mark.parametrize("keeps_credentials", [True, False])
def test_nodes_at_neighbouring_steps_of_a_rotation_connect_both_ways(keeps_credentials):
    old = secret.new_secret()
    new = secret.new_secret(old if keeps_credentials else None)
    steps = [secret.SecretKeys(given) for given in ([old], [old, new], [new, old], [new])]
    for neighbours in pairwise(steps):
        for dialling, listening in permutations(neighbours):
            assert listening.own.public in dialling.links.servers
            assert any(listening.peer(pair.public) for pair in dialling.links.pairs)


@pytest.mark.parametrize("text", ["tiny-one", "has white space in its middle"])
def test_a_bad_secret_or_credential_is_refused_and_not_shown(text):
    for read in (lambda: secret.read_secrets(text, None), lambda: secret.credential_links(text)):
        with pytest.raises(ConfigError) as refused:
            read()
        assert text not in str(refused.value)
