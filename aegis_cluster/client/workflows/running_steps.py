"""Tells a workflow's coordinator which steps run, for its timeline.

The history cannot tell a running step from one whose worker has died. A step that takes a while is
therefore reported, and the coordinator keeps that in memory for as long as the task is locked.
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

    from aegis_cluster.basics.concurrency.tasks import Tasks
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage

DELAY_S: Final = 0.5
"""Most steps end sooner, and are never reported."""
REPEAT_FACTOR: Final = 4
"""Another coordinator knows nothing of earlier reports, so they are repeated ever more rarely."""


class StepReporter:
    """Reports the steps of one attempt.

    running: returns the name, the occurrence and the start of each step, by the event loop's clock.
    """

    def __init__(
        self,
        message: LeasedMessage,
        running: Callable[[], Iterable[tuple[str, int, float]]],
        tasks: Tasks,
    ) -> None:
        self._message = message
        self._running = running
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._has_reported = False
        self._is_closed = False

    def note_change(self) -> None:
        """Report soon, because a step has begun or ended."""
        is_due = self._timer is not None and self._timer.when() <= self._loop.time() + DELAY_S
        if not (is_due or self._is_closed):
            self._report_in(DELAY_S)

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _report_in(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(seconds, self._report, seconds)

    def _report(self, waited_s: float) -> None:
        self._timer = None
        now = self._loop.time()
        running = islice(self._running(), RUNNING_STEPS_MAX)
        steps = tuple(RunningStep(name, n, round(1000 * (now - at))) for name, n, at in running)
        if steps or self._has_reported:
            self._tasks.start(self._send(steps))
        if steps:
            self._report_in(REPEAT_FACTOR * waited_s)
        self._has_reported = bool(steps)

    async def _send(self, steps: tuple[RunningStep, ...]) -> None:
        with suppress(AegisError):  # only the timeline depends on it
            await self._message.subscription._note_steps(self._message, steps)  # noqa: SLF001
