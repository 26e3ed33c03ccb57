"""Engines of a shared directory find out which of them is better."""

from itertools import product

import pytest

from aegis_cluster.host import task_process
from aegis_cluster.node.directory import succession
from aegis_cluster.node.directory.succession import (
    SETTLED_BEATS,
    SILENT_S,
    ServerElection,
    rank_here,
)


class Engines:
    def __init__(self, folder):
        self.folder, self.now, self.ranks, self.all = folder, 0.0, {}, []

    def add(self, rank):
        name = len(self.ranks)
        engine = ServerElection(self.folder, lambda: self.ranks.get(name, rank), lambda: self.now)
        self.ranks[name] = rank
        engine.announce()
        self.all.append(engine)
        return engine

    def wait(self, seconds, *running):
        for _ in range(int(seconds)):
            self.now += 1
            for engine in running:
                engine.announce()
                engine.has_better()


@pytest.fixture
def engines(tmp_path):
    all_engines = Engines(tmp_path)
    yield all_engines
    for engine in all_engines.all:
        engine.withdraw()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("current", "other"), list(product(range(3), repeat=2)))
def test_only_a_better_engine_that_has_stayed_is_a_successor(engines, current, other):
    server, newcomer = engines.add(current), engines.add(other)
    assert (server.has_better(), server.has_successor()) == (other < current, False)
    engines.wait(SETTLED_BEATS, server, newcomer)
    assert server.has_successor() == (other < current)
    newcomer.withdraw()
    assert not server.has_better()


def test_nobody_waits_for_a_suspended_engine_until_it_runs_again(engines):
    worker, web = engines.add(2), engines.add(0)
    engines.wait(60, web, worker)
    engines.wait(SILENT_S - 1, worker)
    assert worker.has_better()
    engines.wait(1, worker)
    assert not worker.has_better()
    engines.wait(1, web)
    assert worker.has_successor()


def test_a_server_that_begins_to_run_tasks_has_a_successor_at_once(engines):
    server, web = engines.add(0), engines.add(0)
    engines.wait(SETTLED_BEATS, server, web)
    engines.ranks[0] = 1
    server.announce()
    assert server.has_successor()


def test_the_file_of_a_killed_process_is_removed_and_a_removed_one_comes_back(engines, tmp_path):
    (tmp_path / "standby-0-killed").write_text("9")
    worker = engines.add(1)
    assert not worker.has_better()
    web = engines.add(0)
    next(tmp_path.glob("standby-0-*")).unlink()
    engines.wait(1, web)
    assert worker.has_better()


def test_the_owner_comes_before_root_and_then_the_process_with_fewer_tasks(monkeypatch):
    ranks = []
    for is_guest, load in product((False, True), task_process.TaskLoad):
        monkeypatch.setattr(succession, "task_load", lambda load=load: load)
        ranks.append(rank_here(is_guest=is_guest))
    assert ranks == sorted(set(ranks))
