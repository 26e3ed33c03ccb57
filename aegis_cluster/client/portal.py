"""Calls from blocking code to objects that belong to an event loop.

The loop runs in a separate thread. A `Portal` runs a coroutine there and waits for its end;
`blocking`, `made` and the others turn a method of such an object into one that blocks.
"""

from __future__ import annotations

import asyncio
import functools
import os
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import CancelledError
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, ParamSpec, TypeVar

from aegis_cluster.basics.loop_thread import LoopThread
from aegis_cluster.client.session import CALLER, IS_FAILING
from aegis_cluster.errors import Misuse

if TYPE_CHECKING:
    from concurrent.futures import Future
    from typing import Self

Inner = TypeVar("Inner")
P = ParamSpec("P")
T = TypeVar("T")
Method = Callable[Concatenate[Any, P], T]


class Portal:
    """Runs coroutines on an event loop in a separate thread. An engine and all objects that it
    creates share one portal."""

    def __init__(self) -> None:
        self._thread = LoopThread(name="aegis-sync")
        self._process = os.getpid()
        self._closed = False
        self._ending = threading.Lock()
        """Held while a coroutine is submitted, so that none is submitted after the end."""

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. An interrupted wait cancels it.

        Raises `Misuse` after `close`, in a process that was forked since, and in the loop's own
        thread, which would wait for itself.
        """
        future = self.submit(work)
        try:
            return future.result()
        except CancelledError:
            raise Misuse("The engine was closed meanwhile.") from None
        except BaseException:
            future.cancel()
            raise

    def submit(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Start a coroutine on the loop, without waiting. Raises the errors of `run`."""
        if self.is_inherited:
            work.close()
            raise Misuse(
                "The engine belongs to the process that has forked this one. Open another one."
            )
        with self._ending:
            if not self.is_open:
                work.close()
                raise Misuse("The engine is closed, or called from a callback of its own loop.")
            context = copy_context()
            context.run(CALLER.set, threading.current_thread())
            context.run(IS_FAILING.set, sys.exception() is not None)
            return context.run(asyncio.run_coroutine_threadsafe, work, self._thread.loop)

    def end(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine that closes an object or leaves its block. In a forked process this does
        nothing, because the object belongs to the parent."""
        if self.is_inherited:
            work.close()
        else:
            self.run(work)

    @property
    def is_inherited(self) -> bool:
        """Whether this process was forked from the one that has the thread. Check this before
        taking any lock, which another thread may have held at the fork."""
        return self._process != os.getpid()

    @property
    def is_open(self) -> bool:
        """Whether this process may call `run`, from outside of the loop's thread."""
        usable = not self.is_inherited and not self._closed and self._thread.is_alive
        return usable and not self._thread.is_current

    def close(self) -> None:
        """End the thread, and cancel the coroutines that still run there."""
        if self.is_inherited:
            return
        with self._ending:
            self._closed = True
        self._thread.stop()


class Blocking(Generic[Inner]):
    """The blocking form of an object that belongs to the event loop."""

    def __init__(self, portal: Portal, inner: Inner) -> None:
        self._portal = portal
        self._inner = inner

    def __repr__(self) -> str:
        return f"<blocking {repr(self._inner).removeprefix('<').removesuffix('>')}>"


class Entered(Blocking[Inner]):
    """The blocking form of an async context manager."""

    def __enter__(self) -> Self:
        inner: Any = self._inner
        self._portal.run(inner.__aenter__())
        return self

    def __exit__(self, *raised: object) -> None:
        inner: Any = self._inner
        self._portal.end(inner.__aexit__(*raised))


def made(
    kind: Callable[[Portal, Any], T], method: Callable[Concatenate[Any, P], Any]
) -> Method[P, T]:
    """Turn a method into one that blocks and returns the blocking form of its result."""

    @functools.wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **kwargs: P.kwargs) -> T:
        found = self._portal.run(result_of(lambda: method(self._inner, *args, **kwargs)))
        return kind(self._portal, found)

    return call


