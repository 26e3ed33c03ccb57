"""Measures what open dashboards and slow readers cost a writer, and a page of many topics.

Runs with and without them alternate on the `Stage`. In each, the writer
runs for a moment before it is measured, so the buffers of the slow readers are full, as they are
for the rest of their lives.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks, map_concurrently
from aegis_cluster.bench.figures import HEALTH_MS, PAGE_S, Sample, WrongCount
from aegis_cluster.node.local_cluster.node_files import ClusterOptions

if TYPE_CHECKING:
    from aegis_cluster.bench.stage import Stage

KEPT: Final = "% of the writer's rate without them"
DASHBOARDS: Final = 5
SLOW_READERS: Final = 5
TOPICS: Final = 1_000
TURNS: Final = 6
SETTLE_S: Final = 2.0
_BATCH: Final = [bytes(100)] * 1_000


async def dashboards(stage: Stage, seconds: float) -> Sample:
    """One of the dashboards also has the tail of the topic that is written."""
    port = stage.nodes[0].config.base_port + 60
    await asyncio.to_thread(
        stage.cluster.up, ClusterOptions(http=True, http_port=port, http_ui=True)
    )
    waits: list[float] = []

    async def probe() -> None:
        waits.append(await _get(port, "/health"))

    records = [0, 0]
    spent_s = [0.0, 0.0]
    for turn in range(2 * TURNS):
        is_watched = turn % 4 in (1, 2)
        async with stage.topic() as topic:
            viewers = [_every(0.1, probe), *(_viewers(port, topic) if is_watched else ())]
            async with background_tasks(*viewers) as tasks:
                await _write(stage, topic, SETTLE_S)
                began = time.perf_counter()
                records[is_watched] += await _write(stage, topic, seconds)
                spent_s[is_watched] += time.perf_counter() - began
                for task in filter(asyncio.Task.done, tasks):
                    task.result()
    without, watched = (count / spent for count, spent in zip(records, spent_s, strict=True))
    await map_concurrently(lambda number: stage.make_topic(f"many-{number}", 1), range(TOPICS), 16)
    page_s = await _get(port + 1, "/ui/api/topics")  # at a listener that has collected nothing yet
    figures = {KEPT: 100 * watched / without, HEALTH_MS: 1e3 * max(waits), PAGE_S: page_s}
    extra = {"records/s without": without, "records/s with them": watched}
    return Sample(sum(records), sum(spent_s), figures, extra=extra)


def _viewers(port: int, topic: str) -> list[Coroutine[Any, Any, Any]]:
    polled = ((0.5, "cluster"), (1.0, "rates"), (1.0, "topics"), (1.0, "groups"))
    return [
        *(
            _every(pause_s, partial(_get, port, f"/ui/api/{route}"))
            for pause_s, route in polled * DASHBOARDS
        ),
        _get(port, f"/ui/api/topics/{topic}/tail"),
        *(_get(port, f"/topics/{topic}/messages", pause_s=0.1) for _ in range(SLOW_READERS)),
    ]


async def _write(stage: Stage, topic: str, seconds: float) -> int:
    until = time.perf_counter() + seconds
    count = 0
    while time.perf_counter() < until:
        await stage.engine.publish_many(topic, _BATCH)
        count += len(_BATCH)
    return count


async def _every(pause_s: float, work: Callable[[], Awaitable[object]]) -> None:
    while True:
        await work()
        await asyncio.sleep(pause_s)


async def _get(port: int, path: str, pause_s: float = 0.0) -> float:
    """The seconds until the end of the answer.

    pause_s: after each 4 KB.

    Raises `WrongCount`.
    """
    began = time.perf_counter()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        writer.write(f"GET {path} HTTP/1.0\r\nhost: 127.0.0.1\r\n\r\n".encode())
        if b" 200 " not in (line := await reader.readline()):
            raise WrongCount(f"GET {path} was answered with {line!r}.")
        while await reader.read(4_096):  # noqa: ASYNC110 - it reads slowly on purpose
            await asyncio.sleep(pause_s)
    return time.perf_counter() - began
