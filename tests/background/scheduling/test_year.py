"""The simulated year of schedules, and mistakes that it has to find."""

from __future__ import annotations

import pytest

from aegis_cluster.background.scheduling import schedule
from aegis_cluster.background.scheduling.store import ScheduleStore
from aegis_cluster.event import ExpectedVersion
from chaos.schedules import problems_of
from tests.planted import find, shared

pytestmark = pytest.mark.timeout(600)

problems_of = shared(problems_of)


@pytest.mark.simulation
@pytest.mark.sampled
@pytest.mark.parametrize(("seed", "stops"), [(0, 20), (1, 100), (2, 100)])
def test_a_year_equals_the_list_of_the_library(seed, stops):
    assert problems_of(seed, stops) == []


def ticks_without_a_version(patch):
    write = ScheduleStore.write

    def blindly(store, name, before, *more):
        return write(store, name, before._replace(version=ExpectedVersion.ANY), *more)

    patch.setattr(ScheduleStore, "write", blindly)


def ticks_after_their_state(patch):
    write = ScheduleStore.write

    async def in_two_steps(store, name, before, state, messages):
        await write(store, name, before, state, [])
        for outgoing in messages:
            await store._engine.publish(outgoing.topic, outgoing.message)

    patch.setattr(ScheduleStore, "write", in_two_steps)


def ticks_by_one_clock(patch):
    patch.setattr(schedule, "SKEW_MS", 10**12)


@pytest.mark.mistakes
@pytest.mark.sampled_mistakes
@pytest.mark.parametrize(
    ("mistake", "symptom"),
    [
        (ticks_without_a_version, "too often"),
        (ticks_after_their_state, "lacks"),
        (ticks_by_one_clock, "too often"),
    ],
)
def test_a_planted_mistake_is_found(mistake, symptom):
    find(mistake, lambda seed: symptom in str(problems_of(seed, 20)), seeds=10)