def each(
    kind: Callable[[Portal, Any], T], method: Callable[Concatenate[Any, P], Any]
) -> Method[P, list[T]]:
    """Turn a method into one that blocks and returns the blocking forms of several objects."""
    return made(lambda portal, found: [kind(portal, one) for one in found], method)


def blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Method[P, T]:
    """Turn a coroutine method into one that waits for its result."""
    return made(lambda _, found: found, method)


def plain(method: Callable[Concatenate[Any, P], T]) -> Method[P, T]:
    """Turn a plain method into one that runs on the loop of its object."""
    return made(lambda _, found: found, method)


def closing(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, object]],
) -> Method[P, None]:
    """Turn a coroutine method that closes an object into one that waits for its end."""

    @functools.wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **kwargs: P.kwargs) -> None:
        self._portal.end(method(self._inner, *args, **kwargs))

    return call


def stepping(method: Callable[Concatenate[Any, P], AsyncIterator[T]]) -> Method[P, Iterator[T]]:
    """Turn a method for `async for` into one for `for`."""

    @functools.wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        steps = method(self._inner, *args, **kwargs)
        while (found := self._portal.run(next_of(steps))) is not None:
            yield found

    return call


class Read(Generic[T]):
    """The declared type of a property that `reads` returns."""

    def __get__(self, instance: object, owner: type[Any]) -> T:
        raise NotImplementedError


def reads(of: Callable[[Any], T]) -> Read[T]:
    """Turn a property into one that is read on the loop. of: the property of the inner class."""
    inner: Any = of

    def read(self: Blocking[Any]) -> Any:
        return self._portal.run(result_of(lambda: inner.fget(self._inner)))

    read.__doc__ = inner.__doc__
    found: Any = property(read)
    return found  # type: ignore[no-any-return]


class Turn:
    """Lets one thread read at a time. Otherwise the messages of one thread would count as handled
    when another asks for the next ones."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        if not self._lock.acquire(blocking=False):
            raise Misuse(
                "Another thread reads from this subscriber. Use one subscriber for each thread."
            )

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def stepped(self, portal: Portal, steps: AsyncIterator[T]) -> Iterator[T]:
        """Iterate in the thread of the caller. Other threads may read while it handles an item."""
        while True:
            with self:
                found: T | None = portal.run(next_of(steps))
            if found is None:
                return
            yield found


class Steps(Entered[Inner]):
    """A subscription whose items cannot be given back."""

    def __init__(self, portal: Portal, inner: Inner) -> None:
        super().__init__(portal, inner)
        self._turn = Turn()
        self._unseen: list[Any] = []
        """Items of a call that Ctrl-C has interrupted. The next call returns them."""

    def _taken(self, count: int, take: Callable[[], Awaitable[Sequence[Any]]]) -> list[Any]:
        async def work() -> list[Any]:
            if not self._unseen:
                self._unseen += await take()
            return self._unseen[:count]

        with self._turn:
            found = self._portal.run(work())
            del self._unseen[: len(found)]
        return found

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        for found in self._taken(1, lambda: one_of(self._inner)):
            return found
        raise StopIteration


async def result_of(work: Callable[[], Any]) -> Any:
    """Call a function and return its result, awaited if necessary."""
    found = work()
    return await found if isinstance(found, Awaitable) else found


async def next_of(steps: Any) -> Any:
    return await anext(steps, None)


async def one_of(steps: Any) -> Sequence[Any]:
    """The next item of an async iterator, in a tuple that is empty at the end."""
    found = await next_of(steps)
    return () if found is None else (found,)


class _NoPortal(Portal):
    """Stands for the portal while an engine is not open."""

    def __init__(self) -> None:
        """Start no thread."""

    def submit(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        work.close()
        raise Misuse("The engine is not open; use 'with StreamingEngine.open(…)' or 'connect'.")

    def end(self, work: Coroutine[Any, Any, object]) -> None:
        work.close()

    def close(self) -> None:
        """Do nothing, because there is no thread."""


NO_PORTAL: Final = _NoPortal()
