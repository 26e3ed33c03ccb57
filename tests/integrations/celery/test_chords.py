"""Members of a chord run at once, die at any step, and run again."""

from __future__ import annotations

import asyncio
import random

import pytest

from aegis_cluster.broker.delayed.space import SpaceReclaimer
from aegis_cluster.integrations.celery.chords import Chord
from aegis_cluster.integrations.celery.results import Results

pytestmark = pytest.mark.slow


class Died(Exception):
    pass


class Mortal:
    """Values whose caller may die before or after any call."""

    def __init__(self, values, chance):
        self.values, self.chance = values, chance

    @property
    def plain(self):
        return Mortal(self.values.plain, self.chance)

    def __getattr__(self, name):
        async def call(*arguments, **options):
            await asyncio.sleep(self.chance.random() / 20)
            answer = await getattr(self.values, name)(*arguments, **options)
            if self.chance.random() < 0.05:
                raise Died
            return answer

        return call


async def play(values, seed):
    """Return the members, and the values of each callback."""
    chance, callbacks = random.Random(seed), []
    members = [f"m{number}" for number in range(chance.randint(1, 5))]
    sure, mortal = (Chord(store, str(seed), 3_600) for store in (values, Mortal(values, chance)))

    async def member(name):
        if name == "m0" and seed % 2:
            await sure.grow("added")
            await asyncio.gather(member("added"), returns(name))
        else:
            await returns(name)

    async def returns(name):
        while True:
            try:
                if outcome := await mortal.count(name, name.encode()):
                    callbacks.append(sorted(value.decode() for value in outcome.values))
                    await sure.finish(outcome)
                if chance.random() < 0.7:  # otherwise its acknowledgement is lost
                    return
            except Died:
                pass

    async def last():
        await sure.set_size(len(members))
        await member(members[-1])

    await asyncio.gather(*map(member, members[:-1]), last())
    return sorted(members + ["added"] * (seed % 2)), callbacks


def test_the_callback_starts_once_with_all_values(place):
    async def work(engine):
        values = await Results(engine, "celery").values()
        return await asyncio.gather(*(play(values, seed) for seed in range(40)))

    for members, callbacks in place.run_with_engine(work):
        assert callbacks == [members]


def test_a_frozen_chord_that_has_finished_can_be_sent_again(place):
    async def work(engine):
        chord, outcomes = Chord(await Results(engine, "celery").values(), "frozen", 3_600), []
        for value in b"first", b"second":
            await chord.set_size(2)
            assert await chord.count("one", value) is None
            outcomes.append(outcome := await chord.count("other", value))
            await chord.finish(outcome)
        return [outcome.values for outcome in outcomes]

    assert place.run_with_engine(work) == [[b"first"] * 2, [b"second"] * 2]


def test_a_finished_chord_leaves_the_disk(place, monkeypatch):
    logs = set()
    look = SpaceReclaimer.reclaim

    def note_log(self, *arguments):
        logs.add(self._partition.log)
        look(self, *arguments)

    monkeypatch.setattr(SpaceReclaimer, "reclaim", note_log)

    def stored_bytes():
        return max(sum(segment.end for segment in log.segments) for log in logs)

    async def work(engine):
        values = await Results(engine, "celery").values()
        chord = Chord(values, "large", 30 * 86_400)
        await values.store("neighbor", b"kept", ttl=30 * 86_400)
        await chord.set_size(61)
        for member in range(60):  # small ones share their records with other values
            await chord.count(str(member), bytes(10_000 if member % 6 else 100_000))
        await asyncio.sleep(5)
        full = stored_bytes()
        await chord.finish(await chord.count("last", b""))
        await asyncio.sleep(30)
        assert (await values.load("neighbor"), await values.load("chord large 2")) == (
            b"kept",
            None,
        )
        return full, stored_bytes()

    full, left = place.run_with_engine(work)
    assert full > 1_500_000
    assert left < 400_000
