"""The handle of a task."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics import arguments
from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.tasks.calls import calls_for_reading
from aegis_cluster.client.tasks.ids import parse_id
from aegis_cluster.client.tasks.results import decode_value
from aegis_cluster.client.tasks.status import (
    Sighting,
    TaskStatus,
    failure_in,
    place_of,
    sight,
    status_of,
    why_expired,
    with_expiry,
)
from aegis_cluster.errors import (
    AegisError,
    OutcomeUnknown,
    RequestTimeout,
    ResultTimeout,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    TaskNotFound,
    TopicNotFound,
)
from aegis_cluster.limits import LATER_LIST_MAX
from aegis_cluster.wire.messages.delayed import SCHEDULE, CancelLater, ListLater
from aegis_cluster.wire.messages.tasks import (
    CANCELLED,
    EXPIRED,
    FAILED,
    FINAL_STATES,
    OUTCOME,
    PLACED,
    SUCCEEDED,
    UNKNOWN,
    EndTask,
    TaskView,
    position_in,
)
from aegis_cluster.wire.task_header import header_in

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.calls import TaskCalls

NEAR_MS: Final = 2_000
"""A delayed message is looked for within this distance of its due time."""
PAGES_SEARCHED: Final = (10, 100, LATER_LIST_MAX, LATER_LIST_MAX)
SEARCH_S: Final = 2.0


class Task:
    """The handle of a task, made by `engine.enqueue` or `engine.task`. It holds no state of the
    task, so any number of handles in any processes are alike."""

    __slots__ = ("_expires_ms", "_session", "id", "is_new")

    def __init__(
        self, session: Session, id: str, *, is_new: bool = False, expires_ms: int | None = None
    ) -> None:
        self.id = arguments.instance(id, str, "id", "give the id of a task, such as task.id")
        """Names the task in any process, for `engine.task`."""
        self.is_new = is_new
        """Whether the call that has returned this handle has stored the task. It has not if an
        earlier one had its `unique` name or its `id`."""
        self._session = session
        self._expires_ms = expires_ms

    @property
    def topic(self) -> str:
        """The topic of the task."""
        return self.id.partition(":")[0]

    def __repr__(self) -> str:
        return f"<Task {self.id}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Task) and other.id == self.id

    def __hash__(self) -> int:
        return self.id.__hash__()

    async def status(self, *, timeout: Timeout = None) -> TaskStatus:
        """Return the state, attempts, progress, result and error at this moment. An ID that no task
        has gives the state `"unknown"`."""
        _, sighting = await self._sight(self._session.deadline(timeout))
        return status_of(self.id, sighting, self._session.time_at(now_ms()))

    async def result(self, timeout: Timeout = None) -> Any:
        """Wait until the task has finished, and return what its handler has returned.

        timeout: None: wait without limit. The task goes on after a timeout.

        Raises `TaskFailed` with the error of the last attempt, `TaskCancelled`, `TaskExpired`,
        `TaskNotFound`, and `ResultTimeout`.
        """
        view = await self._final_view(timeout)
        outcome = view.row(OUTCOME)
        if outcome is not None and outcome.data is None:  # it was too large for that reply
            view = (await self._sight(self._session.deadline(None)))[1].view
            outcome = view.row(OUTCOME)
        if view.state == SUCCEEDED and outcome is not None:
            return decode_value(outcome.data)
        raise self._error_of(view)

    async def wait(self, timeout: Timeout = None) -> TaskStatus:
        """Wait as `result` does, and return the final status, whatever it is. Raises
        `ResultTimeout`."""
        await self._final_view(timeout)
        return await self.status()

    async def cancel(self, *, timeout: Timeout = None) -> bool:
        """Cancel the task while it is delayed, waiting or running. Returns False if it has finished
        in another way.

        Once this has returned True, no attempt begins. A running handler is interrupted as at its
        time limit, and its result is dropped. Raises `TaskNotFound`, `OutcomeUnknown`.
        """
        deadline = self._session.deadline(timeout)
        calls, sighting = await self._sight(deadline)
        view = sighting.view
        if calls is None or view.state == UNKNOWN:
            raise self._error_of(view)
        if view.state in FINAL_STATES and view.state != CANCELLED:
            return False
        key = view.key
        while True:
            ended = await calls.ask(EndTask, key, CANCELLED, deadline=deadline)
            if ended.view.state == PLACED:
                key = place_of(ended.view)
            elif ended.view.state != CANCELLED:
                return False
            elif ended.is_heard and calls.cluster.now() + ended.doubt_ms / 1000 <= deadline:
                break
            elif ended.is_heard or deadline - calls.cluster.now() < SEARCH_S:
                raise OutcomeUnknown(
                    f"The task {self.id} is cancelled, but its worker does not answer, and may run"
                    " it all the same. Call cancel() again to wait longer."
                )
        await asyncio.sleep(ended.doubt_ms / 1000)
        if position_in(key) is None and sighting.due_ms is not None:
            with suppress(AegisError):  # it is skipped when it arrives
                await _withdraw(calls, key[1:], sighting.due_ms)
        return True

    async def _sight(self, deadline: float) -> tuple[TaskCalls | None, Sighting]:
        unknown = Sighting(TaskView("", UNKNOWN))
        task = parse_id(self.id)
        for _ in range(2):  # the topic may have been created again
            calls = task and await calls_for_reading(self._session, task.topic, deadline)
            if task is None or calls is None:
                break
            with suppress(TopicNotFound):
                sighting = await sight(calls, task, deadline)
                return calls, await with_expiry(self._session, calls, sighting, deadline)
        return None, unknown

    async def _final_view(self, timeout: Timeout) -> TaskView:
        try:
            if timeout is None:
                return await self._watch()
            async with asyncio.timeout_at(self._session.deadline(timeout)):
                return await self._watch()
        except TimeoutError:
            pass
        with suppress(AegisError):  # a finished task has its result within any timeout
            view = (await self._sight(self._session.deadline(SEARCH_S)))[1].view
            if view.state in FINAL_STATES:
                return view
        raise ResultTimeout(f"The task {self.id} has not finished within {timeout}; it goes on.")

    async def _watch(self) -> TaskView:
        session = self._session
        task = parse_id(self.id)
        calls = session.task_calls.get(self.topic) if self.is_new else None
        key = task and task.key
        expires_ms = self._expires_ms
        while True:
            if calls is None or key is None:
                try:
                    calls, sighting = await self._sight(session.deadline(None))
                except (RequestTimeout, OutcomeUnknown):  # the wait outlasts an outage
                    continue
                if calls is None or sighting.view.state in FINAL_STATES:
                    return sighting.view
                key = sighting.view.key
                expires_ms = sighting.header.terms.expires_ms
            left_s = (
                math.inf if expires_ms is None else (expires_ms - session.time_at(now_ms())) / 1000
            )
            try:
                if left_s == math.inf:
                    view = await calls.watcher.wait(key)
                else:  # at its expiry, or now and then if it was running at that time
                    async with asyncio.timeout(left_s if left_s > 0 else SEARCH_S):
                        view = await calls.watcher.wait(key)
            except (TimeoutError, TopicNotFound):
                calls = None
                continue
            if view.state != PLACED:
                return view
            key = place_of(view)

    def _error_of(self, view: TaskView) -> AegisError:
        if view.state == FAILED:
            error, trace, error_class = failure_in(view.row(OUTCOME))
            failed = TaskFailed(
                f"The task {self.id} has failed at attempt {view.attempts}: {error}",
                id=self.id,
                error=error,
                traceback=trace,
                error_class=error_class,
            )
            if trace:
                failed.add_note(f"In its worker:\n{trace.rstrip()}")
            return failed
        if view.state == CANCELLED:
            return TaskCancelled(f"The task {self.id} was cancelled.", id=self.id)
        if view.state == EXPIRED:
            return TaskExpired(f"The task {self.id} has expired. {why_expired(view)}", id=self.id)
        return TaskNotFound(f"There is no task {self.id!r:.300}.", id=self.id)


async def _withdraw(calls: TaskCalls, name: str, due_ms: int) -> None:
    """Remove the delayed message of a cancelled task, if a short search finds it."""
    cluster = calls.cluster
    topic = calls.topic
    deadline = cluster.now() + SEARCH_S
    await calls.until_sent(deadline)
    page = await ask_coordinator(cluster, ListLater(topic, 1), deadline)
    near_ms = due_ms - page.wall_ms + page.now_ms
    after = (max(0, near_ms - NEAR_MS), 0)
    for count in PAGES_SEARCHED:
        page = await ask_coordinator(cluster, ListLater(topic, count, after), deadline)
        for row in page.messages:
            header = header_in(SCHEDULE.decode(row.schedule).headers)
            if header is not None and header.terms.name == name:
                request = CancelLater(topic, row.offset, row.stored_ms)
                await ask_coordinator(cluster, request, deadline)
                return
        if not page.messages or page.messages[-1].due_ms > near_ms + NEAR_MS:
            return
        after = (page.messages[-1].due_ms, page.messages[-1].offset)
