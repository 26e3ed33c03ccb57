"""A system that keeps its records in memory, and a player for it within the test's process."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

from aegis_cluster.errors import Unavailable
from tools.benchmarks.player import Requests
from tools.benchmarks.system import Load


class Fake:
    records_to_read = 1

    def __init__(self):
        self.sizes = {}
        self.writers = {"batches": self.write, "calls": self.write}
        self.synced = None

    async def create(self, topic, partitions):
        self.sizes[topic] = []

    async def delete(self, topic):
        del self.sizes[topic]

    async def sync(self, synced):
        self.synced = synced

    async def write(self, topic, load):
        self.sizes[topic] += map(len, load.values)

    async def flush(self):
        pass

    async def write_one(self, topic, record):
        await self.write(topic, Load([record]))

    async def read(self, topic, count):
        for start in range(0, count, 10_000):
            yield sum(self.sizes[topic][start : start + 10_000])

    async def stored(self, topic):
        return len(self.sizes[topic])


class Forgetful(Fake):
    async def write(self, topic, load):
        await super().write(topic, Load(load.records[1:]))


class Player:
    """It stands in for `Remote`, and notes what happens to it."""

    def __init__(self, name, system, events):
        self.note = lambda what: events.append((what, name, system.synced))
        self.runner, self.requests = asyncio.Runner(), Requests(AsyncExitStack())
        self.requests._system = system

    def start(self, synced):
        self.note("start")

    def ask(self, *request):
        self.note(request[0])
        answer = self.runner.run(self.requests.answer(600, *request))
        if "error" in answer:
            raise Unavailable(answer["error"])
        return answer["result"]

    def cpu_us(self):
        return Counter()

    def close(self):
        self.note("close")
        self.runner.close()
