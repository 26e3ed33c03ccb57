"""An unencrypted connection on an asyncio loop, with the interface of `ClientSocket`.

The idea: the loop watches the connection itself, so a request and its reply take three system
calls, and no other thread wakes up. If the program does not read, the kernel's buffers fill up, and
the node has to wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.host import system
from aegis_cluster.network.large_buffers import LARGE_BUFFERS
from aegis_cluster.network.link_limits import MESSAGES_PER_TURN, SILENT_MS
from aegis_cluster.network.plain_link import PlainLink

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import WireBuffer


class PlainSocket(PlainLink):
    """A link for one connection. It belongs to one event loop, and only its thread may use it."""

    silent_ms = SILENT_MS
    trusts_sizes = True

    def __init__(
        self,
        endpoint: str,
        *,
        on_message: Callable[[list[WireBuffer]], None],
        on_event: Callable[[int], None],
    ) -> None:
        """The arguments are those of `ClientSocket`."""
        self._loop = asyncio.get_running_loop()
        super().__init__(endpoint, self._loop.time())
        self._on_message = on_message
        self._on_event = on_event
        self.is_idle: Callable[[], bool] = lambda: False
        """Whether the owner waits for nothing, so that the connection needs few pings."""
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: list[list[WireBuffer]] = []
        """Messages that were read, and are delivered in the next turns."""
        self._is_writing = False
        """Whether the loop calls `_writable`."""
        self._descriptor = self.fileno()
        self._watcher = system.watch(self._loop, self._descriptor, self._readable)
        self._loop.call_soon(self._follow)

    def send(self, message: Sequence[WireBuffer]) -> bool:
        """Send a message. Returns False if there is no connection or its queue is full."""
        is_sent = super().send(message)
        if self.wants_to_write is not self._is_writing:
            self._await_writable()
        if self.is_resting:
            self.wake(self._loop.time())
            self._follow_when_due()
        return is_sent

    def close(self) -> None:
        if self.closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._watcher.remove_reader(self._descriptor)
        self._watcher.remove_writer(self._descriptor)
        LARGE_BUFFERS.clear()
        super().close()

    def _readable(self) -> None:
        if not self._waiting:
            self._deliver(self.read())

    def _deliver(self, messages: list[list[WireBuffer]]) -> None:
        self._waiting = messages[MESSAGES_PER_TURN:]
        for message in messages[:MESSAGES_PER_TURN]:
            if self.closed:
                return
            self._on_message(message)
        if self._waiting:
            self._loop.call_soon(self._deliver, self._waiting)
        elif self.has_news:
            self._follow()

    def _writable(self) -> None:
        self.flush()
        if self.has_news:
            self._follow()
        else:
            self._await_writable()

    def _await_writable(self) -> None:
        """Have the loop call `_writable` as long as something waits to be sent."""
        if self.wants_to_write is self._is_writing:
            return
        self._is_writing = self.wants_to_write
        if self._is_writing:
            self._watcher.add_writer(self._descriptor, self._writable)
        else:
            self._watcher.remove_writer(self._descriptor)

    def _follow(self) -> None:
        """Report new and lost connections, and call again when `events` is due."""
        LARGE_BUFFERS.expire()
        self.may_rest = self.is_idle()
        for event in self.events(self._loop.time()):
            self._on_event(event)
        if self.closed:
            return
        self._await_writable()
        self._follow_when_due()

    def _follow_when_due(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(self.due, self._follow)
