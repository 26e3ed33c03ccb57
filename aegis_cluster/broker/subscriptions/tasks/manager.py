"""A task table in use, for one term of its coordinator: its timers and its waiting clients."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.broker.subscriptions.commands import (
    Drop,
    Ownership,
    Reset,
    TaskChanges,
    TaskCommand,
    TaskTableState,
)
from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
from aegis_cluster.broker.subscriptions.tasks.machine import TaskMachine
from aegis_cluster.broker.subscriptions.tasks.run_counts import RunCounts
from aegis_cluster.broker.subscriptions.tasks.watchers import Watchers
from aegis_cluster.broker.subscriptions.workflows.agenda import Agenda
from aegis_cluster.ids import NO_INDEX
from aegis_cluster.wire.messages.tasks import (
    EndTaskReply,
    State,
    TaskView,
    history_key,
    is_value,
    position_in,
)
from aegis_cluster.wire.task_records import Slot

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.log_time import LogClock
    from aegis_cluster.broker.subscriptions.commands import SubscriptionCommand
    from aegis_cluster.broker.subscriptions.task_dispatcher import TaskDispatcher
    from aegis_cluster.broker.subscriptions.tasks.machine import QueueView, TaskSnapshot
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.broker.subscriptions.workflows.agenda import TimerClock
    from aegis_cluster.broker.subscriptions.workflows.table import Workflow
    from aegis_cluster.errors import AegisError
    from aegis_cluster.ids import LogId, LogIndex
    from aegis_cluster.wire.messages.base import Message


class TaskManager:
    """A task table with its uncommitted changes.

    time, timers: the clock of its log, and that of workflows.
    answer: sends a reply once all that was decided so far is committed.
    is_written: false for an empty table that the log does not have yet.
    """

    def __init__(
        self,
        table: TaskTable,
        time: LogClock,
        timers: TimerClock,
        answer: Callable[[TaskManager, Exchange, Message], None],
        *,
        is_written: bool,
    ) -> None:
        self.table = table
        self.key = table.ownership.key
        self.is_written = is_written
        self._time = time
        self._answer = answer
        self.index = NO_INDEX
        """The log index that has to commit before a reply is sent."""
        self.flush_ms = 0
        """When rows are flushed next."""
        self.sweep_ms = 0
        """When the table is swept next."""
        self.is_sending = False
        """Whether rows, or the whole table, are on their way to another log."""
        self.was_asked = True
        """Whether a request has come since the last sweep."""
        self.log_starts: dict[LogId, int] = {}
        """The first offsets of the topic's logs, as the sweeps have last heard them."""
        self.runs = RunCounts()
        self.agenda = Agenda(table.workflows, timers)
        self.watchers = Watchers(self.answer)
        self._ending: list[tuple[Exchange, TaskView, int]] = []
        """The requests that wait until a worker has heard of a cancellation, with their time."""

    @property
    def is_here(self) -> bool:
        return self.table.ownership.state == TaskTableState.HERE

    @property
    def due_ms(self) -> float:
        """When its regular work is due next, unless a request or a command comes first."""
        if self._ending or self.table.rows or self.table.ownership.state == TaskTableState.LEAVING:
            return 0
        is_swept = self.watchers or self.table.claims or self.table.workflows
        if is_swept or self.was_asked or not self.is_written:
            return min(self.sweep_ms, self.watchers.due_ms)
        return math.inf

    @property
    def workflows_due_in_ms(self) -> float:
        if not self.is_here:
            return math.inf
        return 0 if self.table.workflows.mail else self.agenda.due_in_ms

    def check_workflows(self) -> None:
        """Have all workflows compared with their queue."""
        self.agenda.to_check = list(self.table.workflows.encoded)

    def wake_held_workflows(self) -> None:
        """Let a new worker try the runs that the code of the others does not fit."""
        self.agenda.to_wake = list(self.table.workflows.held)

    def review_workflows(self, task_keys: Iterable[str]) -> None:
        """Note that the states of these tasks have changed."""
        for key in filter(None, map(self.table.workflows.key_of, task_keys)):
            self.agenda.to_review[key] = None

    @property
    def log_ms(self) -> int:
        return self._time.now()

    def answer(self, exchange: Exchange, reply: Message) -> None:
        """Reply once all that was decided so far is committed. Every request may be repeated."""
        self._answer(self, exchange, reply)

    # ---- deciding

    def lookup(self, keys: Iterable[str]) -> Lookup:
        return Lookup(self.table, keys, self._time.age)

    def machine(self, queue: QueueView | None, lookup: Lookup | None = None) -> TaskMachine:
        """Return a task state machine for one decision."""
        return TaskMachine(
            self.table,
            queue,
            (lookup or self.lookup(())).records_of,
            log_starts=self.log_starts,
            now_ms=self.log_ms,
            age_of=self._time.age,
        )

    def views(self, queue: QueueView | None, keys: Iterable[str], lookup: Lookup) -> list[TaskView]:
        """Describe tasks, and the values that programs store under IDs of their own."""
        machine = self.machine(queue, lookup)
        return [
            TaskView(key, State.UNKNOWN, lookup.rows_of(key))
            if is_value(key)
            else view_of(key, machine.status(key), lookup)
            for key in keys
        ]

    def appended(
        self, commands: Sequence[SubscriptionCommand], index: LogIndex, now_ms: int
    ) -> None:
        """Apply the table's commands of a new frame, and notify the watchers."""
        self.index = index
        for command in commands:
            if isinstance(command, TaskCommand):
                self.table.apply(command)
            if self.table.workflows:
                self._note_for_workflows(command)
            if isinstance(command, TaskChanges) and (watched := self.watchers.by_key):
                for row in command.rows:
                    if row.key in watched and row.slot in (Slot.OUTCOME, Slot.PLACEMENT):
                        view = TaskView(row.key, row.state or State.PLACED, (row,), row.attempt)
                        self.watchers.notify(view)
        self.watchers.flush(now_ms)

    def _note_for_workflows(self, command: SubscriptionCommand) -> None:
        if isinstance(command, TaskChanges):
            self.review_workflows([row.key for row in command.rows if row.state])
            # A child that no worker has met is cancelled at a position that is not known here.
            if self.agenda.unplaced and any(row.state == State.CANCELLED for row in command.rows):
                self.agenda.to_review |= self.agenda.unplaced
                self.agenda.unplaced.clear()
            if command.purge is not None:
                self.check_workflows()
        elif isinstance(command, Reset | Drop | Ownership):
            self.check_workflows()

    def workflow_changed(self, key: str, workflow: Workflow | None, now_ms: int) -> None:
        """Set its timer, and notify a worker that waits for it."""
        self.agenda.schedule(key, None if workflow is None else workflow.timer)
        if workflow is not None and workflow.must_cancel:
            self.agenda.to_review[key] = None
        if workflow is not None and workflow.news and history_key(key) in self.watchers.by_key:
            self.watchers.notify(TaskView(history_key(key), State.UNKNOWN))
            self.watchers.flush(now_ms)

    # ---- cancelling

    def await_worker(self, exchange: Exchange, view: TaskView, now_ms: int) -> None:
        """Keep a request about a task that has ended for `answer_ends`."""
        self._ending.append((exchange, view, now_ms + exchange.wait_ms // 2))

    def answer_ends(self, dispatcher: TaskDispatcher | None, now_ms: int) -> None:
        """Answer the cancellations that have reached their workers, or have waited long enough."""
        if not self._ending:
            return
        ending = self._ending
        self._ending = []
        for exchange, view, until_ms in ending:
            reply = confirmation_of(view, dispatcher, now_ms)
            if reply.is_worker_notified or until_ms <= now_ms:
                self.answer(exchange, reply)
            else:
                self._ending.append((exchange, view, until_ms))

    def refuse_ends(self, error: AegisError) -> None:
        ending = self._ending
        self._ending = []
        for exchange, _, _ in ending:
            exchange.refuse(error)

    def close(self, error: AegisError) -> None:
        """Refer all waiting clients to another coordinator."""
        self.refuse_ends(error)
        self.watchers.remove_all(error)


def view_of(key: str, status: TaskSnapshot, lookup: Lookup) -> TaskView:
    rows = lookup.rows_of(key)
    if status.state is State.EXPIRED:  # an outcome from before a replay would be taken for its own
        rows = tuple(
            [row for row in rows if row.slot != Slot.OUTCOME or row.state == State.EXPIRED]
        )
    if status.implied is not None:
        implied = status.implied.row()
        rows = (*(row for row in rows if row.slot != implied.slot), implied)
    ran = status.attempts, status.worker, status.started_ms
    return TaskView(key, status.state, rows, *ran, lookup.has_begun(key))


def confirmation_of(view: TaskView, dispatcher: TaskDispatcher | None, now_ms: int) -> EndTaskReply:
    """Return whether a worker may still begin a task that has ended."""
    position = position_in(view.key)
    if dispatcher is None or position is None:
        return EndTaskReply(view=view)
    return EndTaskReply(
        view=view,
        is_worker_notified=position not in dispatcher.stopping,
        may_start_for_ms=dispatcher.may_start_for_ms(position, now_ms),
    )
