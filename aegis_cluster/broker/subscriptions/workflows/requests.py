"""Handles the requests about workflows, which `wire.messages.workflows` declares.

The rule it protects: a worker reads or adds to a history only while its delivery has the lock.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.subscriptions.commands import key_of
from aegis_cluster.broker.subscriptions.tasks.machine import keys_for_enqueue
from aegis_cluster.broker.subscriptions.workflows.keeper import ALONE_BYTES, SHARED_BYTES
from aegis_cluster.broker.subscriptions.workflows.machine import TOO_LARGE, Incomplete, keys_for
from aegis_cluster.errors import (
    AegisError,
    DiskFull,
    LockLost,
    MessageTooLarge,
    NotReady,
    PeerViolation,
    Throttled,
    TopicNotFound,
)
from aegis_cluster.limits import (
    KIB,
    MIB,
    TASK_KEPT_MS_MAX,
    TASK_VALUE_BYTES_MAX,
    WORKFLOW_ENTRIES_MAX,
)
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire.messages import workflows as messages
from aegis_cluster.wire.messages.base import EmptyReply
from aegis_cluster.wire.messages.tasks import (
    FINAL_STATES,
    TASK_ROWS,
    history_key,
    key_at,
    position_in,
    read_part,
)
from aegis_cluster.wire.messages.workflows import Enqueue, Entry, EntryKind, Publish, WorkflowReply
from aegis_cluster.wire.task_records import Slot

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator
    from aegis_cluster.broker.subscriptions.live import LiveSubscription
    from aegis_cluster.broker.subscriptions.requests import SubscriptionRequests
    from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
    from aegis_cluster.broker.subscriptions.tasks.manager import TaskManager
    from aegis_cluster.broker.subscriptions.tasks.requests import TaskRequests
    from aegis_cluster.broker.subscriptions.workflows.machine import WorkflowMachine
    from aegis_cluster.broker.subscriptions.workflows.table import Workflow
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import ConsumerRequest
    from aegis_cluster.wire.messages.tasks import TaskRow

MAIL_BYTES_MAX: Final = 32 * MIB


class WorkflowRequests:
    """Handles the workflow requests of one shard."""

    def __init__(
        self, env: Environment, subscriptions: SubscriptionRequests, tasks: TaskRequests
    ) -> None:
        self._env = env
        self._subscriptions = subscriptions
        self._tasks = tasks
        self._keeper = tasks.keeper
        env.registry.register(
            on_metadata=self._topics_changed,
            handlers={
                messages.OpenWorkflows: self._open,
                messages.RecordSteps: self._record,
                messages.SignalTask: self._signal,
                messages.AskHistory: self._describe,
                messages.RestoreWorkflow: self._restore,
            },
            peer_handlers={messages.DeliverNotes: self._receive},
        )
        self._topics: set[LogId] = set()

    def _topics_changed(self) -> None:
        """Check all workflows if a topic is gone, which may have had their children or parents."""
        before = self._topics
        self._topics = {topic.identity for topic in self._env.metadata.topics.values()}
        if before - self._topics:
            for coordinator in self._subscriptions:
                for manager in coordinator.managers.values():
                    manager.check_workflows()

    def _data(self, exchange: Exchange) -> bytes:
        """Return what a request wants to store. Raises `Refused`."""
        data = b"".join(exchange.parts)
        if self._env.store.space.is_full:
            raise DiskFull("The disk of the node that keeps the states of these tasks is full.")
        if len(data) > TASK_VALUE_BYTES_MAX + 64 * KIB:
            raise MessageTooLarge(f"{len(data):,} bytes are too many for one request about tasks.")
        return data

    # ---- workers

    def _queue(
        self, request: ConsumerRequest[Any]
    ) -> tuple[SubscriptionCoordinator, LiveSubscription, TaskManager]:
        coordinator = self._subscriptions.of(request)
        live = coordinator.known(key_of(request), request.token)
        if live.manager is None or not live.manager.is_here:
            raise LockLost(f"The queue {request.name} no longer runs the tasks of its topic.")
        return coordinator, live, live.manager

    def _open(self, exchange: Exchange, request: messages.OpenWorkflows) -> None:
        coordinator, _, manager = self._queue(request)
        keys = [key for task, _ in request.tasks for key in (task.key, history_key(task.key))]
        size = ALONE_BYTES if len(request.tasks) == 1 else SHARED_BYTES

        def open_all(lookup: Lookup) -> None:
            _, live, _ = self._queue(request)
            manager.machine(None).check_capacity()
            machine = self._keeper.machine(coordinator, manager, lookup)
            replies = []
            left = size
            for task, begins in request.tasks:
                try:
                    _check_lock(live, task)
                    history = tuple(machine.history(task.key))
                    left -= sum([len(entry.data) for entry in history])
                    if history and left < 0:
                        raise Incomplete(TOO_LARGE)
                    workflow = machine.open(task, begins=begins, cleans_up=request.cleans_up)
                    replies.append(_reply(workflow, machine, history))
                except Incomplete:
                    replies.append(WorkflowReply(is_cut=True))
                except AegisError as error:
                    replies.append(_refusal(error))
            self._keeper.apply(coordinator, manager, machine)
            manager.answer(exchange, messages.WorkflowReplies(tuple(replies)))

        self._tasks.with_rows(exchange, coordinator, manager, keys, open_all, size)

    def _record(self, exchange: Exchange, request: messages.RecordSteps) -> None:
        coordinator, _, manager = self._queue(request)
        writes = read_part(messages.WRITES, self._data(exchange))
        record = partial(self._record_writes, exchange, request, writes)
        if not any(write.continues for write in writes):
            record(manager.lookup(()))
        elif len(writes) > 1 or len(writes[0].entries) != 1:
            raise PeerViolation("A continuation is one entry, in a request of its own.")
        else:
            keys = [history_key(writes[0].task.key)]
            self._tasks.with_rows(exchange, coordinator, manager, keys, record, ALONE_BYTES)

    def _record_writes(
        self,
        exchange: Exchange,
        request: messages.RecordSteps,
        writes: Sequence[messages.HistoryWrite],
        lookup: Lookup,
    ) -> None:
        coordinator, live, manager = self._queue(request)
        manager.machine(None).check_capacity()
        is_full = manager.table.workflows.mail_size >= MAIL_BYTES_MAX
        if is_full and any(write.mail for write in writes):
            raise Throttled(f"The steps of {request.topic} send faster than their messages arrive.")
        machine = self._keeper.machine(coordinator, manager, lookup)
        replies = []
        refused: dict[int, WorkflowReply] = {}
        for write in writes:
            try:
                _check_lock(live, write.task)
                # After a refusal, a later write would make a repeat of it look stored.
                if write.writer not in refused:
                    self._check_write(exchange, request, write)
                reply = refused.get(write.writer) or _reply(machine.record(write), machine)
                replies.append(reply)
            except NotReady, PeerViolation:
                raise
            except AegisError as error:
                refused[write.writer] = _refusal(error)
                replies.append(refused[write.writer])
        self._keeper.apply(coordinator, manager, machine)
        answer = messages.WorkflowReplies(tuple(replies))
        if machine.effects.records:
            manager.answer(exchange, answer)
        else:  # no commit proves that this coordinator still leads
            coordinator.partition.after_read_index(
                lambda: manager.answer(exchange, answer), exchange.refuse
            )

    def _check_write(
        self, exchange: Exchange, request: messages.RecordSteps, write: messages.HistoryWrite
    ) -> None:
        """Check the entries, and the rights on the topics that they name. Raises `Refused`."""

        def require(operation: Operation, topic: str, log: LogId) -> None:
            need = Permission(operation, Kind.TOPIC, topic)
            self._env.authorizer.require(exchange.client.caller, request.api.name, need)
            if log >= self._env.metadata.next_log_id:
                raise NotReady("This node does not know the newest topics yet; ask again.")
            info = self._env.metadata.topics.get(topic)
            if info is None or info.identity != log:
                raise TopicNotFound(f"The topic {topic} was deleted.", topic=topic)

        for entry in write.entries:
            if entry.kind in messages.NEWS:
                raise PeerViolation("A worker cannot write signals or reports.")
            for topic, log in {child[:2] for child in entry.children}:
                require(Operation.WRITE, topic, log)
                if entry.kind is EntryKind.SPAWN:  # the parent gets its result
                    require(Operation.READ, topic, log)
        for mail in write.mail:
            if not isinstance(mail.note, Publish | Enqueue):
                raise PeerViolation("A worker can only publish and enqueue.")
            require(Operation.WRITE, mail.topic, mail.log)
            self._tasks.check_schedules(mail.topic, [mail.note.schedule])

    # ---- callers and other coordinators

    def _signal(self, exchange: Exchange, request: messages.SignalTask) -> None:
        coordinator, manager = self._tasks.manager_for(request)
        self._tasks.check_keys(request, [request.task, request.at])
        entry = Entry(
            EntryKind.SIGNAL, request.signal, value=self._data(exchange), signal=request.id
        )
        key = manager.table.workflows.key_of(request.at) or request.task
        known = manager.table.workflows.get(key)
        task_key = known.task_key if known and known.position else request.at

        def signal(lookup: Lookup) -> None:
            manager.machine(None).check_capacity()
            machine = self._keeper.machine(coordinator, manager, lookup)
            is_stored = machine.signal(key, task_key, entry)
            self._keeper.apply(coordinator, manager, machine)
            manager.answer(exchange, messages.Signalled(is_stored))

        keys = [*keys_for(key, None), task_key]
        self._tasks.with_rows(exchange, coordinator, manager, keys, signal, ALONE_BYTES)

    def _describe(self, exchange: Exchange, request: messages.AskHistory) -> None:
        coordinator, manager = self._tasks.manager_for(request)

        def describe(lookup: Lookup) -> None:
            history = self._keeper.machine(coordinator, manager, lookup).history(request.task)
            live = coordinator.live.get(manager.key)
            running = live.steps_at(request.at) if live is not None and request.at else ()
            manager.answer(exchange, WorkflowReply(history=tuple(history), running=running))

        keys = [history_key(request.task)]
        self._tasks.with_rows(exchange, coordinator, manager, keys, describe, ALONE_BYTES)

    def _restore(self, exchange: Exchange, request: messages.RestoreWorkflow) -> None:
        coordinator, manager = self._tasks.manager_for(request)
        self._tasks.check_keys(request, [request.task, request.at])
        rows = read_part(TASK_ROWS, self._data(exchange))
        if request.task != request.at and (
            position_in(request.task) or not position_in(request.at)
        ):
            raise PeerViolation("A request names a task by another position than its own.")
        for row in rows:
            self._check_restored(exchange, request, row)

        def restore(lookup: Lookup) -> None:
            manager.machine(None).check_capacity()
            machine = self._keeper.machine(coordinator, manager, lookup)
            if request.entries:
                machine.restore(request.task, request.at, request.entries)
            else:
                machine.restore_rows(request.task, request.at, rows)
            self._keeper.apply(coordinator, manager, machine)
            manager.answer(exchange, EmptyReply())

        keys = [history_key(request.task)] if request.entries else []
        self._tasks.with_rows(exchange, coordinator, manager, keys, restore, ALONE_BYTES)

    def _check_restored(
        self, exchange: Exchange, request: messages.RestoreWorkflow, row: TaskRow
    ) -> None:
        is_outcome = row.slot == Slot.OUTCOME and row.state in FINAL_STATES
        is_entry = 0 <= row.slot - Slot.FIRST_ENTRY < 2 * WORKFLOW_ENTRIES_MAX
        is_timed = min(row.attempt, row.started_ms) >= 0 and 0 < row.keep_ms <= TASK_KEPT_MS_MAX
        if not ((is_outcome or is_entry) and is_timed) or row.data is None:
            raise PeerViolation("A restored row is neither an outcome nor an entry.")
        children = read_part(messages.ENTRY, row.data).children if is_entry else ()
        for topic in {child.topic for child in children}:  # the task adopts them again
            for operation in (Operation.WRITE, Operation.READ):
                need = Permission(operation, Kind.TOPIC, topic)
                self._env.authorizer.require(exchange.client.caller, request.api.name, need)

    def _receive(self, exchange: Exchange, request: messages.DeliverNotes) -> None:
        coordinator, manager = self._tasks.manager_for(request)
        notes = read_part(messages.NOTES, self._data(exchange))
        tasks = [note.task for note in notes if isinstance(note, Enqueue)]
        if tasks:
            self._tasks.check_outbox(coordinator)

        def receive(lookup: Lookup) -> None:
            machine = self._keeper.machine(coordinator, manager, lookup)
            machine.receive(notes)
            self._keeper.apply(coordinator, manager, machine)
            manager.answer(exchange, EmptyReply())

        keys = keys_for_enqueue(manager.table, tasks)
        self._tasks.with_rows(exchange, coordinator, manager, keys, receive)


def _check_lock(live: LiveSubscription, task: messages.HeldTask) -> None:
    """Raise `LockLost` unless this delivery may act for its task."""
    key, log, offset, count = task
    if position_in(key) is not None and key != key_at(log, offset):
        raise PeerViolation("A request names a task by another position than its own.")
    dispatcher = live.dispatcher
    if not dispatcher.holds(log, offset, count) or dispatcher.is_dead_letter(log, offset):
        raise LockLost("The lock on the task has ended, so this attempt can record nothing.")
    if live.manager is not None and live.manager.table.is_cancelled(log, offset):
        raise LockLost("The task was cancelled.")


def _reply(
    workflow: Workflow, machine: WorkflowMachine, history: Sequence[messages.StoredEntry] = ()
) -> WorkflowReply:
    counts = workflow.entries, workflow.size, workflow.news
    return WorkflowReply(None, *counts, tuple(history), False, machine.time_ms, machine.skipped_ms)


def _refusal(error: AegisError) -> WorkflowReply:
    return WorkflowReply(refusal=(type(error).__name__, str(error)))
