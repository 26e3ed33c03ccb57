"""Calls from blocking code to objects that belong to an event loop.

The loop runs in a separate thread. A `Portal` runs a coroutine there and waits for its end;
`blocking`, `blocking_wrapped` and the others turn a method of such an object into one that blocks.

Whatever needs an object refers to its portal, so the end of the portal closes the object. A forked
process has no such thread: there each object is made again, by the call that has made it.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError
from contextvars import copy_context
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Concatenate,
    Final,
    ParamSpec,
    Self,
    TypeVar,
)

from aegis_cluster.client import uwsgi_master
from aegis_cluster.client.delivery import DeliveryTracker, ItemIterator
from aegis_cluster.client.portal_loop import PortalLoop, Repair
from aegis_cluster.client.session import CALLING_THREAD, IS_HANDLING_EXCEPTION
from aegis_cluster.errors import Misuse
from aegis_cluster.host import greenlets, interruptions, system, thread_switches

if TYPE_CHECKING:
    from concurrent.futures import Future
    from contextlib import AbstractContextManager

    from aegis_cluster.client.health import Health

Inner = TypeVar("Inner")
P = ParamSpec("P")
T = TypeVar("T")
Method = Callable[Concatenate[Any, P], T]

_QUICK_CALL_S: Final = 0.05
"""A call that takes longer waits for something else than the interpreter."""


class Portal:
    """Runs coroutines on an event loop in a separate thread, which an engine shares with all
    objects that it creates.

    parent: the portal whose loop it shares, and keeps open; None: start a loop.
    """

    _working: ClassVar[set[Portal]] = set()
    """The portals of processors and other background work, which goes on without a reference."""
    _owns_loop = False

    def __init__(self, parent: Portal | None = None) -> None:
        self._parent = parent
        self._close: Callable[[], Awaitable[object]] | None = None
        self.loop: PortalLoop = PortalLoop() if parent is None else parent.loop
        self._owns_loop = parent is None

    def __del__(self) -> None:
        self.drop()

    def drop(self) -> None:
        """Close the object without waiting, as if nothing referred to it."""
        if self._close is not None:
            self.loop.close_dropped(self._close)
            self._close = None
        elif self._owns_loop:
            self.loop.end_soon()

    def branch(self, close: Callable[[], Awaitable[object]] | None = None) -> Portal:
        """A portal for one object.

        close: called when nothing refers to that portal any more.
        """
        portal = Portal(self)
        portal._close = close
        return portal

    @functools.cached_property
    def loose(self) -> Portal:
        """A portal for results, which do not keep the engine open."""
        portal = Portal(self)
        portal._parent = None
        return portal

    def owns(self, close_engine: Callable[[], Awaitable[object]]) -> None:
        """Have the engine closed when nothing refers to this portal, and when the process ends."""
        self.loop.owns(close_engine)

    def close_last(self) -> None:
        """Keep the engine open for all `atexit` functions of the application."""
        self.loop.close_last()

    def repairs(
        self, is_needed: Callable[[], bool], attempt: Callable[[], Awaitable[None]]
    ) -> None:
        """Let each call try to repair an engine that has failed."""
        self.loop.repair = Repair(is_needed, attempt)

    @property
    def is_closed(self) -> bool:
        return self.loop.is_closed

    def keep(self) -> None:
        """Keep the engine open for background work, until `release`."""
        self._working.add(self)

    def release(self) -> None:
        """Note that the object of this portal is closed."""
        self._close = None
        self._working.discard(self)

    def suspend_before_fork(self) -> None:
        """Let the engine reopen at its next use, if this process will fork without notifying
        Python. Background work keeps it open."""
        loop = self.loop

        def suspend() -> bool:
            if any(portal.loop is loop for portal in list(Portal._working)):
                return False
            if not loop.is_closed:
                loop.suspend()
            return True

        uwsgi_master.suspend_before_fork(suspend)

    def drop_test(self) -> Callable[[], bool]:
        """A function that returns whether the program has dropped the engine. If only background
        work keeps the engine open, the function ends that."""
        itself = weakref.ref(self)
        loop = self.loop

        def is_dropped() -> bool:
            working = weakref.WeakSet(Portal._let_go(loop))
            if working:
                gc.collect()
            Portal._working.update(working)
            return itself() is None

        return is_dropped

    @classmethod
    def _let_go(cls, loop: PortalLoop) -> list[Portal]:
        portals = [portal for portal in list(cls._working) if portal.loop is loop]
        cls._working.difference_update(portals)
        return portals

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. An interrupted wait cancels it.

        Raises `Misuse` after `close`, in a process that was forked since, and in the loop's own
        thread, which would wait for itself.
        """
        thread_switches.shorten()
        try:
            return self._wait(self.submit(work))
        finally:
            thread_switches.restore()

    @staticmethod
    def _wait(future: Future[T]) -> T:
        try:
            try:
                future.exception(_QUICK_CALL_S)
            except TimeoutError:
                thread_switches.restore()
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
                "This belongs to the process that has forked this one, like every transaction,"
                " received message, running job, and engine of `open`. Make another one here. To"
                " share data, let the processes `connect` to a node."
            )
        with self.loop.submitting:
            if not self.is_open:
                work.close()
                if self.loop.thread.is_current and not self.loop.is_closed:
                    raise Misuse(
                        "A blocking engine was called from its own loop, which would wait for"
                        " itself. In an `async def` handler or callback, use the asyncio engine or"
                        " `asyncio.to_thread`, or make the handler a plain function."
                    )
                raise Misuse("The engine is closed.")
            if (repair := self.loop.repair) is not None and repair.is_needed():
                work = repair.before(work)
            context = copy_context()
            context.run(CALLING_THREAD.set, threading.current_thread())
            context.run(IS_HANDLING_EXCEPTION.set, sys.exception() is not None)
            return context.run(asyncio.run_coroutine_threadsafe, work, self.loop.thread.loop)

    def end(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine that closes an object or leaves its block. In a forked process this does
        nothing, because the object belongs to the parent."""
        self.release()
        if self.is_inherited:
            work.close()
            return
        try:
            self.run(work)
        finally:
            interruptions.restore_handlers()  # the loop's thread cannot

    def end_engine(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine that closes the engine, and end the thread."""
        try:
            if self.loop.is_closed:  # at the end of the process
                work.close()
            else:
                self.end(self.loop.after_dropped(work) if self.is_open else work)
        finally:
            self.close()

    @property
    def is_inherited(self) -> bool:
        """Whether this process was forked from the one that has the thread."""
        return self.loop.is_inherited

    @property
    def was_open_at_fork(self) -> bool:
        return self.loop.is_suspended or (self.loop.is_inherited and not self.loop.is_closed)

    @property
    def is_open(self) -> bool:
        """Whether this process may call `run`, from outside of the loop's thread."""
        loop = self.loop
        usable = not loop.is_inherited and not loop.is_closed and loop.thread.is_alive
        return usable and not loop.thread.is_current

    def close(self) -> None:
        """End the thread, and cancel the coroutines that still run there."""
        self._let_go(self.loop)
        self.loop.close()


RENEWAL_LOCK: Final = greenlets.ProcessLock()
"""Held while a blocking object gets another inner one."""


class Blocking[Inner]:
    """The blocking form of an object that belongs to the event loop."""

    _inherited: ClassVar[list[object]] = []
    """Objects of the parent process. Their end could disturb the sockets that it still uses."""

    _recreate: Callable[[], Blocking[Inner]] | None = None
    """Makes an equal object in a forked process; None: this one stays with the parent."""

    def __init__(self, portal: Portal, inner: Inner) -> None:
        self._current_portal = portal
        self._inner = inner

    def __repr__(self) -> str:
        return f"<blocking {repr(self._inner).removeprefix('<').removesuffix('>')}>"

    @property
    def _portal(self) -> Portal:
        """The portal for this process. Ask for it before `_inner`, which it may replace."""
        if self._recreate is not None and self._current_portal.was_open_at_fork:
            with RENEWAL_LOCK:
                if self._current_portal.was_open_at_fork:
                    self._take_state_from(self._recreate())
        return self._current_portal

    @property
    def _fork_safe_inner(self) -> Inner:
        """The inner object for this process."""
        _ = self._portal
        return self._inner

    def _take_state_from(self, replacement: Blocking[Inner]) -> None:
        self._inherited.append(self._inner)
        self._inner = replacement._inner
        self._current_portal = replacement._current_portal

    def _end(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine that closes the inner object."""
        self._recreate = None
        self._current_portal.end(work)


def portal_of(form: Blocking[Any]) -> Portal:
    """The portal of a blocking object in this process. Ask for it before `async_object_of`."""
    return form._portal  # noqa: SLF001


def async_object_of[Inner](form: Blocking[Inner]) -> Inner:
    """The object that a blocking one stands for."""
    return form._inner  # noqa: SLF001


def renew_after_fork[Inner](form: Blocking[Inner], again: Callable[[], Blocking[Inner]]) -> None:
    """Let a forked process make an equal object by this function."""
    form._recreate = again  # noqa: SLF001


class BlockingContext(Blocking[Inner]):
    """The blocking form of an async context manager. If the program drops it, it is closed."""

    _is_entered = False

    def __init__(self, portal: Portal, inner: Inner) -> None:
        super().__init__(portal.branch(self._closer(inner)), inner)

    @staticmethod
    def _closer(inner: Any) -> Callable[[], Awaitable[object]] | None:
        return getattr(inner, "close", None)

    def _take_state_from(self, replacement: Blocking[Inner]) -> None:
        if self._is_entered and isinstance(replacement, BlockingContext):
            replacement.__enter__()
        super()._take_state_from(replacement)

    def __enter__(self) -> Self:
        portal = self._portal
        inner: Any = self._inner
        portal.run(inner.__aenter__())
        self._is_entered = True
        if outputs := getattr(inner, "_outputs", None):
            outputs.use()
        return self

    def __exit__(self, *raised: object) -> None:
        inner: Any = self._inner
        self._end(inner.__aexit__(*raised))


class BlockingJob(BlockingContext[Inner]):
    """Works in the background from entering to leaving, also without a reference, and only in the
    process that has entered it."""

    @staticmethod
    def _closer(inner: Any) -> None:
        return None

    def __enter__(self) -> Self:
        super().__enter__()
        self._recreate = None
        self._current_portal.keep()
        return self


wraps: Final = functools.partial(functools.wraps, updated=())
"""It leaves out a method's attributes, one of which may mark it as a coroutine function."""


def blocking_wrapped[T, **P](
    kind: Callable[[Portal, Any], T], method: Callable[Concatenate[Any, P], Any]
) -> Method[P, T]:
    """Turn a method into one that blocks and returns the blocking form of its result."""

    @wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **kwargs: P.kwargs) -> T:
        result = self._portal.run(result_of(lambda: method(self._inner, *args, **kwargs)))
        return kind(self._portal, result)

    return call


def blocking_fork_safe[ForkSafe: "Blocking[Any]", **P](
    kind: Callable[[Portal, Any], ForkSafe], method: Callable[Concatenate[Any, P], Any]
) -> Method[P, ForkSafe]:
    """Like `blocking_wrapped`, for an object that a forked process can go on to use."""
    make = blocking_wrapped(kind, method)

    @wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **kwargs: P.kwargs) -> ForkSafe:
        blocking_form = make(self, *args, **kwargs)
        renew_after_fork(blocking_form, lambda: make(self, *args, **kwargs))
        return blocking_form

    return call


