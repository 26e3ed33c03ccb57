"""After every round, all that a store reports as durable survives the worst power cut."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.storage.power_cuts import PATHS, PowerCuts

SEEDS = 100
STEPS = 80
TIMES_MIN = 10


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("first_seed", range(0, 5 * SEEDS, SEEDS))
def test_what_is_reported_durable_survives_on_every_path_of_a_round(first_seed):
    paths = Counter()

    def rare():
        return {path: paths[path] for path in PATHS if paths[path] < TIMES_MIN}

    for seed in range(first_seed, first_seed + 2 * SEEDS):
        if seed >= first_seed + SEEDS and not rare():  # a rare path may need a few more seeds
            break
        print(f"SEED {seed}")  # noqa: T201 - shown by pytest when the seed fails
        paths += PowerCuts(seed).run(STEPS)
    assert paths.keys() <= set(PATHS)
    assert rare() == {}
