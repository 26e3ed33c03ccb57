"""A producer that saturates the cluster, and a small writer beside it, each in its own process."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster import AegisError, StreamingEngine
from aegis_cluster.basics.concurrency.tasks import map_concurrently

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

CALLS: Final = 4
CALL_BYTES: Final = 4_000_000
SMALL_PAUSE_S: Final = 0.05


@dataclass
class Written:
    """What one writer has seen. waits: the seconds of each call."""

    size: int = 0
    waits: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def percentile(self, share: float) -> float:
        return sorted(self.waits)[int(share * len(self.waits))] if self.waits else float("inf")


async def _write(
    bootstrap: str, topic: str, values: list[bytes], calls: int, pause_s: float, stop: Path
) -> Written:
    written = Written()

    async def call_again(_: int) -> None:
        while not stop.exists():  # noqa: ASYNC240 - it takes no time
            began = time.monotonic()
            try:
                await engine.publish_many(topic, values)
                written.size += sum(map(len, values))
            except AegisError as error:
                written.errors.append(repr(error))
            written.waits.append(time.monotonic() - began)
            await asyncio.sleep(pause_s)

    async with StreamingEngine.connect(bootstrap) as engine:
        await map_concurrently(call_again, range(calls))
    return written


def _saturate(bootstrap: str, topic: str, message_bytes: int, stop: Path) -> Written:
    values = [os.urandom(message_bytes)] * max(1, CALL_BYTES // message_bytes)
    return asyncio.run(_write(bootstrap, topic, values, CALLS, 0, stop))


def _trickle(bootstrap: str, topic: str, stop: Path) -> Written:
    return asyncio.run(_write(bootstrap, topic, [bytes(100)], 1, SMALL_PAUSE_S, stop))


@contextmanager
def writing(
    bootstrap: str, topics: tuple[str, str], message_bytes: int, stop: Path
) -> Iterator[list[Written]]:
    """Saturate the first topic, and write a little to the second. The list has their results after
    the block. stop: a file that does not exist."""
    results: list[Written] = []
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
        large = pool.submit(_saturate, bootstrap, topics[0], message_bytes, stop)
        small = pool.submit(_trickle, bootstrap, topics[1], stop)
        try:
            yield results
        finally:
            stop.touch()
        results += [large.result(), small.result()]
    stop.unlink()
