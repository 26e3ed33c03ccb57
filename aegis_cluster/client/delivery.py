"""Tracks how far a program has handled the items of its last read: messages, events or changes.

A loop over the list of a poll may not have reached all items. An exception may have ended the
program's loop. A signal or a cancellation may have interrupted the program, which then need not
raise anything. Each reader asks its `DeliveryTracker` before it acknowledges, or reads on.

The rule it protects: an item counts as finished only if none of this has happened to it.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from operator import length_hint
from typing import TYPE_CHECKING, Any, Final, Self, SupportsIndex, TypeVar

from aegis_cluster.client.session import CALLING_THREAD
from aegis_cluster.host import interruptions, python_internals

if TYPE_CHECKING:
    from types import FrameType

T = TypeVar("T")

_READ_NUMBERS: Final = itertools.count(1)
_LAST_READ: Final[ContextVar[int]] = ContextVar("last_read", default=0)
"""The number of a task's last read. Timers and tasks inherit it from the code that starts them."""
_SYS: Final = vars(sys)
"""Has in `last_value` the last exception that the interpreter or a notebook has shown."""


class DeliveryTracker[T]:
    """The items that a reader has returned last, until the program asks for more.

    on_doubt: called when the items may be unfinished, also by a signal's handler.
    """

    def __init__(self, on_doubt: Callable[[], object] = lambda: None) -> None:
        self.items: Sequence[T] = ()
        self.tracks_processing = True
        """False for a reader that keeps track of its work by itself."""
        self.is_blocking = False
        """Whether threads read, which call `receive`, instead of tasks."""
        self.reader: object = None
        """The task or thread that has got the items."""
        self.number = 0
        """Identifies the read; 0 once the program has asked for more."""
        self.has_failed = False
        """Whether an exception has ended the work on the items."""
        self.known_handlers: list[Any] = []
        self._on_doubt = on_doubt
        self._is_received = True
        self._interruptions = 0
        self._cancellations = 0
        """The reading task's earlier cancellations, which do not concern these items."""
        self._last_error: object = None
        self._unreached: Sequence[int] | None = None
        """The indices that the ended loops over a list have left; None: no loop has ended."""
        self._loops: list[weakref.ref[ListLoop]] = []
        """The loops over the list that still run."""

    # ---- for the reader

    def hand_over(self, items: Sequence[T]) -> None:
        """Note the items that a read is about to return."""
        if not self.tracks_processing:
            return
        self.clear()
        self.items = items
        self.number = next(_READ_NUMBERS)
        self._last_error = _SYS.get("last_value")
        if self.is_blocking:
            self.reader = CALLING_THREAD.get(None)
            self._is_received = False
        elif (task := asyncio.current_task()) is not None:
            if task is not self.reader:
                self.reader = task
                interruptions.watch_task(self, task)
            self._cancellations = task.cancelling()
            _LAST_READ.set(self.number)
            interruptions.watch_signals(self)

    def hand_over_list(self, items: list[T]) -> list[T]:
        """Note the items of a poll, and return its result."""
        self.hand_over(tuple(items))
        return items if self.is_blocking else self.tracked(items)

    def receive(self) -> None:
        """Note in the reading thread that the items have arrived there."""
        if self.reader is threading.current_thread():
            interruptions.watch_signals(self)
            self._is_received = True

    def tracked(self, items: list[Any]) -> list[Any]:
        """Return a list whose loops are followed.

        items: those of the last read, or their blocking forms.
        """
        is_current = self.reader is self.running() and len(items) == len(self.items)
        return PolledList(items, self) if items and is_current else items

    def unfinished(self) -> Sequence[T]:
        """Return the items that a commit, a checkpoint or the end of the reader must leave out.
        After an exception these are all, because a loop may only have collected them."""
        if self.has_failed or (self.is_interrupted and not self._is_cancel_pending):
            return self.items
        return self.unreached()

    def unreached(self, reader: object = None) -> Sequence[T]:
        """Return the items that the loops over a list have not reached.

        reader: of the loops that still run, count only those of this task or thread.
        """
        if not self._is_received and self.is_interrupted:
            return self.items
        unreached = self._unreached
        for loop in filter(None, [reference() for reference in self._loops]):
            if reader in (None, loop.reader):
                unreached = loop.unreached_after(unreached)
        return [self.items[index] for index in unreached or ()]

    def failed(self) -> Sequence[T]:
        """Return the item at which an error has ended the program's loop, if any."""
        if not self.has_failed:
            return ()
        unreached = set(map(id, self.unreached(self._asker())))
        return [item for item in self.items if id(item) not in unreached][-1:]

    def take_back(self, *, repeats_failed: bool = False) -> Sequence[T]:
        """End the delivery because the program reads on, and return the items to deliver again.

        repeats_failed: also if an ordinary error has ended the program's loop. A reader needs that
            if reading on acknowledges.
        """
        again: Sequence[T] = ()
        if self.is_interrupted or (repeats_failed and self.has_failed):
            again = self.items
        elif self._unreached or self._loops:
            again = self.unreached(self._asker())
        self.clear()
        return again

    def clear(self) -> None:
        """Forget the items."""
        self.items = ()
        self.number = 0
        self._unreached = None
        self._loops = []
        self._interruptions = 0
        self.has_failed = False

    def fail(self) -> None:
        """Note that an exception has ended the work on the items."""
        self.has_failed = True
        self._on_doubt()

    def close(self) -> None:
        """Stop watching the program. What is unfinished now stays so."""
        is_cancelled = _cancellations(self.reader) > self._cancellations
        self.has_failed |= is_cancelled and not self._is_cancel_pending
        items = self.unfinished()
        self.clear()
        self.items = items
        self.has_failed = True
        interruptions.unwatch(self)

    @property
    def is_interrupted(self) -> bool:
        """Whether a signal or a cancellation has hit the work on the items, or an error that the
        program has not caught, as in a notebook's cell."""
        reader = self.reader
        if not self.items or self._interruptions:
            return bool(self.items)
        if not self._is_received:
            return reader is self._asker()
        if _SYS.get("last_value") is not self._last_error:
            return self.has_failed or reader is threading.main_thread()
        return isinstance(reader, asyncio.Task) and reader.cancelled()

    @property
    def _is_cancel_pending(self) -> bool:
        """Whether the only interruption is a cancellation that the task has not got yet."""
        reader = self.reader
        is_pending = isinstance(reader, asyncio.Task) and python_internals.must_cancel(reader)
        return is_pending and self._interruptions == 1

    @property
    def is_single_uninterrupted(self) -> bool:
        """Whether the program has had one item, and nothing has happened to it."""
        return len(self.items) == 1 and not (self.has_failed or self._interruptions)

    def _asker(self) -> object:
        """The task or thread for which the event loop reads."""
        return CALLING_THREAD.get(None) if self.is_blocking else asyncio.current_task()

    # ---- for the program's loops

    def running(self) -> object:
        """Return the task or thread in which the program's code runs."""
        loop = None if self.is_blocking else python_internals.running_loop()
        return threading.current_thread() if loop is None else asyncio.current_task(loop)

    def loop_began(self, loop: ListLoop) -> None:
        self._loops.append(weakref.ref(loop))

    def list_loop_ended(self, loop: ListLoop, frame: FrameType | None) -> None:
        self._unreached = loop.unreached_after(self._unreached)
        self._loops = [other for other in self._loops if other() not in (loop, None)]
        self.loop_ended(loop, frame)

    def loop_ended(self, loop: Loop, frame: FrameType | None) -> None:
        """Note how a loop has ended.

        frame: the one that drops its iterator.
        """
        cancellations = _cancellations(loop.reader)
        if python_internals.is_left_by_exception(loop.statements, frame):
            self._interruptions += cancellations > loop.cancellations
            self.fail()
        elif loop.statements and loop.reader is self.reader:
            self._cancellations = cancellations  # some timeouts never take theirs back

    # ---- see `interruptions.Listener`

    def on_signal(self) -> None:
        reader = self.reader
        if reader is self.running():
            self._interruptions += 1
            self._on_doubt()
        elif isinstance(reader, asyncio.Task) and reader.done():  # it has read for another task
            self.fail()

    def on_cancel(self, task: asyncio.Task[Any]) -> None:
        """A timeout or a task that the work on the items has started belongs to that work."""
        is_from_outside = _LAST_READ.get() < self.number or self.running() is task
        if task is self.reader and is_from_outside:
            self._interruptions += 1
            self._on_doubt()


