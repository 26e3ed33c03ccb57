"""Sends a request to several nodes, any of which can answer, without long waits for a silent one.

The idea: the next node gets the request as soon as the one before has refused it, or has not
answered for a short time. Earlier nodes may still answer, so a slow reply is used if it is the
first one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.errors import AegisError


async def first_answer[T](
    asks: Sequence[Callable[[], Coroutine[Any, Any, T | AegisError]]], silent_s: float
) -> tuple[T | None, list[AegisError]]:
    """Return the first reply (None if there is none), and the errors of the other nodes.

    asks: functions that send the request to one node each. They return an error if another node
        should be asked, and raise one that ends the search.
    silent_s: seconds to wait before the next node is asked, too.
    """
    waiting = list(asks)
    tasks = Tasks()
    asked: list[asyncio.Task[T | AegisError]] = []
    failures: list[AegisError] = []
    try:
        while waiting or asked:
            if waiting:
                asked.append(tasks.start_awaited(waiting.pop(0)()))
            timeout_s = silent_s if waiting else None
            await asyncio.wait(asked, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            for task in [task for task in asked if task.done()]:
                asked.remove(task)
                outcome = task.result()
                if not isinstance(outcome, AegisError):
                    return outcome, failures
                failures.append(outcome)
    finally:
        await tasks.close()
        await asyncio.gather(*asked, return_exceptions=True)  # those that ended with the winner
    return None, failures
