"""Tasks and values stay right for several clients, while the calls between their coordinator and
its storage are late, repeated and lost."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from copy import copy
from functools import partial
from random import Random

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.environment import Environment
from aegis_cluster.broker.subscriptions.tasks import store
from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
from aegis_cluster.client.tasks.values import Values
from aegis_cluster.errors import OutcomeUnknown
from aegis_cluster.testing import simulated
from aegis_cluster.wire.messages import delayed, tasks
from tests.engine.test_tasks import working
from tests.planted import assert_found, fails, replacing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]

CLIENTS = 3
ROUNDS = 8
DELAYS_MS = (0, 0, 0, 60, 400)


class UnreliableCalls:
    """Holds back the shards' requests about tasks and delayed messages, and the replies.

    repeated: the types of the requests that were sent twice.
    """

    def __init__(self, patch, rng):
        self.repeated = set()
        self._rng = rng
        self._held = defaultdict(list)
        call = Environment.call
        init = store.RowStore.__init__

        def unreliably(env, key, request, done, **options):
            send = partial(call, env, key, copy(request), **options)
            if type(request).__module__ in (tasks.__name__, delayed.__name__):
                self._call(env, type(request), send, done)
            else:
                send(done)

        def with_releases(rows, env):
            init(rows, env)
            env.registry.register(jobs=[(0, partial(self._release, env))])

        patch.setattr(Environment, "call", unreliably)
        patch.setattr(store.RowStore, "__init__", with_releases)

    def _call(self, env, kind, send, done):
        def answered(reply):
            self._hold(env, partial(done, reply))

        def repeat():
            self.repeated.add(kind)
            send(lambda _: None)

        self._hold(env, repeat, self._rng.randrange(2_000))
        if self._rng.random() < 0.1:
            answered(OutcomeUnknown("The request has not arrived in time."))
        else:
            self._hold(env, partial(send, answered))

    def _hold(self, env, action, extra_ms=0):
        self._held[id(env)].append((env.now_ms + extra_ms + self._rng.choice(DELAYS_MS), action))

    def _release(self, env):
        for due_ms, action in self._held.pop(id(env), ()):
            if due_ms <= env.now_ms:
                action()
            else:
                self._held[id(env)].append((due_ms, action))


async def count_together(engines):
    async def count(client, engine):
        values = Values(engine.session, "jobs")
        return [await values.count("all", f"{client} {n}", ttl=None) for n in range(ROUNDS)]

    counts = await asyncio.gather(*map(count, range(CLIENTS), engines, strict=False))
    numbers = sorted(number for of_client in counts for number in of_client)
    assert numbers == [*range(1, CLIENTS * ROUNDS + 1)]


async def overwrite_values(engines):
    async def overwrite(writer, reader, name):
        for number in range(ROUNDS):
            await Values(writer.session, "jobs").store(name, b"%d" % number, ttl=None)
            await asyncio.sleep(0.3)
            assert await Values(reader.session, "jobs").load(name) == b"%d" % number

    await asyncio.gather(*map(overwrite, engines, reversed(engines), "abc", strict=False))


async def enqueue_the_same_tasks(engines):
    runs = Counter()

    async def handle(job):
        runs[job.payload] += 1
        return job.payload

    async def enqueue(engine):
        handles = [await engine.enqueue("jobs", n, id=f"task-{n}") for n in range(ROUNDS)]
        assert [await task.result() for task in handles] == [*range(ROUNDS)]
        return handles

    cancelled = await engines[0].enqueue("jobs", "cancelled before the table moves to its queue")
    await cancelled.cancel()
    async with working(engines[0], "jobs", handle):
        handles, *_ = await asyncio.gather(*map(enqueue, engines))
        await asyncio.sleep(3)  # the last repeats arrive
    assert runs == Counter(range(ROUNDS))
    assert {(await task.status()).state for task in handles} == {"succeeded"}
    assert (await cancelled.status()).state == "cancelled"


def play(scenario, seed):
    """Return the types of the repeated requests."""

    async def main(bootstrap):
        async with AsyncExitStack() as stack:
            connections = (StreamingEngine.connect(bootstrap) for _ in range(CLIENTS))
            engines = [await stack.enter_async_context(engine) for engine in connections]
            await engines[0].create_topic("jobs", partitions=2)
            await scenario(engines)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "EVERY_MS", 0)  # rows leave memory while a reply is under way
        calls = UnreliableCalls(patch, Random(seed))
        with simulated(seed, nodes=1) as world:
            world.run(main(world.bootstrap))
            assert world.nodes[0].ends == []
    return calls.repeated


@pytest.mark.sampled
@pytest.mark.parametrize("first_seed", range(0, 30, 3))
@pytest.mark.parametrize("scenario", [count_together, overwrite_values, enqueue_the_same_tasks])
def test_clients_get_the_same_answers_as_with_reliable_calls(scenario, first_seed):
    for seed in range(first_seed, first_seed + 3):
        assert play(scenario, seed) >= {tasks.FindRows, tasks.FlushRows}


def test_a_lookup_that_misses_flushed_rows_is_found():
    mistake = replacing(Lookup, "is_complete", lambda *_: True)
    assert_found(mistake, fails(partial(play, count_together)), seeds=range(20))
