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
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from aegis_cluster.client.delivery import Loop, LoopIterator
from aegis_cluster.client.read.buffer import MessageRun
from aegis_cluster.host import python_internals, system
from aegis_cluster.sync.messages import ReceivedMessage
from aegis_cluster.wire.codec import codec

if TYPE_CHECKING:
    from aegis_cluster.client.delivery import DeliveryTracker

_RUNS: Final[WeakSet[MessageRun]] = WeakSet()


class BlockingIterator(codec.BlockingIterator, LoopIterator):
    """The iterator of a blocking subscriber, which can be used again after an error.

    step: see `Subscriber._step_with_run`.
    """

    def __init__(
        self,
        delivery: DeliveryTracker[Any],
        step: Callable[[MessageRun | None], ReceivedMessage],
    ) -> None:
        codec.BlockingIterator.__init__(self, MessageRun(), ReceivedMessage)
        LoopIterator.__init__(self, delivery)
        self._step = step
        _RUNS.add(self.run)

    def read_next(self, *, has_frame: bool) -> ReceivedMessage:
        """Get the next message from the event loop, and begin a run if possible.

        has_frame: `__next__` is Python code, so its frame lies between this one and the program's.
        """
        if self._loop is None:
            frame = python_internals.calling_frame()
            self._loop = Loop(self._delivery, frame.f_back if frame and has_frame else frame)
        self.thread = 0
        # Only a `for` statement shows by itself that an error has ended the work on a message.
        message = self._step(self.run if self._loop.statements else None)
        self.portal = message.portal
        self.thread = get_ident()
        return message

    def close(self) -> None:
        """Do nothing. Programs call this as they do for a generator."""


def _end_runs() -> None:
    """Leave the fetched messages to the parent process."""
    for run in _RUNS:
        run.messages = ()


system.after_fork(_end_runs)
