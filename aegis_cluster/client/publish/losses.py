"""Warnings about messages that may not be stored, and whose sender has got no error.

The rule it protects: the log has every such message. It says so when losses begin, once a minute
while they last, and when the producer or its process ends.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.publish.outcome import UnconfirmedCounter
from aegis_cluster.errors import OutcomeUnknown
from aegis_cluster.host import process_end, system

if TYPE_CHECKING:
    from concurrent.futures import Future

    from aegis_cluster.client.publish.accumulator import Accumulator

FIRST_S: Final = 0.5
"""Seconds from a loss to its warning, in which the sender may still await the error."""
AGAIN_S: Final = 60.0
"""The least time between the warnings of a producer that goes on."""

log = logging.getLogger(__name__)

_SENDING: Final[set[LossLog]] = set()
"""The logs of the producers that are not closed, and whose messages nobody waits for."""


class LossLog:
    """The warnings of one producer.

    is_awaited: whether each caller waits for its message.
    """

    def __init__(self, accumulator: Accumulator, *, is_awaited: bool) -> None:
        self._accumulator = accumulator
        self._loop = accumulator.buffer.loop
        self._lost = accumulator.buffer.lost
        self._timer: asyncio.TimerHandle | None = None
        self._warned_at = -math.inf
        self._lost.on_loss = self._warn_soon
        self._unseen = UnconfirmedCounter()
        if not is_awaited:
            self._lost.unseen = self._unseen
            _SENDING.add(self)
            process_end.watch(self)

    def _warn_soon(self) -> None:
        loop = self._loop
        if self._timer is None and not loop.is_closed():
            due = max(loop.time() + FIRST_S, self._warned_at + AGAIN_S)
            self._timer = loop.call_at(due, self._warn_in_time)

    def _warn_in_time(self) -> None:
        self._timer = None
        if self._lost.count:
            self._warned_at = self._loop.time()
            self.warn()

    def warn(self, unfinished: int = 0, why: str = "") -> None:
        """Log the losses since the last warning.

        unfinished: the number of messages that get no outcome any more, for the reason `why`.
        """
        count, first = self._lost.take()
        if count + unfinished:
            log.warning(
                "%d messages that were sent are not known to be stored: %s",
                count + unfinished,
                first if count else OutcomeUnknown(why),
            )

    def take_unseen(self) -> BaseException | None:
        """Return the first error whose sender has not got it, for a call that raises it."""
        count, first = self._unseen.take()
        if first is None or not count:
            return None
        if count > 1:
            first.add_note(f"{count:,} messages that were sent are not known to be stored.")
        return first

    def close(self) -> None:
        """Log the last losses of a producer that is closed."""
        _SENDING.discard(self)
        process_end.unwatch(self)
        self._lost.on_loss = None
        if self._timer is not None:
            self._timer.cancel()
        self.warn()

    def abandon(self, why: str) -> None:
        """Count all messages without an outcome as lost."""
        while True:
            with suppress(RuntimeError):  # the event loop has changed them, in another thread
                unfinished = self._accumulator.unfinished
                break
        if unfinished:
            self._unseen.add(unfinished, OutcomeUnknown(why))
        self.warn(unfinished, why)

    def hurry(self) -> Future[None] | None:
        """Send all messages now, if the event loop still runs."""
        loop = self._loop
        if not loop.is_running():
            return None
        return asyncio.run_coroutine_threadsafe(self._send_all(), loop)

    async def _send_all(self) -> None:
        self._accumulator.close_batches()
        await self._accumulator.emptied()


class _LastFlush:
    """Stores the messages of all open producers, and logs the number of the others.

    why: the reason for the log.
    """

    def __init__(self, why: str) -> None:
        self._why = why

    def start(self) -> list[Future[None]]:
        return [sent for losses in tuple(_SENDING) if (sent := losses.hurry()) is not None]

    def end(self) -> None:
        for losses in tuple(_SENDING):
            losses.abandon(self._why)

    def run(self) -> None:
        try:
            process_end.wait_for(self.start())
        finally:
            self.end()


process_end.at_exit(_LastFlush("The process ends, and the producer was not closed.").run)
process_end.at_signal(_LastFlush("A signal ends the process."))
system.after_fork(_SENDING.clear)  # they belong to the parent process
