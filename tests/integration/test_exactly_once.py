"""Each delivery mode keeps its guarantee while consumers are killed at every step of their
cycle, and leaders and coordinators are killed, too."""

from __future__ import annotations

import asyncio
import contextlib
import random
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import StreamingEngine, TopicConfig
from aegis_cluster.errors import NoOpenTransaction
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from tests.cluster_directory import Directory
from tests.integration.exactly_once_worker import POLL
from tests.pages.blocks import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

WAIT_MAX_S = 90.0
COUNT = 150
PLAIN_STEPS = ("polled", "before handling", "handled", "acknowledged", "committed")
TRANSACTION_STEPS = ("polled", "sent", "stored", "positions sent", "committed")


class ClusterWithWorkers:
    """A cluster of three nodes, and the worker processes that use it."""

    def __init__(self, directory: Directory, base_port: int) -> None:
        self.directory = directory
        self.address = ",".join(
            f"tcp://127.0.0.1:{base_port + 100 * node + 1}" for node in (1, 2, 3)
        )
        self.workers: list[subprocess.Popen[str]] = []

    def start(self, mode: str, topic: str, name: str, step: str = "") -> subprocess.Popen[str]:
        worker = subprocess.Popen(
            [
                *(sys.executable, "-m", "tests.integration.exactly_once_worker"),
                *(self.address, mode, topic, name, step),
            ],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.workers.append(worker)
        return worker

    def fill(self, topic: str, count: int, partitions: int) -> None:
        async def work() -> None:
            async with StreamingEngine.connect(self.address) as engine:
                for name in (topic, f"{topic}-out"):
                    await engine.create_topic(name, TopicConfig(partitions=partitions))
                keys = map(str, range(count))
                await engine.publish_many(topic, range(count), keys=keys)

        asyncio.run(work())

    def out(self, topic: str) -> Counter[Any]:
        """Count how often each message is in the output topic, among committed records."""

        async def work() -> Counter[Any]:
            async with StreamingEngine.connect(self.address) as engine:
                return Counter(m.payload for m in await engine.history(f"{topic}-out", 100_000))

        return asyncio.run(work())

    def node_of(self, *, leads: bool) -> str:
        """Return the node that leads a partition of the output, or the one that coordinates
        worker `one`."""
        if leads:
            topics = {topic["name"]: topic for topic in self.directory.status()["topics"]}
            return str(topics["pipeline-out"]["partitions"][0]["leader"])

        async def work() -> int:
            async with StreamingEngine.connect(self.address) as engine:
                return (await engine.describe_transaction("one")).coordinator

        return f"node-{asyncio.run(work())}"

    def wait_until_known(self, transactional_id: str) -> None:
        """Wait until a worker with this id has begun a transaction, so that it has a
        coordinator."""

        async def work() -> None:
            async with StreamingEngine.connect(self.address) as engine, asyncio.timeout(WAIT_MAX_S):
                while True:
                    with contextlib.suppress(NoOpenTransaction):
                        await engine.describe_transaction(transactional_id)
                        return
                    await asyncio.sleep(0.05)

        asyncio.run(work())


@pytest.fixture(scope="module")
def place(module_path: Path) -> Iterator[ClusterWithWorkers]:
    base_port = free_base_port()
    directory = Directory(module_path, base_port)
    directory.up()
    found = ClusterWithWorkers(directory, base_port)
    yield found
    for worker in found.workers:
        if worker.poll() is None:
            worker.kill()
        worker.communicate()
    directory.run("cluster", "down")


def die_at_every_step(place: ClusterWithWorkers, mode: str, steps: tuple[str, ...]) -> list[int]:
    """Run workers one after another, each killed one step later than the one before, and a last
    one to its end. Return the numbers that they have printed."""
    place.fill(mode, COUNT, partitions=1)
    printed = ""
    for step in (*steps, ""):
        worker = place.start(mode, mode, f"worker-of-{mode}", step)
        out, errors = worker.communicate(timeout=WAIT_MAX_S)
        assert worker.returncode == (-9 if step else 0), f"{mode}, {step}: {errors}"
        printed += out
    return list(map(int, printed.split()))


@pytest.mark.release
def test_each_delivery_mode_keeps_its_guarantee_wherever_the_consumer_is_killed(
    place: ClusterWithWorkers,
) -> None:
    with ThreadPoolExecutor() as at_once:
        most = at_once.submit(die_at_every_step, place, "at_most_once", PLAIN_STEPS)
        least = at_once.submit(die_at_every_step, place, "at_least_once", PLAIN_STEPS)
        once = at_once.submit(die_at_every_step, place, "exactly_once", TRANSACTION_STEPS)
    handled = Counter(most.result())
    assert max(handled.values()) == 1
    assert len(handled) >= COUNT - POLL * len(PLAIN_STEPS), (
        "each kill loses at most the messages of one poll"
    )
    handled = Counter(least.result())
    assert sorted(handled) == list(range(COUNT))
    assert handled.total() > COUNT, "messages that were handled but not committed are handled again"
    assert once.result() == []
    assert place.out("exactly_once") == Counter(range(COUNT))


def test_exactly_once_holds_while_workers_and_nodes_are_killed_at_random(
    place: ClusterWithWorkers,
) -> None:
    seed = random.randrange(2**32)
    print("seed", seed)  # noqa: T201
    rng = random.Random(seed)
    place.fill("pipeline", 1_000, partitions=3)
    workers = {name: place.start("exactly_once", "pipeline", name) for name in ("one", "two")}
    place.wait_until_known("one")
    for round_ in range(4):
        time.sleep(rng.uniform(0.3, 1.0))  # each kill comes at a random moment
        name = rng.choice(sorted(workers))
        workers[name].kill()
        workers[name].communicate()
        if round_ in (1, 2):
            place.directory.run("cluster", "kill", place.node_of(leads=round_ == 1))
            place.directory.run("cluster", "up")
        workers[name] = place.start("exactly_once", "pipeline", name)
    for worker in workers.values():
        _, errors = worker.communicate(timeout=WAIT_MAX_S)
        assert worker.returncode == 0, errors
    assert place.out("pipeline") == Counter(range(1_000))
