"""The iterator of `for` over a blocking subscriber.

The idea: a call of the event loop's thread, through the *portal*, takes a hundred times as long as
decoding a message. So after the first message of a fetched batch, the reading thread takes the
others by itself, as a *run*. The event loop ends the run whenever it needs the positions.

`Loop` watches the application's `for` statement, so that `DeliveryTracker` does not count a message
as handled if the loop's body has raised.
"""

from __future__ import annotations

from collections.abc import Callable
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import WeakSet

from aegis_cluster.client.delivery import Loop, LoopIterator
from aegis_cluster.client.read.buffer import MessageRun
from aegis_cluster.host import python_internals, system
from aegis_cluster.sync.messages import ReceivedMessage

if TYPE_CHECKING:
    from aegis_cluster.client.delivery import DeliveryTracker
    from aegis_cluster.client.portal import Portal

_RUNS: Final[WeakSet[MessageRun]] = WeakSet()


class BlockingIterator(LoopIterator):
    """The iterator of a blocking subscriber, which can be used again after an error.

    step: see `Subscriber._step_with_run`.
    """

    __slots__ = ("_portal", "_run", "_step", "_thread")
    _portal: Portal

    def __init__(
        self,
        delivery: DeliveryTracker[Any],
        step: Callable[[MessageRun | None], ReceivedMessage],
    ) -> None:
        super().__init__(delivery)
        self._step = step
        self._run = MessageRun()
        self._thread: int | None = None
        """The thread that has got the last message."""
        _RUNS.add(self._run)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ReceivedMessage:
        if self._thread == get_ident():
            try:
                for message in self._run.messages:
                    if type(message) is not ReceivedMessage:
                        return ReceivedMessage(self._portal, message)
                    message.portal = self._portal
                    return message
            except BaseException as error:
                self._run.messages = ()
                if not isinstance(error, Exception):  # the others come again below
                    raise
        if self._loop is None:
            self._loop = Loop(self._delivery, python_internals.calling_frame())
        self._thread = None
        # Only a `for` statement shows by itself that an error has ended the work on a message.
        read = self._step(self._run if self._loop.statements else None)
        self._portal = read.portal
        self._thread = get_ident()
        return read

    def close(self) -> None:
        """Do nothing. Programs call this as they do for a generator."""


def _end_runs() -> None:
    """Leave the fetched messages to the parent process."""
    for run in _RUNS:
        run.messages = ()


system.after_fork(_end_runs)
