"""Whatever handlers do, each job has the tries and the end that a plain loop computes."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass

import pytest

from aegis_cluster.errors import AegisError, ConfigError, LockLost
from tests.background.worker.helpers import DEAD, running, with_jobs

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]

LATE = "TimeLimitExceeded: The handler took longer than its time_limit of 2s."


class Empty(Exception):
    def __len__(self):
        return 0


class Mute(Exception):
    def __str__(self):
        raise ValueError


@dataclass(frozen=True)
class Frozen(Exception):
    pass


def raises(kind, *arguments):
    def step(_):
        raise kind(*arguments)

    return step


def sleeps(seconds):
    return lambda _: asyncio.sleep(seconds)


def ignoring(kind, step):
    async def careless(job):
        with suppress(kind):
            await step(job)

    return careless


def acks(job):
    return job.ack()


async def cancels_itself(_):
    asyncio.current_task().cancel()


deaf = ignoring(asyncio.CancelledError, sleeps(99))

# What comes of a try, its error, and the steps of its handler.
TRIES = [
    ("done", ""),
    ("done", "", sleeps(1.9)),  # longer than its lock
    ("done", "", lambda _: asyncio.sleep(0, False)),
    ("done", "", lambda _: asyncio.sleep(0, ValueError("returned"))),
    ("done", "", lambda job: job.extend()),
    ("done", "", cancels_itself),
    ("done", "", acks),
    ("done", "", acks, acks),
    ("done", "", acks, raises(ValueError)),
    ("done", "", acks, sleeps(99)),
    ("done", "", ignoring(AegisError, lambda job: job.nack("soon"))),
    ("done", "", ignoring(AegisError, lambda job: job.nack(reason=7))),
    ("parked", "odd", lambda job: job.park("odd")),
    ("parked", "odd", lambda job: job.park("odd"), raises(ValueError)),
    ("dead", "never", lambda job: job.nack(reason="never", retry=False)),
    ("failed", "not now", lambda job: job.nack(0.1, reason="not now")),
    ("failed", "not now", lambda job: job.nack(0, reason="not now"), sleeps(1)),
    ("failed", "not now", lambda job: job.nack(0, reason="not now"), sleeps(1), raises(KeyError)),
    ("failed", "ValueError: two lines", raises(ValueError, "two\nlines")),
    ("failed", "SystemExit: 0", raises(SystemExit, 0)),
    ("failed", "GeneratorExit", raises(GeneratorExit)),
    ("failed", "ExceptionGroup: all (1 sub-exception)", raises(ExceptionGroup, "all", [OSError()])),
    ("failed", "LockLost: of another queue", raises(LockLost, "of another queue")),
    ("failed", "ConfigError: its own", raises(ConfigError, "its own")),
    *(
        ("failed", k.__name__, raises(k))
        for k in (BaseException, TimeoutError, Empty, Mute, Frozen)
    ),
    ("failed", "CancelledError", cancels_itself, sleeps(1)),
    ("failed", LATE, sleeps(2.1)),
    ("failed", LATE, deaf),
    ("failed", LATE, deaf, raises(KeyError)),
    ("failed", LATE, deaf, sleeps(1.5)),
    ("failed", LATE, deaf, sleeps(1.5), acks),
]


def fate_of(script):
    for count, (outcome, error, *_) in enumerate(script, start=1):
        if outcome != "failed" or count == len(script):
            return list(range(1, count + 1)), outcome.replace("failed", "dead"), error
    raise AssertionError


@pytest.mark.parametrize("seed", range(6))
def test_every_job_ends_as_its_script_says(world, seed):
    rng, most, tries = random.Random(seed), 1 + seed % 3, defaultdict(list)
    scripts = [[first, *rng.choices(TRIES, k=most - 1)] for first in rng.sample(TRIES, len(TRIES))]

    async def handle(job):
        tries[job.payload].append(job.delivery_count)
        result = None
        for step in scripts[job.payload][job.delivery_count - 1][2:]:
            result = await step(job)
        return result

    class Handler:
        async def __call__(self, job):
            return await handle(job)

    async def work(_, jobs):
        while not tries or any((await jobs.lag()).values()):
            handler = rng.choice((handle, Handler(), lambda job: handle(job)))
            options = {"concurrency": rng.choice((1, 5, 50)), "time_limit": 2, "retry_delay": 0.1}
            async with running(jobs, handler, **options):
                await asyncio.sleep(rng.uniform(0.5, 5))
            assert world.now < 100
        await asyncio.sleep(1)
        letters = [(n.message.payload, "dead", n.error) for n in await jobs.dead_letters()]
        return letters + [(p.offset, "parked", p.reason) for p in await jobs.parked()]

    rules = {"dead_letter": DEAD, "max_deliveries": most, "ack_timeout": "1s"}
    aside = with_jobs(world, range(len(scripts)), work, **rules)
    for number, script in enumerate(scripts):
        (end,) = [end for job, *end in aside if job == number] or [("done", "")]
        assert (tries[number], *end) == fate_of(script), list(map(TRIES.index, script))
