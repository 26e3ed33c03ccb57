"""Lets the timeouts of asyncio around a workflow's waits go on while it is suspended.

Each attempt enters such a timeout anew. So its end is stored before the first suspension within it,
under the name of the call that waits, and a later attempt finds it again at that call.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from aegis_cluster.client.workflows.history import place_of
from aegis_cluster.client.workflows.outputs import stable_key
from aegis_cluster.host import python_internals
from aegis_cluster.limits import WORKFLOW_WAIT_MS_MAX
from aegis_cluster.wire.messages.workflows import Entry, EntryKind, EntryState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from aegis_cluster.client.workflows.history import History, Place
    from aegis_cluster.host.python_internals import ActiveTimeout

    Task = asyncio.Task[Any] | None
    ByFuture = dict[object, list[ActiveTimeout]]


@dataclass(slots=True, eq=False)
class Timeout:
    """A timeout around a wait.

    entry: its occurrence is the number of timeouts around this one. Once it has fired, its
        `signal` names a call that it has interrupted.
    until: its end on the clock of the event loop.
    waits: the names of the calls that wait within it now.
    """

    entry: Entry
    until: float
    fire: Callable[[], object]
    is_stored: bool
    waits: list[str] = field(default_factory=list)

    @property
    def fires_here(self) -> bool:
        return self.entry.signal in self.waits

    def begin(self, now: float) -> Entry:
        """Return the entry that keeps its end."""
        self.is_stored = True
        left_ms = min(max(0.0, self.until - now) * 1000, WORKFLOW_WAIT_MS_MAX)
        return replace(self.entry, timer_ms=math.ceil(left_ms))

    def end(self) -> Entry:
        """Return the entry that makes it fire, now and in later attempts."""
        self.entry = replace(self.entry, state=EntryState.DONE, signal=self.waits[0], timer_ms=None)
        return self.entry


class Timeouts:
    """The timeouts of one attempt.

    main: the task of the workflow's function; None if that blocks.
    """

    def __init__(self, history: History, main: Task) -> None:
        self._history = history
        self._main = main
        self._places: dict[Task, Place] = {}
        """The latest wait of each task."""
        self._known: dict[object, Timeout] = {}
        self._search: asyncio.Future[ByFuture] | None = None

    async def reach(self, place: Place) -> None:
        """Note a wait of this task, and give the timeouts around it their stored ends."""
        task = asyncio.current_task()
        self._places[task] = place
        timeouts = self._history.timeouts
        if not timeouts or not (stored := timeouts.get(_name_of(place))):
            return
        for depth, active in enumerate((await self._find_soon()).get(task, ())):
            if depth in stored:
                until = self._history.timers.get(place_of(stored[depth]), -math.inf)
                timeout = Timeout(stored[depth], until, active.fire, is_stored=True)
                if not self._is_stored(active):
                    self._known[active.owner] = timeout

    def _is_stored(self, active: ActiveTimeout) -> bool:
        return active.owner in self._known and self._known[active.owner].is_stored

    def around(self, waiting: Iterable[Task]) -> list[Timeout]:
        """Return the timeouts around these tasks, outer ones before inner ones."""
        found = self._find()
        timeouts: dict[object, Timeout] = {}
        for task in filter(self._places.__contains__, waiting):
            for depth, active in enumerate(found.get(task, ())):
                name = _name_of(self._places[task])
                if active.owner not in timeouts:
                    if not self._is_stored(active):
                        entry = Entry(EntryKind.TIMEOUT, name, depth, EntryState.WAITING)
                        new = Timeout(entry, active.when, active.fire, is_stored=False)
                        self._known[active.owner] = new
                    timeouts[active.owner] = self._known[active.owner]
                    timeouts[active.owner].waits.clear()
                timeouts[active.owner].waits.append(name)
        return list(timeouts.values())

    async def _find_soon(self) -> ByFuture:
        """Search in the next turn of the loop, since only a task that waits shows its timeouts."""

        def search(result: asyncio.Future[ByFuture]) -> None:
            self._search = None
            result.set_result(self._find())

        if self._search is None:
            loop = asyncio.get_running_loop()
            self._search = loop.create_future()
            loop.call_soon(search, self._search)
        return await asyncio.shield(self._search)

    def _find(self) -> ByFuture:
        """Return the timeouts around each branch, with those of the tasks that wait for it."""
        if self._main is None:
            return {}
        found: ByFuture = {}
        branches: list[tuple[asyncio.Future[Any], list[ActiveTimeout]]] = [(self._main, [])]
        for future, outer in branches:
            if future not in found and not future.done():
                found[future] = list(outer)
                if isinstance(future, asyncio.Task):
                    found[future] += python_internals.timeouts_in(future)
                awaited = python_internals.awaited_by(future) or ()
                branches += [(branch, found[future]) for branch in awaited]
        for task in self._places:
            if task is not None and task not in found and not task.done():  # nothing awaits it yet
                found[task] = python_internals.timeouts_in(task)
        return found


def _name_of(place: Place) -> str:
    return stable_key(str(place[0]), *place[1:])