def blocking_wrapped_list[T, **P](
    kind: Callable[[Portal, Any], T], method: Callable[Concatenate[Any, P], Any]
) -> Method[P, list[T]]:
    """Turn a method into one that blocks and returns the blocking forms of several objects."""
    return blocking_wrapped(
        lambda portal, results: [kind(portal, inner) for inner in results], method
    )


def blocking[**P, T](method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Method[P, T]:
    """Turn a coroutine method into one that waits for its result."""
    return blocking_wrapped(lambda _, result: result, method)


def on_event_loop[**P, T](method: Callable[Concatenate[Any, P], T]) -> Method[P, T]:
    """Turn a plain method into one that runs on the loop of its object."""
    return blocking_wrapped(lambda _, result: result, method)


def blocking_close[**P](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, object]],
) -> Method[P, None]:
    """Turn a coroutine method that closes an object into one that waits for its end."""

    @wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **kwargs: P.kwargs) -> None:
        self._end(method(self._inner, *args, **kwargs))

    return call


def blocking_iterator[**P, T](
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Method[P, Iterator[T]]:
    """Turn a method for `async for` into one for `for`."""

    @wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        portal = self._portal
        return _stepped(portal, method(self._inner, *args, **kwargs))

    return call


def _stepped[T](portal: Portal, steps: AsyncIterator[T]) -> Iterator[T]:
    while (item := portal.run(next_of(steps))) is not None:
        yield item


class ReadProperty[T]:
    """The declared type of a property that `loop_property` returns."""

    def __get__(self, instance: object, owner: type[Any]) -> T:
        raise NotImplementedError


def loop_property[T](of: Callable[[Any], T]) -> ReadProperty[T]:
    """Turn a property into one that is read on the loop.

    of: the property of the inner class.
    """
    inner: Any = of

    def read(self: Blocking[Any]) -> Any:
        return self._portal.run(result_of(lambda: inner.fget(self._inner)))

    read.__doc__ = inner.__doc__
    attribute: Any = property(read)
    return attribute  # type: ignore[no-any-return]


class OneReader:
    """Lets one thread read at a time. Otherwise the messages of one thread would count as handled
    when another asks for the next ones."""

    everywhere: ClassVar[weakref.WeakSet[OneReader]] = weakref.WeakSet()

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.everywhere.add(self)

    def __enter__(self) -> None:
        if not self._lock.acquire(blocking=False):
            raise Misuse(
                "Another thread reads from this subscriber. Use one subscriber for each thread."
            )

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def unlock(self) -> None:
        """Forget the reading thread, which a forked process does not have."""
        self._lock = threading.Lock()


class BlockingReader(BlockingContext[Inner]):
    """The blocking form of a subscription. If Ctrl-C interrupts a read, the next one returns its
    items."""

    def __init__(self, portal: Portal, inner: Inner) -> None:
        super().__init__(portal, inner)
        self._one_reader: AbstractContextManager[None] = OneReader()
        self._delivery.is_blocking = True

    @property
    def _delivery(self) -> DeliveryTracker[Any]:
        inner: Any = self._inner
        delivery: DeliveryTracker[Any] = inner.delivery
        return delivery

    def _read(self, read: Callable[[], Coroutine[Any, Any, T]]) -> T:
        portal = self._portal
        with self._one_reader:
            result = portal.run(read())
            self._delivery.receive()
        return result

    def _step(self, steps: Callable[[], AsyncIterator[T] | Inner]) -> Any:
        """Return the next item of an async iterator. Raises `StopIteration` at its end."""
        item = self._read(lambda: next_of(steps()))
        if item is None:
            raise StopIteration
        return item

    def _stepped(self, steps: AsyncIterator[T]) -> Iterator[T]:
        """Iterate in the thread of the caller. Other threads may read while it handles an item."""
        return self._iterator(lambda: self._step(lambda: steps))

    def _iterator(self, step: Callable[[], T]) -> Iterator[T]:
        _ = self._portal  # a forked process has another delivery
        return ItemIterator(self._delivery, step)


def health_through(owner: Blocking[Any], ask: Callable[[], Coroutine[Any, Any, Health]]) -> Health:
    """Ask an object for its health, also while its engine is not open."""
    from aegis_cluster.client.health import Health

    portal = portal_of(owner)
    if portal is NO_PORTAL or not portal.is_open:
        return Health(ok=False, reason="The engine is not open.")
    return portal.run(ask())


def blocking_health_check[**P](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, Health]],
) -> Method[P, Health]:
    """Turn a `healthy` into one that blocks; see `health_through`."""

    @wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **kwargs: P.kwargs) -> Health:
        return health_through(self, lambda: method(self._inner, *args, **kwargs))

    return call


async def result_of(work: Callable[[], Any]) -> Any:
    """Call a function and return its result, awaited if necessary."""
    result = work()
    return await result if isinstance(result, Awaitable) else result


async def next_of(steps: Any) -> Any:
    return await anext(steps, None)


class _NoPortal(Portal):
    """Stands for the portal while an engine is not open."""

    def __init__(self) -> None:
        """Start no thread."""

    def __del__(self) -> None:
        """Close nothing."""

    def branch(self, close: Callable[[], Awaitable[object]] | None = None) -> Portal:
        return self

    @property
    def was_open_at_fork(self) -> bool:
        return False

    def submit(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        work.close()
        raise Misuse("The engine is not open, since it was closed; `start()` opens it again.")

    def end(self, work: Coroutine[Any, Any, object]) -> None:
        work.close()

    end_engine = end

    def close(self) -> None:
        """Do nothing, because there is no thread."""


NO_PORTAL: Final = _NoPortal()


def _forked() -> None:
    """Replace the locks that other threads may have held."""
    for reader in OneReader.everywhere:
        reader.unlock()


system.after_fork(_forked)
