"""Tells a workflow's coordinator which steps run, for its timeline.

A step is stored only when it ends. One that takes a while is therefore reported beside the history,
and the coordinator keeps that in memory for as long as the worker holds the task.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.wire.messages.tasks import RUNNING_STEPS_MAX, RunningStep

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from aegis_cluster.client.subscriptions.persistent import LeasedMessage

LOOK_S: Final = 0.5
REPEAT_S: Final = 5.0
"""Another coordinator knows nothing of earlier reports."""


async def report_steps(
    message: LeasedMessage, running: Callable[[], Iterable[tuple[str, int, float]]]
) -> None:
    """Report until cancelled.

    running: returns the name, the occurrence and the start of each step, by the event loop's clock.
    """
    loop = asyncio.get_running_loop()
    reported: list[tuple[str, int, float]] = []
    reported_at = 0.0
    while True:
        await asyncio.sleep(LOOK_S)
        now = loop.time()
        slow = list(
            islice((it for it in running() if now - it[2] >= LOOK_S / 2), RUNNING_STEPS_MAX)
        )
        if slow != reported or (slow and now - reported_at >= REPEAT_S):
            reported, reported_at = slow, now
            steps = tuple(RunningStep(name, n, round(1000 * (now - at))) for name, n, at in slow)
            with suppress(AegisError):  # only the timeline depends on it
                await message.subscription.note_steps(message, steps)
