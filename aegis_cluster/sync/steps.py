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


class _Fetched(codec.BlockingIterator):
    """An iterator over the messages of a run, which gives None after them."""

    def read_next(self, *, has_frame: bool) -> None:
        return None


class SingleSteps:
    """The steps of `next()`, around which no `for` statement shows an error. So each one first
    checks that the work on the last message was not interrupted."""

    def __init__(self) -> None:
        self._fetched = _Fetched(MessageRun(), ReceivedMessage)
        _RUNS.add(self._fetched.run)

    def take(
        self, delivery: DeliveryTracker[Any], step: Callable[[MessageRun], ReceivedMessage]
    ) -> ReceivedMessage:
        """Return the next message of the run, or get one from the event loop."""
        fetched = self._fetched
        message: ReceivedMessage | None = None if delivery.is_interrupted else next(fetched)
        if message is None:
            fetched.thread = 0
            message = step(fetched.run)
            fetched.portal = message.portal
            fetched.thread = get_ident()
        return message


class BlockingIterator(codec.BlockingIterator, LoopIterator):
    """The iterator of a blocking subscriber, which can be used again after an error.

    step: see `Subscriber._step_with_run`.
    """

    def __init__(
        self,
        delivery: DeliveryTracker[Any],
        step: Callable[[MessageRun], ReceivedMessage],
    ) -> None:
        codec.BlockingIterator.__init__(self, MessageRun(), ReceivedMessage)
        LoopIterator.__init__(self, delivery)
        self._step = step
        self._single_steps = SingleSteps()
        _RUNS.add(self.run)

    def read_next(self, *, has_frame: bool) -> ReceivedMessage:
        """Get the next message from the event loop, and begin a run if possible.

        has_frame: `__next__` is Python code, so its frame lies between this one and the program's.
        """
        if self._loop is None:
            frame = python_internals.calling_frame()
            self._loop = Loop(self._delivery, frame.f_back if frame and has_frame else frame)
        if not self._loop.statements:
            return self._single_steps.take(self._delivery, self._step)
        self.thread = 0
        message = self._step(self.run)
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
