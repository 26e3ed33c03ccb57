"""The simulation runs a few hundred small clusters, each from one seed."""

from __future__ import annotations

import pytest

from tests.raft.simulation import RaftSimulation

SEEDS_PER_TEST = 20
STEPS = 4_000


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 300, SEEDS_PER_TEST))
def test_safety_under_faults_then_progress(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        print(f"SEED {seed}; replay: RaftSimulation({seed}).run({STEPS})")  # noqa: T201
        RaftSimulation(seed).run(STEPS)


def test_the_simulation_elects_leaders_commits_entries_and_serves_reads() -> None:
    """A simulation without elections, commits and reads would find no mistake."""
    worlds = [RaftSimulation(seed) for seed in range(SEEDS_PER_TEST)]
    for world in worlds:
        world.run(STEPS)
    assert sum(len(world.leaders) for world in worlds) > 40
    assert sum(world.committed_last for world in worlds) > 500
    assert sum(len(host.ready) for world in worlds for host in world.hosts.values()) > 100


def test_the_same_seed_gives_the_same_run() -> None:
    first, second = RaftSimulation(7), RaftSimulation(7)
    first.run(STEPS)
    second.run(STEPS)
    assert first.committed == second.committed
    assert first.leaders == second.leaders
    assert first.letters == second.letters