def _cancellations(reader: object) -> int:
    return reader.cancelling() if isinstance(reader, asyncio.Task) else 0


class Loop:
    """One iteration by the program.

    frame: the one that takes the first step.
    """

    def __init__(self, delivery: DeliveryTracker[Any], frame: FrameType | None) -> None:
        self.statements = python_internals.loop_statements(frame)
        """Empty if a function such as `list` or `any` iterates."""
        self.reader = delivery.running()
        self.cancellations = _cancellations(self.reader)


class ListLoop(Loop):
    """An iteration over the list of a poll, which the program may have sorted.

    delivered: the items in their first order.
    """

    def __init__(
        self,
        delivery: DeliveryTracker[Any],
        frame: FrameType | None,
        items: list[Any],
        delivered: Sequence[Any],
    ) -> None:
        super().__init__(delivery, frame)
        self.steps = list.__iter__(items)
        self._items = items
        self._delivered = delivered

    def unreached_after(self, earlier: Sequence[int] | None) -> Sequence[int]:
        """Return the indices that are left after this loop and the earlier ones. The last `for`
        statement decides; a search, as by `any`, takes back nothing that was reached before."""
        rest = self._items[len(self._items) - length_hint(self.steps) :]
        if not rest:
            return ()
        left = set(map(id, rest))
        indices = range(len(self._delivered)) if self.statements or earlier is None else earlier
        return [index for index in indices if id(self._delivered[index]) in left]


