"""Waits for locks and events, but no longer than the caller allows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress


@asynccontextmanager
async def locked_by_deadline(
    lock: asyncio.Lock | asyncio.Semaphore, deadline: float, late: Exception
) -> AsyncIterator[None]:
    """Hold a lock. Raises `late` if others hold it until the deadline, in the event loop's time."""
    try:
        async with asyncio.timeout_at(deadline):
            await lock.acquire()
    except TimeoutError:
        raise late from None
    try:
        yield
    finally:
        lock.release()


async def is_set_within(event: asyncio.Event, seconds: float) -> bool:
    """Wait until an event is set, for this time at most. Returns whether it is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            return await event.wait()
    return False


def to_next_multiple(interval_s: float) -> float:
    """Return the time until the loop's clock is at a multiple of an interval.

    Waking up is most of what polling costs, and tasks that wait this long wake up together.
    """
    left_s = interval_s - asyncio.get_running_loop().time() % interval_s
    return left_s if left_s > interval_s / 100 else left_s + interval_s  # a timer may be early
