"""`Deadlines` behaves like a dictionary that is searched from end to end."""

from __future__ import annotations

import random

import pytest

from aegis_cluster.basics.deadlines import Deadlines
from chaos.age.memory import held_bytes


@pytest.mark.parametrize("seed", range(5))
def test_it_agrees_with_a_plain_model(seed):
    rng = random.Random(seed)
    model = {key: rng.randrange(100) for key in range(20)}
    deadlines = Deadlines(model.items())
    for now in range(2_000):
        key = rng.randrange(60)
        choice = rng.random()
        if choice < 0.6:
            at = now + rng.randrange(-5, 500)
            deadlines.schedule(key, at)
            if at < model.get(key, at + 1):
                model.pop(key, None)
                model[key] = at
        elif choice < 0.9:
            deadlines.cancel(key)
            model.pop(key, None)
        else:
            due = sorted((key for key in model if model[key] <= now), key=model.get)[:3]
            assert deadlines.pop_due(now, 3) == due
            model = {key: at for key, at in model.items() if key not in due}
        assert len(deadlines) == len(model)
        assert (key in deadlines) == (key in model)


def test_cancelled_keys_leave_memory_before_their_time():
    deadlines = Deadlines()
    for key in range(10_000):
        deadlines.schedule(key, 10**12)
        deadlines.cancel(key)
    assert held_bytes(deadlines) < 10_000
