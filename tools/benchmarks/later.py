"""A million messages that wait, against 100,000: the nodes' memory, and the speed of others.

Two clusters run at once, and take turns. Every message of a turn goes to the topic for which the
others wait, and the clock runs until a reader has them all.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.bench.figures import WrongCount
from tools.benchmarks.ours import OurNodes, nodes_in

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from aegis_cluster.bench.stage import Stage

TOPIC: Final = "reminders"
FEW, MANY = 100_000, 1_000_000
ORDINARY, DUE = 500_000, 20_000
"""The messages of a turn: without a delay, and with one that ends at once."""
VALUE: Final = bytes(100)
DAY_S: Final = 86_400
LIMIT_S: Final = 600.0
NOTED_S: Final = 2.0


class Figure(NamedTuple):
    """A figure without a peer. parts: what it was computed from."""

    title: str
    value: float
    goal: float | None
    less_is_better: bool
    parts: dict[str, float]


async def figures(
    directory: Path, rounds: int, notify: Callable[[str], None], scale: float = 1.0
) -> list[Figure]:
    """scale: of all numbers of messages. Raises `WrongCount`."""
    few, many, ordinary, due = (round(count * scale) for count in (FEW, MANY, ORDINARY, DUE))
    async with AsyncExitStack() as stack, asyncio.timeout(LIMIT_S * (1 + rounds)):
        stages, memory = {}, []
        for count in (few, many):
            (place := directory / str(count)).mkdir()
            stage = stages[count] = await stack.enter_async_context(nodes_in(place))
            await stage.make_topic(TOPIC)
            await _send(stage, count, lambda number: DAY_S + number * 7_919 % DAY_S)
            await _check_waiting(stage, count)
            memory.append(OurNodes(stage).memory_mb())
            notify(f"{count:,} messages wait, and the nodes have {memory[-1]:.0f} MB")
        of_ordinary, of_due = [], []
        for _ in range(rounds):
            of_ordinary.append([await _rate(stage, ordinary) for stage in stages.values()])
            of_due.append([await _rate(stage, due, is_later=True) for stage in stages.values()])
        for count, stage in stages.items():
            await _check_waiting(stage, count)

    def figure(what: str, turns: list[list[float]], goal: float) -> Figure:
        with_few, with_many = map(statistics.median, zip(*turns, strict=True))
        title = f"{many:,} delayed messages ÷ {few:,}, {what}"
        parts = {"many": with_many, "few": with_few}
        return Figure(title, with_many / with_few, goal, goal > 1, parts)

    return [
        figure("memory of all nodes", [memory], 1.1),
        figure("ordinary messages/s", of_ordinary, 0.9),
        figure("messages/s that become due", of_due, 0.9),
    ]


async def _send(stage: Stage, count: int, delay_of: Callable[[int], float]) -> None:
    async with stage.engine.producer() as producer:
        for number in range(count):
            await producer.send(TOPIC, VALUE, delay=delay_of(number), timeout=LIMIT_S)
        await producer.flush(timeout=LIMIT_S)


async def _check_waiting(stage: Stage, count: int) -> None:
    """A reader can have the last shipment before its sender has noted the arrival."""
    until = time.monotonic() + NOTED_S
    while True:
        waiting = sum(row.messages for row in await stage.engine.count_delayed(timeout=LIMIT_S))
        if waiting == count:
            return
        if waiting < count or time.monotonic() > until:
            raise WrongCount(f"{count} messages should wait, and {waiting} do.")


async def _rate(stage: Stage, count: int, *, is_later: bool = False) -> float:
    async with stage.engine.subscribe(TOPIC, start="latest") as reader:
        begun, got = time.perf_counter(), 0
        if is_later:
            await _send(stage, count, lambda _: 0.001)
        else:
            await stage.engine.publish_many(TOPIC, [VALUE] * count, timeout=LIMIT_S)
        while got < count:
            got += len(await reader.poll_batch(timeout=1) or ())
        if got != count:
            raise WrongCount(f"{count} messages were sent, and {got} came.")
        return count / (time.perf_counter() - begun)
