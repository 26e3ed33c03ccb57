"""A system that keeps its records in memory. Its node is a process that sleeps."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections import defaultdict
from contextlib import asynccontextmanager


class Fake:
    stop_signal = signal.SIGTERM

    def __init__(self):
        self.records = defaultdict(list)
        self.nodes = []
        self.writers = {"batches": self.write, "calls": self.write}

    async def write(self, topic, values):
        self.records[topic] += values

    async def flush(self):
        pass

    async def write_one(self, value):
        self.records["single"].append(value)

    async def read(self, topic, count):
        found = self.records[topic][:count]
        for start in range(0, count, 10_000):
            yield sum(map(len, found[start : start + 10_000]))

    async def stored(self, topic):
        return len(self.records[topic])

    async def leader(self):
        self.start()
        return self.nodes[-1].pid

    async def restart(self):
        self.start()

    def start(self):
        command = [sys.executable, "-c", "import time; time.sleep(600)"]
        self.nodes.append(subprocess.Popen(command, start_new_session=True))


class Forgetful(Fake):
    async def stored(self, topic):
        return len(self.records[topic]) - 1


class Module:
    """A module of `peers`, as `compare` uses it."""

    def __init__(self, kind=Fake):
        self.kind = kind
        self.nodes = []
        self.started = []

    @asynccontextmanager
    async def running(self, place, *, synced, encrypted=False):
        assert list(place.iterdir()) == [], "every turn has an empty directory"
        self.started.append((synced, encrypted))
        system = self.kind()
        self.nodes = system.nodes
        try:
            yield system
        finally:
            for node in self.nodes:
                node.kill()
                node.wait()
