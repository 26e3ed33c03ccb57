"""Runs the systems in turns, and compares our figures with the better peer of equal durability."""

from __future__ import annotations

import asyncio
import shutil
import statistics
import tempfile
from collections import defaultdict
from contextlib import AsyncExitStack
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.bench.figures import FSYNC
from aegis_cluster.errors import ConfigError
from peers.rows import ROWS, Row, measure, p50_side_by_side

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

OURS: Final = "ours"
GATEWAY: Final = "gateway"
"""Our cluster with Kafka's client."""
KAFKA: Final = "kafka"
NATS: Final = "nats"
SYSTEMS: Final = {OURS: "", GATEWAY: "confluent-kafka", KAFKA: "confluent-kafka", NATS: "nats-py"}
"""The modules that run a system, and the packages of their clients."""
TURN_S: Final = 300.0
"""The longest time for a turn, besides its measurements."""


def available(
    names: tuple[str, ...], tell: Callable[[str], None]
) -> tuple[list[str], dict[str, Any]]:
    """Install what the systems need; return the versions, and the modules by name.

    Tells which systems are left out, and what they miss.
    """
    versions, found = [], {}
    for name in names:
        try:
            module = import_module(f"peers.{name}")
            versions.append(module.prepare())
        except ModuleNotFoundError:
            tell(f"{name} is left out: its client is missing (pip install {SYSTEMS[name]}).")
        except ConfigError as error:
            tell(f"{name} is left out: {error}.")
        else:
            found[name] = module
    return versions, found


class Line(NamedTuple):
    """A row with one durability. values: one for each turn, by system."""

    row: Row
    durability: str
    values: Mapping[str, list[float]]

    @property
    def medians(self) -> dict[str, float]:
        return {name: statistics.median(values) for name, values in self.values.items()}

    @property
    def better_peer(self) -> str | None:
        """The name of the peer with the better median, if a peer was measured."""
        peers = {name: value for name, value in self.medians.items() if name not in (OURS, GATEWAY)}
        choose = min if self.row.less_is_better else max
        return choose(peers, key=peers.__getitem__) if peers else None

    @property
    def ratio(self) -> float | None:
        """Our median divided by the better peer's."""
        if self.better_peer is None or OURS not in self.values:
            return None
        return self.medians[OURS] / self.medians[self.better_peer]

    @property
    def gateway_ratio(self) -> float | None:
        """With Kafka's client, the median of our cluster divided by that of Kafka's."""
        medians = self.medians
        return medians[GATEWAY] / medians[KAFKA] if medians.keys() >= {GATEWAY, KAFKA} else None

    @property
    def goal(self) -> float | None:
        """The goal for the ratio, or for our figure."""
        if self.row.ratios is None:
            return self.row.figure
        return self.row.ratios[self.durability != FSYNC]

    @property
    def reached(self) -> bool | None:
        """Whether the goal is reached; None without a goal or a figure."""
        have = self.ratio if self.row.figure is None else self.medians.get(OURS)
        if self.goal is None or have is None:
            return None
        return have <= self.goal if self.row.less_is_better else have >= self.goal


async def compare(
    systems: Mapping[str, Any],
    place: Path,
    durabilities: tuple[str, ...],
    seconds: float,
    repeats: int,
    tell: Callable[[str], None],
) -> list[Line]:
    """Measure every system `repeats` times with each durability, one after the other.

    A system that fails is left out of that turn, and its error is told.
    """
    found: dict[str, dict[str, list[dict[str, float]]]] = defaultdict(lambda: defaultdict(list))
    order = list(systems)
    for turn in range(repeats):
        for durability in durabilities:
            for name in order:
                tell(f"turn {turn + 1} of {repeats}: {name}, {durability}")
                try:
                    figures = await _turn(systems[name], place, durability, seconds)
                except Exception as error:  # noqa: BLE001 - one system must not end the others
                    tell(f"{name} failed: {type(error).__name__}: {error}")
                else:
                    found[durability][name].append(figures)
                    tell(", ".join(f"{row} {value:,.5g}" for row, value in figures.items()))
        order.append(order.pop(0))
    return [
        Line(row, durability, _values(row, by_name))
        for durability, by_name in found.items()
        for row in ROWS
    ]


async def _turn(module: Any, place: Path, durability: str, seconds: float) -> dict[str, float]:
    directory = place / "nodes"
    directory.mkdir()
    try:
        async with asyncio.timeout(TURN_S + 10 * seconds):
            async with module.running(directory, synced=durability == FSYNC) as system:
                return await measure(system, seconds)
    finally:
        shutil.rmtree(directory)


async def side_by_side(
    systems: Mapping[str, Any], place: Path, durability: str, seconds: float
) -> dict[str, float]:
    """Run all these systems at once, and return the median milliseconds of one write in each.

    The speed of a shared machine can change more between two turns than these figures differ.
    """
    async with asyncio.timeout(TURN_S + 10 * seconds), AsyncExitStack() as stack:
        running = []
        for module in systems.values():
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=place)))
            nodes = module.running(directory, synced=durability == FSYNC)
            running.append(await stack.enter_async_context(nodes))
        return dict(zip(systems, await p50_side_by_side(running, seconds), strict=True))


def _values(row: Row, turns: Mapping[str, list[dict[str, float]]]) -> dict[str, list[float]]:
    """The values of a row, of the systems that have them."""
    found = {}
    for name, figures in turns.items():
        wanted = row.peers if row.peers and name != OURS else row.name
        values = [one[wanted] for one in figures if wanted in one]
        if values:
            found[name] = values
    return found
