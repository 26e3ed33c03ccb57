"""Watches sockets for an event loop that cannot do so itself, like the default one of Windows.

The idea: a thread waits in `select`, and has the loop call the callbacks. It waits again only after
they have run, because the sockets stay ready until then. It ends with its last socket.
"""

from __future__ import annotations

import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol
from weakref import WeakValueDictionary

if TYPE_CHECKING:
    import asyncio

    Callbacks = dict[int, Callable[[], object]]

_LOOK_S: Final = 1.0
"""Seconds after which the thread looks whether the event loop was closed."""
_RETRY_S: Final = 0.001


class SocketWatcher(Protocol):
    """The calls of an event loop that watch sockets."""

    def add_reader(self, descriptor: int, callback: Callable[[], object], /) -> None: ...
    def remove_reader(self, descriptor: int, /) -> object: ...


class ThreadWatcher:
    """A `SocketWatcher` beside one event loop. Only that loop's thread may call it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._readers: Callbacks = {}
        self._changing = threading.Lock()
        self._wakeup: socket.socket | None = None
        """Wakes the thread; None: there is none."""

    def add_reader(self, descriptor: int, callback: Callable[[], object], /) -> None:
        self._change(descriptor, callback)

    def remove_reader(self, descriptor: int, /) -> None:
        self._change(descriptor, None)

    def _change(self, descriptor: int, callback: Callable[[], object] | None) -> None:
        with self._changing:
            if callback is not None:
                self._readers[descriptor] = callback
            elif self._readers.pop(descriptor, None) is None:
                return
            if self._wakeup is None:
                self._wakeup, wakeup_reader = socket.socketpair()
                self._wakeup.setblocking(False)
                ends = (self._wakeup, wakeup_reader)
                threading.Thread(
                    target=self._run, args=ends, name="aegis-watch", daemon=True
                ).start()
            else:
                with suppress(OSError):  # a wake-up is already pending
                    self._wakeup.send(b"\0")

    def _run(self, wakeup_writer: socket.socket, wakeup_reader: socket.socket) -> None:
        with wakeup_writer, wakeup_reader:
            while True:
                with self._changing:
                    readers = dict(self._readers)
                    if not readers or self._loop.is_closed():
                        self._wakeup = None
                        return
                self._turn(wakeup_reader, readers)

    def _turn(self, wakeup_reader: socket.socket, readers: Callbacks) -> None:
        try:
            readable, _, _ = select.select([wakeup_reader.fileno(), *readers], [], [], _LOOK_S)
        except OSError:  # a socket was removed and closed meanwhile
            time.sleep(_RETRY_S)
            return
        if wakeup_reader.fileno() in readable:
            readable.remove(wakeup_reader.fileno())
            wakeup_reader.recv(4_096)
        if not readable:
            return
        called = threading.Event()

        def call() -> None:
            try:
                for ready in readable:
                    if self._readers.get(ready) is readers[ready]:
                        readers[ready]()
            finally:
                called.set()

        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(call)
        while not self._loop.is_closed() and not called.wait(_LOOK_S):
            pass


_WATCHERS: Final[WeakValueDictionary[int, ThreadWatcher]] = WeakValueDictionary()


def watcher_beside(loop: asyncio.AbstractEventLoop) -> ThreadWatcher:
    """The watcher that all sockets of an event loop share."""
    return _WATCHERS.setdefault(id(loop), ThreadWatcher(loop))
