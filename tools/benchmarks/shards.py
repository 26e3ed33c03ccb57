"""One node with one shard and with two, to show whether its rate follows the cores.

The client sends the same encoded batches again and again, so that it leaves the cores to the node.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final

from aegis_cluster.bench.figures import WrongCount
from aegis_cluster.bench.stage import Clock
from aegis_cluster.client.message import now_ms, to_row
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.records import Batch, Produce
from tools.benchmarks import flights
from tools.benchmarks.compare import settle
from tools.benchmarks.later import Figure
from tools.benchmarks.ours import OurNodes, nodes_in
from tools.benchmarks.system import check

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.bench.stage import Stage

TOPIC: Final = "flights"
PARTITIONS, BATCH_RECORDS = 32, 20
REQUEST_BATCHES, IN_FLIGHT = 16, 2
ANSWER_S: Final = 60.0


class Node:
    """A node with a topic, and the number of records that it has acknowledged."""

    def __init__(self, stage: Stage) -> None:
        self.stage, self.written = stage, 0
        records = flights.records(BATCH_RECORDS * REQUEST_BATCHES)
        rows = (to_row(value, now_ms(), key, headers) for key, value, headers in records)
        self._batches = [
            encode_batch(itertools.islice(rows, BATCH_RECORDS)) for _ in range(REQUEST_BATCHES)
        ]

    def _requests(self) -> list[tuple[str, Produce]]:
        """Requests for all partitions, each with the address of its shard."""
        metadata = self.stage.engine.cluster.metadata
        info = metadata.topic(TOPIC)
        by_shard = defaultdict(list)
        for number, placed in enumerate(info.partitions):
            address = metadata.address_of(info, number)
            assert address is not None
            by_shard[address.endpoint].append(Batch(placed.log_id, TOPIC, number))
        return [
            (endpoint, Produce(named[first : first + REQUEST_BATCHES]))
            for endpoint, named in by_shard.items()
            for first in range(0, len(named), REQUEST_BATCHES)
        ]

    async def _write(self, endpoint: str, request: Produce, until: float) -> None:
        cluster = self.stage.engine.cluster
        parts = self._batches[: len(request.batches)]
        while time.perf_counter() < until:
            reply = await cluster.ask(endpoint, request, cluster.now() + ANSWER_S, parts=parts)
            if refused := [result for result in reply.results if result[0]]:
                raise WrongCount(f"A batch was refused: {refused[0]}")
            self.written += len(parts) * BATCH_RECORDS

    async def turn(self, seconds: float) -> tuple[float, float]:
        """Return the records in a second, and the node's microseconds of CPU time for each."""
        await asyncio.to_thread(settle)
        before, until = self.written, time.perf_counter() + seconds
        with Clock(self.stage) as clock:
            requests = self._requests() * IN_FLIGHT
            await asyncio.gather(*(self._write(*request, until) for request in requests))
        count = self.written - before
        return count / clock.seconds, clock.nodes_cpu_s / count * 1e6


async def figures(directory: Path, seconds: float, rounds: int) -> list[Figure]:
    """Raises `WrongCount`."""
    async with AsyncExitStack() as stack:
        nodes = []
        for shards in (1, 2):
            running = nodes_in(directory / f"shards-{shards}", nodes=1, shards=shards)
            stage = await stack.enter_async_context(running)
            await stage.make_topic(TOPIC, PARTITIONS)
            nodes.append(Node(stage))
            await nodes[-1].turn(seconds)
        turns = [[await node.turn(seconds) for node in nodes] for _ in range(rounds)]
        for node in nodes:
            check("stored records", await OurNodes(node.stage).stored(TOPIC), node.written)

    def figure(title: str, column: int, *, less_is_better: bool) -> Figure:
        pairs = [(first[column], two[column]) for first, two in turns]
        ratio = statistics.median(two / first for first, two in pairs)
        one, two = map(statistics.median, zip(*pairs, strict=True))
        title = f"one node with two shards ÷ with one, {title}"
        return Figure(title, ratio, None, less_is_better, {"one": one, "two": two})

    return [
        figure("records/s", 0, less_is_better=False),
        figure("CPU time of a record", 1, less_is_better=True),
    ]
