"""Outages of hours, full disks, and too few descriptors. Each has ended when its function returns.

A restart would free whatever a process has leaked. So one node, the elder, is only ever stopped in
the youth of a run, before anything is measured.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError, InvalidTopic
from aegis_cluster.storage.files.descriptors import FILES_MIN, SPARE
from aegis_cluster.storage.types import StoreLimits

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from chaos.age.environment import Life

HOUR_S: Final = 3_600
BALLAST: Final = bytes(8 * 1024)
WIDE: Final = 48
"""So many partitions need more than the spare descriptors if each takes a second and a third."""
CACHED: Final = 16
"""Capacity for the files that a node opens until the wide topic is created."""


def power_cut(life: Life) -> None:
    """All machines are off for hours."""
    life.begin_writes()
    _stop(life.world.nodes, power=True)
    _hours_pass(life)
    _start(life.world.nodes)


def no_majority(life: Life) -> None:
    """Only the elder runs for hours."""
    life.begin_writes()
    _stop(life.others, power=life.rng.random() < 0.5)
    _hours_pass(life)
    _start(life.others)


def no_network(life: Life) -> None:
    """No client reaches any node for hours."""
    life.begin_writes()
    life.world.network.hidden.update(node.number for node in life.world.nodes)
    _hours_pass(life)
    life.world.network.mend()


def lived_outage(life: Life) -> None:
    """Only the elder runs for half an hour, of which none is skipped: clients fail thousands of
    times in a row. That takes longer than all the rest of a run."""
    life.begin_writes()
    _stop(life.others, power=False)
    life.wait(30 * 60)
    _start(life.others)


def node_away(life: Life) -> None:
    """A node is off for longer than the retention, while the others work."""
    away = [life.rng.choice(life.others)]
    _stop(away, power=True)
    life.work()
    life.rest()
    _start(away)


def full_disks(life: Life) -> None:
    """A topic fills all disks, and is deleted hours later. That has to free space."""
    for node in life.world.nodes:
        node.disk.capacity = node.disk.used() + 4 * node.limits.reserve_bytes

    async def fill(engine: StreamingEngine) -> None:
        await engine.create_topic("ballast")
        with suppress(AegisError):  # the disks are full
            while True:
                await engine.publish("ballast", BALLAST, timeout=1)

    life.do(fill)
    life.begin_writes()
    life.rest(life.rng.uniform(3, 12) * HOUR_S)
    life.do(lambda engine: engine.delete_topic("ballast"))
    life.work()
    for node in life.world.nodes:
        node.disk.capacity = None


def no_free_byte(life: Life) -> None:
    """Another program fills a node's disk, and takes what the node gives up. A topic is deleted, as
    the node advises."""
    node = life.rng.choice(life.others)

    async def fill(engine: StreamingEngine) -> None:
        await engine.create_topic("ballast")
        for _ in range(4 * node.limits.reserve_bytes // len(BALLAST)):
            await engine.publish("ballast", BALLAST)

    life.do(fill)
    for _ in range(4):
        life.wait(0.5)
        node.disk.capacity = node.disk.used()
    life.do(lambda engine: engine.delete_topic("ballast"))
    life.wait(3)
    if not life.has_died(node) and any("/ballast-" in path for path in node.disk.files()):
        life.find(f"node {node.number} makes no room", "it keeps the files of a deleted topic")
    node.disk.capacity = None


def few_descriptors(life: Life) -> None:
    """A node may open a file for each partition and the spare ones, and many segments are closed at
    once. The cluster may refuse the topic."""
    node = life.rng.choice(life.others)
    limits = node.limits
    node.limits = replace(limits, open_segments=StoreLimits().open_segments)
    node.kill("it gets a limit of open files")
    life.wait(2)
    node.disk.open_files_max = len(node.disk.open_files[0]) + WIDE + SPARE + FILES_MIN + CACHED
    keys = [str(number) for number in range(8 * WIDE)]
    values = [bytes(limits.segment_bytes // 8)] * len(keys)

    async def write(engine: StreamingEngine) -> None:
        with suppress(InvalidTopic):
            await engine.create_topic("wide", partitions=WIDE)
            for _ in range(4):
                await engine.publish_many("wide", values, keys)

    life.do(write)
    life.wait(2)
    node.disk.open_files_max, node.limits = None, limits
    node.kill("it loses its limit of open files")
    life.do(lambda engine: _delete_if_there(engine, "wide"))


async def _delete_if_there(engine: StreamingEngine, topic: str) -> None:
    if topic in await engine.list_topics():
        await engine.delete_topic(topic)


def _stop(nodes: Sequence[SimulatedNode], *, power: bool) -> None:
    for node in nodes:
        node.held_down = True
        if power:
            node.lose_power()
        else:
            node.kill()


def _start(nodes: Sequence[SimulatedNode]) -> None:
    for node in nodes:
        node.held_down = False
        node.start()


def _hours_pass(life: Life) -> None:
    """Let clients try for some seconds, at several hours of an outage."""
    life.wait(1.5)
    for _ in range(3):
        life.skip(life.rng.uniform(1, 4) * HOUR_S)
        life.wait(1)
