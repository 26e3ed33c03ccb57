"""After random work and random crashes, a store has all durable frames and no invented ones."""

from __future__ import annotations

import random

import pytest

from aegis_cluster.storage.shard.checkpoints import Checkpoints
from tests.storage.machine import Machine

SEEDS = 300
SEEDS_PER_CASE = 10
STEPS = 60


def run(seed: int, steps: int = STEPS) -> Machine:
    """Run one seed from start to end."""
    machine = Machine(random.Random(seed))
    machine.step_create()
    for _ in range(steps):
        if machine.rng.random() < 0.03:
            machine.crash_after(machine.rng.randrange(1, 40))
        machine.step()
    machine.die()
    machine.step_reads()
    return machine


@pytest.mark.slow
@pytest.mark.parametrize("start", range(0, SEEDS, SEEDS_PER_CASE))
def test_durable_frames_survive_any_crash(start: int) -> None:
    for seed in range(start, start + SEEDS_PER_CASE):
        print(f"SEED {seed}")  # noqa: T201 - shown by pytest when the seed fails
        run(seed)


@pytest.mark.slow
def test_wipes_of_the_journal_lose_no_durable_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    begin = Checkpoints.begin

    def begin_with_wipe(checkpoints):
        checkpoints.wipe_journal()
        return begin(checkpoints)

    monkeypatch.setattr(Checkpoints, "begin", begin_with_wipe)
    for seed in range(40):
        run(seed)


def test_a_seed_gives_the_same_disk_twice() -> None:
    assert run(7).disk.files() == run(7).disk.files()
