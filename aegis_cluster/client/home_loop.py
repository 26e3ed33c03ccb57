"""The event loop and the process that have opened an engine.

If a program does not close the engine, the end of its event loop closes it. `asyncio.run` closes
every asynchronous generator that has not ended, and one waits here while the engine is open.
The event loop also closes that generator when the engine is garbage.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from typing import Final

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals, system

POLL_S: Final = 0.02


class OwningLoop:
    """The running event loop, to which an engine and its parts belong.

    close: closes the engine; called at the end of the event loop, unless `leave` was called before.
    is_sending: returns whether messages wait for their outcome.
    """

    def __init__(
        self, close: Callable[[], Coroutine[None, None, None]], is_sending: Callable[[], bool]
    ) -> None:
        # Run the after-fork hooks if this process was forked without them.
        system.notice_fork()
        self._shutdown_generator: AsyncGenerator[None] | None = None
        self.loop = asyncio.get_running_loop()
        self._process = os.getpid()
        self._close = close
        self._is_sending = is_sending
        self._is_revived = False
        self._tasks = Tasks()

    def __del__(self) -> None:
        """Keep a dropped engine until its messages are stored. The event loop would close it in a
        task, which the end of `asyncio.run` cancels."""
        with suppress(RuntimeError):  # the event loop is closed
            if (
                self._shutdown_generator is not None
                and not self.is_inherited
                and self._is_sending()
            ):
                self._is_revived = True
                self.loop.call_soon_threadsafe(self._revive)

    def _revive(self) -> None:
        self.enter()
        self._close_when_stored()

    def _close_when_stored(self) -> None:
        if self._shutdown_generator is None:
            return
        if self._is_sending():
            self.loop.call_later(POLL_S, self._close_when_stored)
        else:
            self._tasks.start(self._close())

    @property
    def is_closed(self) -> bool:
        return self.loop.is_closed()

    @property
    def is_inherited(self) -> bool:
        """Whether this process was forked from the one that has opened the engine."""
        return self._process != os.getpid()

    def enter(self) -> None:
        """Have the engine closed at the end of the event loop."""
        self._shutdown_generator = self._until_the_end()
        with suppress(StopIteration):  # it has reached its `yield`
            self._shutdown_generator.asend(None).send(None)

    async def leave(self) -> None:
        """Note that the program closes the engine itself. Raises `Misuse` on another event loop,
        where that is impossible."""
        if self.loop is not asyncio.get_running_loop():
            raise Misuse(
                "This engine belongs to another event loop, which is still open. Close it there."
            )
        generator = self._shutdown_generator
        self._shutdown_generator = None
        if generator is not None:
            await generator.aclose()

    async def _until_the_end(self) -> AsyncGenerator[None]:
        was_revived = self._is_revived
        try:
            yield
        finally:
            if self._shutdown_generator is not None and was_revived == self._is_revived:
                self._shutdown_generator = None
                if python_internals.is_closing_generators(self.loop):
                    # The loop now warns of new generators, and a warning may be an error. It
                    # restores its hooks when it stops.
                    sys.set_asyncgen_hooks(firstiter=None)
                await self._close()
