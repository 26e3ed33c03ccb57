"""Decides about the tasks of one table, on its uncommitted state, for one term of its coordinator.

The rule it protects: a task gets one outcome. Only a replay or a reset lets it run again, and
neither does that to a cancelled one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.subscriptions.commands import (
    HERE,
    LEAVING,
    Claim,
    Flushed,
    Ownership,
    Post,
    Run,
    TaskChanges,
)
from aegis_cluster.broker.subscriptions.tasks.views import view_of
from aegis_cluster.broker.subscriptions.tasks.watchers import Watchers
from aegis_cluster.errors import AegisError, Throttled
from aegis_cluster.ids import NO_INDEX
from aegis_cluster.limits import (
    TASK_CANCELLED_RUNS_MAX,
    TASK_KEPT_MS_MAX,
    TASK_RESULT_MS_DEFAULT,
    TASK_UNFILED_BYTES_MAX,
    TASK_UNIQUE_NAMES_MAX,
    TASKS_AT_ONCE_MAX,
)
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.tasks import (
    ENQUEUED,
    EXPIRED,
    FINAL_STATES,
    OUTCOME,
    PLACE,
    PLACED,
    PROGRESS,
    RETRYING,
    RUNNING,
    WAITING,
    Ended,
    TaskRow,
    TaskView,
    key_at,
    key_named,
    position_in,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.subscriptions.commands import SubscriptionCommand
    from aegis_cluster.broker.subscriptions.task_dispatcher import TaskDispatcher
    from aegis_cluster.broker.subscriptions.tasks.hosts import Host, Queue
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.ids import LogId, LogIndex
    from aegis_cluster.wire.messages.tasks import NamedTask, Position

VERSIONS_PER_MS: Final = 1_000
"""Versions follow the log's clock, so that they rise even if a table was lost."""

Claims = tuple[tuple[str, tuple[Claim, ...]], ...]


class Found:
    """The rows of some tasks, from memory and from disk; see `store`."""

    def __init__(self, manager: TaskManager, keys: Iterable[str]) -> None:
        self._manager = manager
        self._version = manager.version
        self._rows = {key: list(manager.table.rows.get(key, ())) for key in keys}

    def add(self, filed: Iterable[TaskRow]) -> None:
        for row in filed:
            self._rows[row.key].append(row)

    def is_complete(self, manager: TaskManager) -> bool:
        """False once a row may have come and gone to disk since the search began."""
        return manager is self._manager and manager.filed <= self._version

    def of(self, key: str) -> tuple[TaskRow, ...]:
        rows = [*self._rows.get(key, ()), *self._manager.table.rows.get(key, ())]
        newest = {row.slot: row for row in sorted(rows, key=lambda row: row.version)}
        age_of = self._manager.coordinator.partition.time.age
        return tuple([row for row in newest.values() if age_of(row.time_ms) < row.keep_ms])