class PolledList(list[T]):
    """The result of a poll: a list that reports how far each loop over it has come."""

    __slots__ = ("_delivered", "_delivery", "_number")

    def __init__(self, items: Iterable[T], delivery: DeliveryTracker[Any] | None = None) -> None:
        super().__init__(items)
        self._delivered = tuple(super().__iter__())
        self._delivery = delivery
        self._number = delivery and delivery.number

    def __iter__(self) -> Iterator[T]:
        delivery = self._delivery
        if delivery is None or delivery.number != self._number:
            return super().__iter__()
        return self._followed(delivery)

    def _followed(self, delivery: DeliveryTracker[Any]) -> Iterator[T]:
        loop = ListLoop(delivery, python_internals.calling_frame(), self, self._delivered)
        if delivery.number == self._number:
            delivery.loop_began(loop)
        try:
            yield from loop.steps
        finally:
            if delivery.number == self._number:
                delivery.list_loop_ended(loop, python_internals.calling_frame())

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        """Copies and pickles are plain lists."""
        return list, (self[:],)


class LoopIterator:
    """Reports its end, which is the end of the program's loop."""

    def __init__(self, delivery: DeliveryTracker[Any]) -> None:
        self._delivery = delivery
        self._loop: Loop | None = None

    def __del__(self) -> None:
        loop = self._loop
        if loop is not None and loop.reader is self._delivery.reader:
            self._delivery.loop_ended(loop, python_internals.calling_frame())


class ItemIterator[T](LoopIterator):
    """The iterator of `for`. It can be used again after an error.

    step: returns the next item, or raises `StopIteration`.
    """

    def __init__(self, delivery: DeliveryTracker[Any], step: Callable[[], T]) -> None:
        super().__init__(delivery)
        self._step = step

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        if self._loop is None:
            self._loop = Loop(self._delivery, python_internals.calling_frame())
        return self._step()

    def close(self) -> None:
        """Do nothing. Programs call this as they do for a generator."""


class AsyncLoopIterator(LoopIterator):
    """The base of the iterators of `async for`.

    frame: the one that has called the reader's `__aiter__`.
    """

    def __init__(self, delivery: DeliveryTracker[Any], frame: FrameType | None) -> None:
        super().__init__(delivery)
        self._loop = Loop(delivery, frame)

    def __aiter__(self) -> Self:
        self._loop = Loop(self._delivery, python_internals.calling_frame())
        return self

    async def aclose(self) -> None:
        """Do nothing. Programs call this as they do for a generator."""


class AsyncItemIterator[T](AsyncLoopIterator):
    """The iterator of `async for`. It can be used again after an error or a timeout.

    step: returns the next item, or raises `StopAsyncIteration`.
    """

    def __init__(
        self,
        delivery: DeliveryTracker[Any],
        step: Callable[[], Awaitable[T]],
        frame: FrameType | None,
    ) -> None:
        super().__init__(delivery, frame)
        self._step = step

    async def __anext__(self) -> T:
        return await self._step()
