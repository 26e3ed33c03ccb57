"""The pauses between tries."""

from __future__ import annotations

import asyncio
import math
import random

import pytest

from aegis_cluster.basics.concurrency.backoff import ASKED_S_MAX, Backoff, RetryDelays
from aegis_cluster.errors import Throttled
from tests.places import run_simulated

EXACT = Backoff(1.0, 5.0, jitter=0)


def test_pauses_grow_to_their_limit_and_stay_there():
    assert [EXACT.pause_s(failures) for failures in (0, 1, 2, 3, 10**9)] == [1, 2, 4, 5, 5]


@pytest.mark.parametrize(("failures", "full_s"), [(0, 1.0), (50, 5.0)])
def test_pauses_differ_by_chance_also_at_the_limit(failures, full_s):
    pauses = {Backoff(1.0, 5.0).pause_s(failures) for _ in range(50)}
    assert len(pauses) > 40
    assert all(0.75 * full_s <= pause <= full_s for pause in pauses)


def test_no_pause_is_shorter_than_a_node_has_asked_for():
    busy = Throttled("Busy.", retry_after_ms=8_000)
    pauses = {Backoff(1.0, 5.0).pause_s(0, busy) for _ in range(50)}
    assert len(pauses) > 40
    assert all(8 <= pause <= 10 for pause in pauses)


@pytest.mark.parametrize(
    ("asked", "expected_s"),
    [(10, 1), (-5, 1), ("9000", 1), (None, 1), (math.nan, 1), (math.inf, ASKED_S_MAX)],
)
def test_a_node_cannot_ask_for_less_or_for_ever(asked, expected_s):
    assert EXACT.pause_s(0, Throttled("Busy.", retry_after_ms=asked)) == expected_s


def test_a_seed_repeats_the_pauses():
    async def draw():
        return [Backoff(1.0, 5.0).pause_s(0) for _ in range(5)]

    assert run_simulated(draw()) == run_simulated(draw())


def test_the_random_numbers_of_the_program_are_left_alone():
    before = random.getstate()
    Backoff(1.0, 5.0).pause_s(0)
    assert random.getstate() == before


def test_a_loop_begins_again_after_progress_and_sleeps_only_until_its_deadline():
    async def sleep():
        now = asyncio.get_running_loop().time
        pauses, slept = RetryDelays(EXACT, now() + 8), []
        for step in range(5):
            if step == 2:
                pauses.reset()
            began = now()
            await pauses.wait()
            slept.append(now() - began)
        return slept

    assert run_simulated(sleep()) == pytest.approx([1, 2, 1, 2, 2], abs=0.01)