class TaskManager:
    """A table in use.

    is_written: false for an empty one that the log does not have yet.
    """

    def __init__(self, coordinator: Host, table: TaskTable, *, is_written: bool) -> None:
        self.coordinator = coordinator
        self.table = table
        self.key = table.ownership.key
        self.is_written = is_written
        self.index = NO_INDEX
        """That of its latest command, or of its queue's."""
        self.version = max((row.version for row in table.all_rows()), default=0)
        self.filed = 0
        """The rows up to this version have left the table."""
        self.file_ms = 0
        """When its rows are filed next."""
        self.sweep_ms = 0
        """When it is swept next."""
        self.is_sending = False
        """Whether rows, or the whole table, are on their way to another log."""
        self.was_asked = True
        """Whether a request has come since the last sweep."""
        self.watchers = Watchers(self.answer)
        self._ending: list[tuple[Exchange, TaskView, int]] = []
        """The requests that wait until a worker has heard of a cancellation, with their time."""

    @property
    def is_here(self) -> bool:
        return self.table.ownership.state == HERE

    @property
    def due_ms(self) -> float:
        """When its regular work is due next, unless a request or a command comes first."""
        if self._ending or self.table.rows or self.table.ownership.state == LEAVING:
            return 0
        if self.watchers or self.table.claims or self.was_asked or not self.is_written:
            return min(self.sweep_ms, self.watchers.due_ms)
        return math.inf

    @property
    def log_ms(self) -> int:
        return self.coordinator.partition.time.now()

    def queue(self) -> Queue | None:
        """Return the queue that runs the tasks, if it exists. Raises `NotReady`."""
        live = self.coordinator.find(self.key)
        return (
            live if live is not None and self.table.ownership.log in live.state.progress else None
        )

    def _dispatcher(self) -> TaskDispatcher | None:
        live = self.coordinator.live.get(self.key)
        tasks = None if live is None else live.tasks
        return tasks if tasks is not None and tasks.task_table is self.table else None

    def views(self, keys: Iterable[str], found: Found) -> list[TaskView]:
        queue = self.queue()
        return [view_of(key, found.of(key), self.table, queue) for key in keys]

    # ---- the log

    def numbered(self, rows: Iterable[TaskRow]) -> tuple[TaskRow, ...]:
        """Give new rows their versions."""
        numbered = tuple(rows)
        for version, row in enumerate(numbered, self.next_version()):
            row.version = version
        self.version += len(numbered)
        return numbered

    def next_version(self) -> int:
        self.version = max(self.version + 1, self.log_ms * VERSIONS_PER_MS)
        return self.version

    def append(self, commands: Sequence[SubscriptionCommand]) -> None:
        """Raises `Refused`."""
        is_new = not self.is_written
        commands = [self.table.ownership, *commands] if is_new else commands
        index = self.coordinator.write(commands).index
        self.is_written = True
        self.appended(commands, index)
        if live := self.coordinator.live.get(self.key):
            live.index = index
            if self.is_here and not self._dispatcher() and self.queue() is live:
                self.coordinator.restart_dispatch(live)
                live.serve()

    def appended(self, commands: Sequence[SubscriptionCommand], index: LogIndex) -> None:
        """Apply the table's commands of a new frame, and tell the watchers."""
        self.index = index
        self.coordinator.wake(self.key)
        for command in commands:
            if isinstance(command, Ownership | TaskChanges | Flushed):
                self.table.apply(command)
            if isinstance(command, Flushed):
                self.filed = command.through
            elif isinstance(command, TaskChanges) and (watched := self.watchers.by_key):
                for row in command.rows:
                    if row.key in watched and row.slot in (OUTCOME, PLACE):
                        view = TaskView(row.key, row.state or PLACED, (row,), row.attempt)
                        self.watchers.tell(view)
        self.watchers.flush(self.coordinator.now_ms)

    def answer(self, exchange: Exchange, reply: Iterable[Any]) -> None:
        """Reply once all that was decided so far is committed. Every request may be repeated."""
        live = self.coordinator.live.get(self.key)
        index = self.index if live is None else max(self.index, live.index)
        self.coordinator.answer_at(index, exchange, reply)

    def check_room(self) -> None:
        if self.table.size >= TASK_UNFILED_BYTES_MAX:
            raise Throttled(f"The states of the tasks of {self.key.topic} wait for their disk.")

    # ---- tasks with names

    def enqueue(
        self, tasks: Sequence[NamedTask], schedules: Sequence[bytes], found: Found
    ) -> list[tuple[str, bool]]:
        """Store the tasks that no other stands for; see `Enqueued`. Raises `Refused`."""
        self.check_room()
        if len(self.table.claims) >= TASK_UNIQUE_NAMES_MAX and any(it.unique for it in tasks):
            raise Throttled(f"{self.key.topic} has {TASK_UNIQUE_NAMES_MAX:,} unique names in use.")
        self.end_lapsed(task.unique for task in tasks)
        answers = []
        new: dict[str, TaskRow] = {}
        aliases: dict[str, TaskRow] = {}
        claims: dict[str, tuple[Claim, ...]] = {}
        for task, schedule in zip(tasks, schedules, strict=True):
            key = key_named(task.name)
            earlier = claims.get(task.unique) or self.table.claims.get(task.unique, ())
            if key in new or key in aliases or found.of(key):
                answers.append((task.name, False))
            elif earlier and (task.is_sole or self._state_of(earlier[-1]) == WAITING):
                answers.append((earlier[-1].key[1:], False))
                if task.keeps_alias:
                    other = earlier[-1].key.encode()
                    keep_ms = self._known_ms(task.keep_ms)
                    aliases[key] = TaskRow(key, PLACE, 0, self.log_ms, keep_ms, other)
            else:
                answers.append((task.name, True))
                new[key] = TaskRow(
                    key, ENQUEUED, 0, self.log_ms, self._known_ms(task.keep_ms), schedule
                )
                if task.unique:
                    claims[task.unique] = (*earlier, Claim(key, self.log_ms + task.lapses_ms))
        if new:
            topic = self.key.topic
            batch = encode_batch([(0, topic.encode(), row.data, []) for row in new.values()])
            record = TaskChanges(self.key, self.numbered(new.values()), tuple(claims.items()))
            self.append([record, Post(batch, (topic, self.table.ownership.log))])
        if aliases:
            self.append([TaskChanges(self.key, self.numbered(aliases.values()))])
        return answers

    def unsent(self) -> list[int]:
        """Return the indexes of the topic's parcels in the outbox."""
        target = (self.key.topic, self.table.ownership.log)
        outbox = self.coordinator.fold.table.outbox
        return [parcel.index for parcel in outbox if parcel.target == target]

    def _known_ms(self, usual_ms: int) -> int:
        """Return for how long a name is kept, so that it outlasts its task's result.

        usual_ms: that time with the default `result_ttl`.
        """
        queue = self.queue()
        longer_ms = 0 if queue is None else queue.state.rules.result_ttl_ms - TASK_RESULT_MS_DEFAULT
        return min(usual_ms + max(0, longer_ms), TASK_KEPT_MS_MAX)

    def _state_of(self, claim: Claim) -> str:
        """A task that a worker has read ahead may have begun, so it counts as running."""
        if claim.position is None or (queue := self.queue()) is None:
            return WAITING
        delivery = queue.state.of(claim.position[0]).open.get(claim.position[1])
        if queue.dispatcher.lock_of(*claim.position) is not None:
            return RUNNING
        return (
            RETRYING if delivery is not None and delivery.count > delivery.not_counted else WAITING
        )

    def place(self, log: LogId, names: Iterable[tuple[int, str]], found: Found) -> None:
        """Note where tasks with names have arrived. Raises `Refused`."""
        rows = []
        cancelled = []
        claims: dict[str, tuple[Claim, ...]] = {}
        for offset, name in names:
            key = key_named(name)
            place = key_at(log, offset).encode()
            known = {row.slot: row for row in found.of(key)}
            if OUTCOME in known:
                if not self.table.is_cancelled(log, offset):
                    cancelled.append(Run(log, offset, offset + 1))
            elif PLACE not in known:
                keep_ms = known[ENQUEUED].keep_ms if ENQUEUED in known else TASK_RESULT_MS_DEFAULT
                # The task may be older than its queue.
                rows.append(TaskRow(key, PLACE, 0, self.log_ms, self._known_ms(keep_ms), place))
                if (unique := self.table.unique_of.get(key)) is not None:
                    claims[unique] = tuple(
                        claim._replace(position=(log, offset)) if claim.key == key else claim
                        for claim in claims.get(unique) or self.table.claims[unique]
                    )
        if rows or cancelled:
            claimed = tuple(claims.items())
            self.append([TaskChanges(self.key, self.numbered(rows), claimed, tuple(cancelled))])

    def without(self, finished: Iterable[str | Position]) -> Claims:
        """Return the claims that are left when these tasks finish, and let the next ones begin."""
        left: dict[str, tuple[Claim, ...]] = {}
        if self.table.claims:
            for task in finished:
                if (unique := self.table.unique_of.get(task)) is not None:
                    claims = left.get(unique, self.table.claims[unique])
                    left[unique] = tuple(it for it in claims if task not in (it.key, it.position))
        for claims in left.values():
            if claims and claims[0].position is not None and (tasks := self._dispatcher()):
                tasks.let_follow(claims[0].position)
        return tuple(left.items())

    def end_lapsed(self, uniques: Iterable[str]) -> None:
        """End the tasks with these names that have expired, or that retention has removed."""
        age_of = self.coordinator.partition.time.age
        for claim in [claim for name in uniques for claim in self.table.claims.get(name, ())]:
            if age_of(claim.until_ms) >= 0 and self._state_of(claim) != RUNNING:
                key = claim.key if claim.position is None else key_at(*claim.position)
                self._finish(TaskView(key, WAITING), EXPIRED)

    def sweep(self) -> None:
        """Look at the next few unique names, so that none stays in use for ever."""
        names = list(islice(self.table.claims, TASKS_AT_ONCE_MAX))
        for name in names:
            self.table.claims[name] = self.table.claims.pop(name)
        self.end_lapsed(names)

    # ---- running and ending

    def note_progress(self, position: Position, progress: bytes, keep_ms: int) -> None:
        self.check_room()
        keep_ms = max(keep_ms, TASK_RESULT_MS_DEFAULT)
        row = TaskRow(key_at(*position), PROGRESS, 0, self.log_ms, keep_ms, progress)
        self.append([TaskChanges(self.key, self.numbered([row]))])

    def end(self, exchange: Exchange, key: str, state: str, found: Found) -> None:
        """Cancel a task, or let it expire. Replies `Ended`. Raises `Refused`."""
        (view,) = self.views([key], found)
        queue = self.queue()
        position = position_in(key)
        is_held = bool(queue and position and queue.dispatcher.lock_of(*position))
        if view.state not in (*FINAL_STATES, PLACED) and not (is_held and state == EXPIRED):
            self.check_room()
            view = self._finish(view, state)
        self._ending.append((exchange, view, self.coordinator.now_ms + exchange.wait_ms // 2))
        self.coordinator.wake(self.key)
        self.answer_ends()

    def _finish(self, view: TaskView, state: str) -> TaskView:
        queue = self.queue()
        position = position_in(view.key)
        keep_ms = TASK_RESULT_MS_DEFAULT if queue is None else queue.state.rules.result_ttl_ms
        row = TaskRow(view.key, OUTCOME, 0, self.log_ms, keep_ms, b"", state, view.attempts)
        row.worker = view.worker
        row.started_ms = view.started_ms
        if position is None:
            # It has to be known when the task arrives.
            enqueued = view.row(ENQUEUED)
            row.keep_ms = max(keep_ms, TASK_RESULT_MS_DEFAULT, enqueued.keep_ms if enqueued else 0)
            self.append([TaskChanges(self.key, self.numbered([row]), self.without([view.key]))])
            return TaskView(view.key, state, (row,))
        log, offset = position
        if queue is None and len(self.table.cancelled.get(log, ())) >= TASK_CANCELLED_RUNS_MAX:
            raise Throttled(f"{self.key.topic} has too many cancelled tasks, and no queue.")
        is_held = queue is not None and queue.dispatcher.lock_of(log, offset) is not None
        claims = () if is_held else self.without([position])
        run = Run(log, offset, offset + 1)
        self.append([TaskChanges(self.key, self.numbered([row]), claims, (run,))])
        if queue is not None and (tasks := self._dispatcher()):
            tasks.cancel(log, offset)
            queue.serve()
        return TaskView(view.key, state, (row,), view.attempts)

    def answer_ends(self) -> None:
        """Answer the cancellations that have reached their workers, or have waited long enough."""
        if not self._ending:
            return
        tasks = self._dispatcher()
        now_ms = self.coordinator.now_ms
        ending = self._ending
        self._ending = []
        for exchange, view, until_ms in ending:
            position = position_in(view.key)
            reply = Ended(view)
            if tasks is not None and position is not None:
                reply.is_heard = position not in tasks.stopping
                reply.doubt_ms = tasks.doubt_ms(position, now_ms)
            if reply.is_heard or until_ms <= now_ms:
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
