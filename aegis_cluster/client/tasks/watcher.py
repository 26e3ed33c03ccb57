"""Waits for any number of tasks of one topic, with one request that waits at the coordinator.

The rule it protects: no task's end is missed. If a request may be lost, the watcher registers all
its tasks again under a new watcher name, and the coordinator checks each task.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.connection.in_flight import stop_counting
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from aegis_cluster.basics.concurrency.tasks import Tasks
    from aegis_cluster.wire.messages.tasks import TaskView, WatchReply

    Ask = Callable[[str, int, tuple[tuple[str, int], ...], tuple[str, ...]], Awaitable[WatchReply]]

KEYS_AT_ONCE: Final = 500
IDLE_S: Final = 5.0
"""The coordinator forgets a watcher after ten seconds without a request."""
AGAIN: Final = Backoff(0.01, 1.0)


class TaskWatcher:
    """Waits for news of many tasks with one request.

    ask: sends `WatchTasks`, with the watcher's name, a sequence number, and the added and removed
        task keys.
    """

    def __init__(self, ask: Ask, tasks: Tasks) -> None:
        self._ask = ask
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._waiters: dict[str, dict[asyncio.Future[TaskView], int]] = {}
        """By key, each with the version that it has seen."""
        self._added: dict[str, None] = {}
        self._removed: dict[str, None] = {}
        self._name = ""
        self._number = 0
        self._open = 0
        """The requests without a reply. A second one makes the coordinator answer the first."""
        self._heard_at = 0.0
        self._failures = 0
        self._timer: asyncio.Handle | None = None

    async def wait(self, key: str, seen: int = 0) -> TaskView:
        """Wait until a task ends or gets another key, or a stored value is newer than `seen`."""
        future: asyncio.Future[TaskView] = self._loop.create_future()
        waiters = self._waiters.setdefault(key, {})
        waiters[future] = seen
        self._added[key] = None
        self._removed.pop(key, None)
        self._send_after(0)
        try:
            return await future
        finally:
            del waiters[future]
            if not waiters and self._waiters.get(key) is waiters:  # it was given up
                del self._waiters[key]
                self._added.pop(key, None)
                self._removed[key] = None

    def end(self, error: AegisError) -> None:
        """Let all that wait raise this error."""
        waiters = self._waiters
        self._waiters = {}
        self._name = ""
        for future in (future for futures in waiters.values() for future in futures):
            if not future.done():
                future.set_exception(error)

    def _send_after(self, delay_s: float) -> None:
        if self._timer is None and delay_s:
            self._timer = self._loop.call_later(delay_s, self._send)
        elif self._timer is None:
            self._timer = self._loop.call_soon(self._send)

    def _send(self) -> None:
        self._timer = None
        if not self._waiters:
            self._name = "" if self._removed else self._name
            return
        if not self._name or not (self._open or self._loop.time() < self._heard_at + IDLE_S):
            self._name = uuid.uuid4().hex
            self._number = self._open = 0
            self._added = dict.fromkeys(self._waiters)
            self._removed = {}
        if self._open >= (2 if self._added else 1):
            return
        added = tuple((key, min(self._waiters[key].values())) for key in _some(self._added))
        request = partial(self._ask, self._name, self._number, added, tuple(_some(self._removed)))
        self._tasks.start(self._hear(self._name, request))
        self._number += 1
        self._open += 1
        if self._added:
            self._send_after(0)

    async def _hear(self, name: str, request: Callable[[], Awaitable[WatchReply]]) -> None:
        # A long poll does not count among the client's requests in flight.
        stop_counting()
        try:
            reply = await request()
        except AegisError as error:
            if name == self._name and is_transient(error):
                self._begin_again()
            elif name == self._name:
                self.end(error)
            return
        if name != self._name:
            return
        if reply.is_lost:
            self._begin_again()
            return
        self._open -= 1
        self._heard_at = self._loop.time()
        self._failures = 0
        for view in reply.views:
            self._added.pop(view.key, None)
            for future in self._waiters.pop(view.key, ()):
                if not future.done():
                    future.set_result(view)
        self._send_after(0)

    def _begin_again(self) -> None:
        self._name = ""
        self._send_after(AGAIN.pause_s(self._failures))
        self._failures += 1


def _some(keys: dict[str, None]) -> list[str]:
    """Remove and return the keys for one request."""
    some = list(islice(keys, KEYS_AT_ONCE))
    for key in some:
        del keys[key]
    return some
