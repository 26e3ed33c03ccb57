"""Backups under faults, and mistakes in them that only these runs find."""

from __future__ import annotations

import pytest

from aegis_cluster.backup.log_copy import FrameRunBuilder, LogCopy
from aegis_cluster.backup.presence import ArchiveLockFile
from aegis_cluster.broker.maintenance.backups import Backups
from aegis_cluster.broker.replica.replicas import ReplicaManager
from aegis_cluster.testing.report import Verdict
from chaos.backups.simulation import (
    BackupSimulation,
    killed_commands,
    scavenged,
    slow_copies,
    slow_cuts,
)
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


def compaction_goes_on_after_the_cut(monkeypatch):
    enforce = Backups._enforce

    def enforce_only_holds(self):
        enforce(self)
        self._env.is_pinned = False

    monkeypatch.setattr(Backups, "_enforce", enforce_only_holds)


def a_backup_keeps_values_whose_tombstones_are_gone(monkeypatch):
    begin = FrameRunBuilder.__init__

    def begin_carelessly(self, *arguments):
        begin(self, *arguments)
        self._tombstones_to = 0

    monkeypatch.setattr(FrameRunBuilder, "__init__", begin_carelessly)


def a_backup_keeps_records_whose_abort_is_forgotten(monkeypatch):
    monkeypatch.setattr(LogCopy, "_lasting_runs", lambda self, _: self.runs)


def an_earlier_state_serves_across_gaps(monkeypatch):
    monkeypatch.setattr(LogCopy, "needs_state", lambda _: False)


def the_pins_of_a_killed_command_stay(monkeypatch):
    pin = Backups._pin

    def pin_for_ever(self, exchange, request):
        pin(self, exchange, request)
        if request.keep:
            self._pins[request.token].expires_ms = 2**62

    monkeypatch.setattr(Backups, "_pin", pin_for_ever)


def a_killed_command_counts_as_running(monkeypatch):
    def all_others(self, kind):
        entries = self._archive.entries("running")
        return {e.name: e.modified_s for e in entries if f"/{kind}-" in e.name}

    monkeypatch.setattr(ArchiveLockFile, "others", all_others)


MISTAKES = [
    (held_shards_go_on_applying, "not of one point", slow_cuts),
    (a_hold_that_has_ended_gives_a_cut, "not of one point", slow_cuts),
    (compaction_goes_on_after_the_cut, "its table has", slow_copies),
    (a_backup_keeps_values_whose_tombstones_are_gone, "its table has b'once", slow_copies),
    (a_backup_keeps_records_whose_abort_is_forgotten, "its table has", slow_copies),
    (an_earlier_state_serves_across_gaps, "cannot be restored", scavenged),
    (the_pins_of_a_killed_command_stay, "does not come to its end", killed_commands),
    (a_killed_command_counts_as_running, "does not come to its end", killed_commands),
]


@pytest.mark.sampled_mistakes("says")
@pytest.mark.mistakes
@pytest.mark.parametrize(
    ("mistake", "says", "plan"), MISTAKES, ids=[m[0].__name__ for m in MISTAKES]
)
def test_some_seed_finds_the_planted_mistake(mistake, says, plan):
    def is_found(seed):
        report = BackupSimulation(seed, plan(seed)).run()
        return any(says in problem for problem in report.problems)

    find(mistake, is_found)


@pytest.mark.sampled
@pytest.mark.simulation
@pytest.mark.parametrize("seed", [0, 1, 6, 7])
def test_every_backup_under_faults_is_whole_and_of_one_point(seed):
    report = BackupSimulation(seed).run()
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts["backups"] >= 1
