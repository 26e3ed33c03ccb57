"""Backups under faults, and mistakes in them that only these runs find."""

from __future__ import annotations

import pytest

from aegis_cluster.backup import cut, remove
from aegis_cluster.backup.log_copy import LogCopy, Runs
from aegis_cluster.broker.replica.replicas import ReplicaManager
from aegis_cluster.broker.upkeep.backups import Backups
from aegis_cluster.testing.simulation import Verdict
from chaos.backups.simulation import BackupSimulation, backup_plan
from tests.planted import find

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]


def held_shards_go_on_applying(monkeypatch):
    monkeypatch.setattr(ReplicaManager, "defers", lambda *_: False)


def a_hold_that_has_ended_gives_a_cut(monkeypatch):
    take = Backups._cut

    def take_anyway(self, exchange, request):
        if pin := self._of_cut(request.token, request.cut):
            pin.held_until_ms = 0
        take(self, exchange, request)

    monkeypatch.setattr(Backups, "_cut", take_anyway)


def a_replaced_leader_gives_the_cut(monkeypatch):
    def oldest_leaders(cuts):
        led = [(log, shard) for shard, of_shard in cuts.items() for log in of_shard.led]
        return {log.log: (log, shard) for log, shard in sorted(led, key=lambda p: -p[0].term)}

    monkeypatch.setattr(cut, "_true_leaders", oldest_leaders)


def frames_compacted_after_the_cut_are_copied(monkeypatch):
    monkeypatch.setattr(Backups, "_trusted_to", lambda *_: 2**62)


def a_backup_keeps_values_whose_tombstones_are_gone(monkeypatch):
    begin = Runs.__init__

    def begin_carelessly(self, *arguments):
        begin(self, *arguments)
        self._tombstones_to = 0

    monkeypatch.setattr(Runs, "__init__", begin_carelessly)


def a_backup_keeps_records_whose_abort_is_forgotten(monkeypatch):
    monkeypatch.setattr(LogCopy, "_lasting_runs", lambda self, _: self.runs)


def an_earlier_state_serves_across_gaps(monkeypatch):
    monkeypatch.setattr(LogCopy, "needs_state", lambda _: False)


def a_paused_removal_goes_on(monkeypatch):
    monkeypatch.setattr(remove, "_delete", lambda archive, _, path: archive.delete(path))


MISTAKES = [
    (held_shards_go_on_applying, "not of one point"),
    (a_hold_that_has_ended_gives_a_cut, "not of one point"),
    (a_replaced_leader_gives_the_cut, "not of one point"),
    (frames_compacted_after_the_cut_are_copied, "its table has"),
    (a_backup_keeps_values_whose_tombstones_are_gone, "its table has b'once"),
    (a_backup_keeps_records_whose_abort_is_forgotten, "its table has"),
    (an_earlier_state_serves_across_gaps, "cannot be restored"),
    (a_paused_removal_goes_on, "loses its file"),
]


@pytest.mark.mistakes
@pytest.mark.parametrize(("mistake", "says"), MISTAKES, ids=[m.__name__ for m, _ in MISTAKES])
def test_some_seed_finds_the_planted_mistake(mistake, says, monkeypatch):
    mistake(monkeypatch)

    def is_found(seed):
        report = BackupSimulation(seed, backup_plan(seed, "tables")).run()
        return any(says in problem for problem in report.problems)

    find(mistake, is_found)


@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(4))
def test_every_backup_under_faults_is_whole_and_of_one_point(seed):
    report = BackupSimulation(seed).run()
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts["backups"] >= 1
