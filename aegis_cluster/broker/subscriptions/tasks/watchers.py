"""The clients (watchers) that long-poll for the results of a topic's tasks.

A watcher names each task once, and keeps one request waiting here. The rule it protects: it never
misses an end. If a request or a reply is lost, it is asked to begin again.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.errors import AegisError, Throttled
from aegis_cluster.limits import MIB, TASKS_AT_ONCE_MAX, TASKS_WATCHED_MAX
from aegis_cluster.wire.messages.tasks import WatchReply
from aegis_cluster.wire.task_records import Slot

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.wire.messages.tasks import TaskView, WatchTasks

SILENCE_MS: Final = 10_000
"""A watcher without a request for so long is forgotten."""
READY_BYTES: Final = 4 * MIB
"""The results that wait for one watcher. It has to ask for those of further tasks."""


@dataclass(slots=True, eq=False)
class WaitingClient:
    """A client that waits for news of tasks.

    until_ms: when its request is answered, or else when it is forgotten.
    """

    name: str
    origin: object
    number: int = -1
    exchange: Exchange | None = None
    until_ms: int = 0
    keys: dict[str, None] = field(default_factory=dict)
    ready: list[TaskView] = field(default_factory=list)
    size: int = 0


class Watchers:
    """The clients that wait for news of tasks.

    answer: sends a reply once all that it depends on is committed.
    """

    def __init__(self, answer: Callable[[Exchange, WatchReply], None]) -> None:
        self._answer = answer
        self._watchers: dict[str, WaitingClient] = {}
        self.by_key: dict[str, list[WaitingClient]] = {}
        self._notified: dict[WaitingClient, None] = {}

    def __bool__(self) -> bool:
        return bool(self._watchers)

    def take(self, exchange: Exchange, request: WatchTasks, now_ms: int) -> WaitingClient | None:
        """Keep a request. Returns None if its watcher has to begin again. Raises `Throttled`."""
        watcher = self._watchers.get(request.watcher)
        watcher = watcher or WaitingClient(request.watcher, exchange.client.key)
        if request.number != watcher.number + 1:
            self.remove(watcher, None)
            exchange.reply(WatchReply(views=(), is_lost=True))
            return None
        if len(self.by_key) + len(request.added) > TASKS_WATCHED_MAX:
            raise Throttled(f"Clients wait for {len(self.by_key):,} tasks of {request.topic}.")
        self._reply(watcher, now_ms)
        self._watchers[watcher.name] = watcher
        watcher.number = request.number
        watcher.exchange = exchange
        watcher.until_ms = now_ms + exchange.wait_ms // 2
        for key in request.removed:
            self._forget(watcher, key)
        for key, _ in request.added:
            if key not in watcher.keys:
                watcher.keys[key] = None
                self.by_key.setdefault(key, []).append(watcher)
        self._notified[watcher] = None
        return watcher

    def notify(self, view: TaskView) -> None:
        """Note that a task has ended, or that its offset (placement) is known. `flush` has to
        follow."""
        rows = [row for row in view.rows if row.slot in (Slot.OUTCOME, Slot.PLACEMENT)]
        for watcher in self.by_key.pop(view.key, ()):
            fitting = tuple([row.fitted_to(READY_BYTES - watcher.size) for row in rows])
            watcher.size += sum([len(row.data or b"") for row in fitting])
            watcher.ready.append(replace(view, rows=fitting))
            del watcher.keys[view.key]
            self._notified[watcher] = None

    def flush(self, now_ms: int) -> None:
        notified = self._notified
        self._notified = {}
        for watcher in notified:
            if watcher.ready:
                self._reply(watcher, now_ms)

    def next_keys(self) -> list[str]:
        """Return some of the watched tasks, and others at the next call."""
        keys = list(islice(self.by_key, TASKS_AT_ONCE_MAX))
        for key in keys:
            self.by_key[key] = self.by_key.pop(key)
        return keys

    @property
    def due_ms(self) -> float:
        return min((watcher.until_ms for watcher in self._watchers.values()), default=math.inf)

    def tick(self, now_ms: int) -> None:
        for watcher in [known for known in self._watchers.values() if known.until_ms <= now_ms]:
            if watcher.exchange is None:
                self.remove(watcher, None)
            else:
                self._reply(watcher, now_ms)

    def client_gone(self, origin: object) -> None:
        for watcher in [known for known in self._watchers.values() if known.origin == origin]:
            self.remove(watcher, None)

    def remove_all(self, error: AegisError) -> None:
        for watcher in list(self._watchers.values()):
            self.remove(watcher, error)

    def remove(self, watcher: WaitingClient, error: AegisError | None) -> None:
        if self._watchers.get(watcher.name) is watcher:
            del self._watchers[watcher.name]
        for key in list(watcher.keys):
            self._forget(watcher, key)
        exchange = watcher.exchange
        watcher.exchange = None
        if exchange is not None and error is not None:
            exchange.refuse(error)
        elif exchange is not None:
            exchange.reply(WatchReply(views=(), is_lost=True))

    def _forget(self, watcher: WaitingClient, key: str) -> None:
        if key in watcher.keys:
            del watcher.keys[key]
            self.by_key[key].remove(watcher)
            if not self.by_key[key]:
                del self.by_key[key]

    def _reply(self, watcher: WaitingClient, now_ms: int) -> None:
        exchange = watcher.exchange
        watcher.exchange = None
        if exchange is not None:
            views = tuple(watcher.ready[:TASKS_AT_ONCE_MAX])
            del watcher.ready[:TASKS_AT_ONCE_MAX]
            watcher.size = watcher.size if watcher.ready else 0
            watcher.until_ms = now_ms + SILENCE_MS
            self._answer(exchange, WatchReply(views=views))
