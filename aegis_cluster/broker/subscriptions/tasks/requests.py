"""Handles the requests about tasks, which `wire.messages.tasks` declares.

A topic's task table has the records (rows) of its tasks, and their claims on unique names. Binding
moves the table to the queue that runs the tasks; a renamed queue *succeeds* the old one. New tasks
travel to their topic as delayed messages (schedules), and are *placed* once their offset is known.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from aegis_cluster.broker.delayed import checks
from aegis_cluster.broker.records.produce import check_takes_messages
from aegis_cluster.broker.replica.admission import topic_full_error
from aegis_cluster.broker.subscriptions.commands import InheritFromQueue, TaskTableState, key_of
from aegis_cluster.broker.subscriptions.tasks import listing, transfer, values
from aegis_cluster.broker.subscriptions.tasks.machine import keys_for_enqueue
from aegis_cluster.broker.subscriptions.tasks.manager import confirmation_of, view_of
from aegis_cluster.broker.subscriptions.tasks.sweep import notify_of_ended, sweep
from aegis_cluster.broker.subscriptions.workflows.keeper import WorkflowKeeper
from aegis_cluster.errors import (
    CorruptRecord,
    DiskFull,
    MessageTooLarge,
    Misuse,
    NotReady,
    PeerViolation,
    Refused,
    SubscriptionNotFound,
    Throttled,
    TopicNotFound,
)
from aegis_cluster.limits import KIB, MIB, TASK_PROGRESS_BYTES_MAX, TASK_VALUE_BYTES_MAX
from aegis_cluster.wire.messages import tasks as messages
from aegis_cluster.wire.messages.base import EmptyReply
from aegis_cluster.wire.messages.delayed import SCHEDULE
from aegis_cluster.wire.messages.tasks import State, is_value, position_in, read_part
from aegis_cluster.wire.protocol import buffer_at
from aegis_cluster.wire.task_records import TaskRecords

if TYPE_CHECKING:
    from aegis_cluster.broker.delayed.outbox import OutboxSender
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator
    from aegis_cluster.broker.subscriptions.requests import SubscriptionRequests
    from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
    from aegis_cluster.broker.subscriptions.tasks.manager import TaskManager

EVERY_MS: Final = 100
SWEEP_MS: Final = 2_000
REPLY_BYTES: Final = 12 * MIB
"""The data in one reply, which is more than one task can have."""
OPEN_LISTED: Final = 16_000
OUTBOX_BATCHES_MAX: Final = 256
OUTBOX_BYTES_MAX: Final = 16 * MIB

logger = logging.getLogger(__name__)


class TaskRequests:
    """Handles the task requests of one shard."""

    def __init__(
        self, env: Environment, subscriptions: SubscriptionRequests, outbox_sender: OutboxSender
    ) -> None:
        self._env = env
        self._subscriptions = subscriptions
        self._rows = subscriptions.store
        self._outbox_sender = outbox_sender
        self.keeper = WorkflowKeeper(env, self._rows, outbox_sender)
        env.registry.register(
            jobs=[(EVERY_MS, self.tick)],
            handlers={
                messages.UseTasks: self._use,
                messages.BindTasks: self._bind,
                messages.EnqueueTasks: self._enqueue,
                messages.AskTasks: self._describe,
                messages.EndTask: self._end,
                messages.CancelTasks: self._cancel,
                messages.ResolveTask: self._resolve,
                messages.ListTasks: self._list,
                messages.WatchTasks: self._watch,
                messages.ChangeValues: self._change_values,
                messages.ReportProgress: self._note_progress,
            },
            peer_handlers={
                messages.TransferTable: self._receive,
                messages.EnqueueTasks: self._store,
                messages.AskLogStart: self._log_start,
            },
        )

    # ---- task tables

    def _any_manager(
        self, request: messages.TaskRequest[Any]
    ) -> tuple[SubscriptionCoordinator, TaskManager]:
        coordinator = self._subscriptions.of(request)
        table = self._env.metadata
        topic = table.topics.get(request.topic)
        if request.log >= table.next_log_id:
            raise NotReady("This node does not know the newest topics yet; ask again.")
        # A topic's identity is the id of its first log, which no later topic reuses.
        if topic is None or topic.identity != request.log:
            raise _no_topic(request.topic)
        return coordinator, coordinator.manager_for(key_of(request), request.log)

    def manager_for(
        self, request: messages.TaskRequest[Any]
    ) -> tuple[SubscriptionCoordinator, TaskManager]:
        """Return the manager of a table that is here."""
        coordinator, manager = self._any_manager(request)
        ownership = manager.table.ownership
        if ownership.state == TaskTableState.LEFT:
            raise SubscriptionNotFound(
                "The states of the tasks have moved.", holder=ownership.holder
            )
        if not manager.is_here:
            raise NotReady(transfer.MOVING)
        return coordinator, manager

    def _use(self, exchange: Exchange, request: messages.UseTasks) -> None:
        coordinator, manager = self.manager_for(request)
        if not manager.is_written:
            coordinator.append_for(manager, [])
        coordinator.await_queue(manager)
        manager.answer(exchange, EmptyReply())

    def _bind(self, exchange: Exchange, request: messages.BindTasks) -> None:
        coordinator, manager = self.manager_for(request)
        table = manager.table
        queue = coordinator.queue_of(manager)
        handler = request.handler
        is_renamed = handler == table.handler != ""
        succeeds = request.is_new and (
            queue is None or (is_renamed and not coordinator.is_in_use(queue))
        )
        if not (manager.is_written or request.creates):
            manager.answer(exchange, messages.TaskTableOwner(name=""))
        elif request.name == request.queue:
            if handler not in ("", table.handler):
                coordinator.append_for(
                    manager,
                    [InheritFromQueue(manager.key, handler, table.finished_by, continues=True)],
                )
            elif not manager.is_written:
                coordinator.append_for(manager, [])
            manager.answer(exchange, messages.TaskTableOwner(name=request.name))
        elif not succeeds and queue is not None:
            if not manager.is_written:
                coordinator.append_for(manager, [])
            manager.answer(exchange, messages.TaskTableOwner(name=request.name))
        else:
            if succeeds and queue is not None:
                coordinator.hand_over(manager, queue)
            elif not succeeds:
                coordinator.note_finished(manager, None)
            if succeeds and manager.key.name:
                text = "The queue %s continues where %s stopped."
                logger.warning(text, request.queue, manager.key)
            transfer.leave(coordinator, manager, request.queue)
            send = partial(transfer.send, self._env, self._rows, coordinator, manager)
            coordinator.partition.on_commit(manager.index, send, lambda _: None)
            raise NotReady(transfer.MOVING)

    def _receive(self, exchange: Exchange, request: messages.TransferTable) -> None:
        coordinator, manager = self._any_manager(request)
        transfer.receive(coordinator, manager, request, bytes(buffer_at(exchange.parts, 0, "page")))
        manager.answer(exchange, EmptyReply())

    # ---- tasks

    def with_rows(
        self,
        exchange: Exchange,
        coordinator: SubscriptionCoordinator,
        manager: TaskManager,
        keys: Sequence[str],
        then: Callable[[Lookup], None],
        size: int = 0,
    ) -> None:
        self._rows.find(
            coordinator, manager, list(dict.fromkeys(keys)), size, then, exchange.refuse
        )

    def _enqueue(self, exchange: Exchange, request: messages.EnqueueTasks) -> None:
        coordinator, _ = self.manager_for(request)
        self.check_schedules(request.topic, self._blobs(exchange, len(request.tasks)))
        if coordinator.full_logs.has_any(coordinator.logs_of(request.topic), coordinator.now_ms):
            raise topic_full_error(request.topic)
        self._store(exchange, request)

    def _store(self, exchange: Exchange, request: messages.EnqueueTasks) -> None:
        """Store checked tasks. Those of transactions come from `broker.delayed.staged`."""
        coordinator, manager = self.manager_for(request)
        schedules = self._blobs(exchange, len(request.tasks))
        self.check_outbox(coordinator)
        coordinator.await_queue(manager)

        def enqueue(lookup: Lookup) -> None:
            # The state machine decides one request, and collects the changes in `effects`.
            machine = manager.machine(coordinator.deliveries_of(manager), lookup)
            answers = machine.enqueue(request.tasks, schedules)
            coordinator.apply_effects(manager, machine.effects)
            manager.answer(exchange, messages.Enqueued(tasks=tuple(answers)))
            if machine.effects.claims.entries:
                coordinator.serve_tasks(manager)
            send = partial(self._outbox_sender.send, coordinator)
            coordinator.partition.on_commit(manager.index, send, lambda _: None)

        keys = keys_for_enqueue(manager.table, request.tasks)
        self.with_rows(exchange, coordinator, manager, keys, enqueue)

    def check_outbox(self, coordinator: SubscriptionCoordinator) -> None:
        outbox = coordinator.state_machine.table.outbox
        size = sum(len(posted.batch) for posted in outbox)
        if len(outbox) >= OUTBOX_BATCHES_MAX or size >= OUTBOX_BYTES_MAX:
            raise Throttled("Tasks come faster than they reach their topics.")

    def _blobs(self, exchange: Exchange, count: int) -> list[bytes]:
        """Return the data that a request wants to store. Raises `Refused`."""
        part = b"".join(exchange.parts)
        if self._env.store.space.is_full:
            raise DiskFull("The disk of the node that keeps the states of these tasks is full.")
        if len(part) > TASK_VALUE_BYTES_MAX + KIB:
            raise MessageTooLarge(f"{len(part):,} bytes are too many for one request about tasks.")
        blobs = read_part(messages.BLOBS, part)
        if len(blobs) != count:
            raise PeerViolation("The request does not have one data part for each of its tasks.")
        return blobs

    def check_schedules(self, name: str, schedules: Sequence[bytes]) -> None:
        topic = self._env.metadata.topics[name]
        check_takes_messages(topic)
        try:
            for schedule in schedules:
                checks.check_schedule(topic, SCHEDULE.decode(schedule))
        except CorruptRecord as error:
            raise PeerViolation(f"A task is malformed. {error}") from error

    def _describe(self, exchange: Exchange, request: messages.AskTasks) -> None:
        coordinator, manager = self.manager_for(request)

        def describe(lookup: Lookup) -> None:
            views = manager.views(coordinator.deliveries_of(manager), request.keys, lookup)
            left = REPLY_BYTES
            for view in views:
                view.rows = tuple([row.fitted_to(left) for row in view.rows])
                left -= sum([len(row.data or b"") for row in view.rows])
            queue = None if request.keys else coordinator.queue_of(manager)
            progress = {} if queue is None else queue.state.progress
            reach = [
                messages.QueueProgress(
                    log,
                    min([of_log.position, *of_log.open]),
                    of_log.delivered_end,
                    tuple(of_log.last_unsettled(OPEN_LISTED // len(progress))),
                )
                for log, of_log in progress.items()
            ]
            unsent = () if request.keys else tuple(coordinator.unsent_of(manager))
            manager.answer(
                exchange, messages.TaskStates(views=tuple(views), reach=tuple(reach), unsent=unsent)
            )

        self.with_rows(exchange, coordinator, manager, request.keys, describe, REPLY_BYTES)

    def _list(self, exchange: Exchange, request: messages.ListTasks) -> None:
        coordinator, manager = self.manager_for(request)

        def find(_: Lookup) -> None:
            manager.answer(
                exchange,
                listing.candidates(manager.table, coordinator.deliveries_of(manager), request),
            )

        self.with_rows(exchange, coordinator, manager, (), find)

    def check_keys(self, request: messages.TaskRequest[Any], keys: Sequence[str]) -> None:
        logs = self._subscriptions.of(request).logs_of(request.topic)
        for key in keys:
            if is_value(key):
                raise PeerViolation("A request names a value in the place of a task.")
            if (position := position_in(key)) is not None and position[0] not in logs:
                raise NotReady(f"No partition of {request.topic} has log {position[0]} (yet).")

    def _end(self, exchange: Exchange, request: messages.EndTask) -> None:
        coordinator, manager = self.manager_for(request)
        self.check_keys(request, [request.task])

        def end(lookup: Lookup) -> None:
            may_ask = request.cleans_up and State(request.state) is State.CANCELLED
            asked = self._ask_to_cancel(coordinator, manager, [request.task] if may_ask else [])
            machine = manager.machine(coordinator.deliveries_of(manager), lookup)
            if asked:
                view = view_of(request.task, machine.status(request.task), lookup)
                manager.answer(exchange, messages.EndTaskReply(view))
                return
            status = machine.end(request.task, State(request.state))
            view = view_of(request.task, status, lookup)
            coordinator.apply_effects(manager, machine.effects)
            coordinator.serve_tasks(manager)
            manager.await_worker(exchange, view, coordinator.now_ms)
            manager.answer_ends(coordinator.dispatcher_of(manager), coordinator.now_ms)
            coordinator.wake(manager.key)

        self.with_rows(exchange, coordinator, manager, [request.task], end)

    def _cancel(self, exchange: Exchange, request: messages.CancelTasks) -> None:
        coordinator, manager = self.manager_for(request)
        self.check_keys(request, request.keys)

        def cancel(lookup: Lookup) -> None:
            may_ask = request.keys if request.cleans_up else ()
            asked = self._ask_to_cancel(coordinator, manager, may_ask)
            machine = manager.machine(coordinator.deliveries_of(manager), lookup)
            keys = [key for key in request.keys if key not in asked]
            views = [view_of(key, machine.end(key, State.CANCELLED), lookup) for key in keys]
            coordinator.apply_effects(manager, machine.effects)
            coordinator.serve_tasks(manager)
            dispatcher = coordinator.dispatcher_of(manager)
            placed = []
            unconfirmed = []
            for view in views:
                reply = confirmation_of(view, dispatcher, coordinator.now_ms)
                if view.state == State.CANCELLED and (
                    reply.may_start_for_ms or not reply.is_worker_notified
                ):
                    unconfirmed.append(view.key)
                elif view.state == State.PLACED:
                    placed.append(TaskRecords.decode(view.rows).target)
            manager.answer(
                exchange,
                messages.CancelledTasks(
                    count=len(machine.effects.records) + sum(asked.values()),
                    placed=tuple(placed),
                    unconfirmed=tuple(unconfirmed),
                ),
            )

        self.with_rows(exchange, coordinator, manager, request.keys, cancel)

    def _ask_to_cancel(
        self, coordinator: SubscriptionCoordinator, manager: TaskManager, keys: Sequence[str]
    ) -> dict[str, bool]:
        """Return the workflows that clean up first, with whether they were asked only now."""
        if not (keys and manager.table.workflows):
            return {}
        machine = self.keeper.machine(coordinator, manager, manager.lookup(()))
        answers = {key: machine.ask_to_cancel(key) for key in keys}
        self.keeper.apply(coordinator, manager, machine)
        return {key: is_new for key, is_new in answers.items() if is_new is not None}

    def _resolve(self, exchange: Exchange, request: messages.ResolveTask) -> None:
        coordinator, manager = self.manager_for(request)
        self.check_keys(request, [messages.key_at(*request.position)])
        if (queue := coordinator.queue_of(manager)) is None:
            raise Misuse(
                f"The queue in which this task of {request.topic} has failed was deleted. Enqueue"
                " the task again."
            )
        if (new := request.republished) is None:
            self._subscriptions.repairs.resolve_task(exchange, queue, request)
        else:
            self.check_keys(request, [messages.key_at(*new.position)])
            self._subscriptions.repairs.place_task(exchange, queue, new)

    def _log_start(self, exchange: Exchange, request: messages.AskLogStart) -> None:
        exchange.reply(messages.LogStart(offset=self._env.leader(request.log).log_start_offset))

    def _watch(self, exchange: Exchange, request: messages.WatchTasks) -> None:
        coordinator, manager = self.manager_for(request)
        coordinator.queue_of(manager)  # it may refuse, and then nothing has changed
        watcher = manager.watchers.take(exchange, request, coordinator.now_ms)
        if watcher is not None:
            otherwise = partial(manager.watchers.remove, watcher)
            notify_of_ended(self._rows, coordinator, manager, dict(request.added), otherwise)

    def _change_values(self, exchange: Exchange, request: messages.ChangeValues) -> None:
        coordinator, manager = self.manager_for(request)
        data = self._blobs(exchange, len(request.changes))

        def change(lookup: Lookup) -> None:
            machine = manager.machine(None)
            machine.check_capacity()
            changed = values.change(manager.table, lookup, request.changes, data, manager.log_ms)
            machine.effects.records, numbers = changed
            coordinator.apply_effects(manager, machine.effects)
            manager.answer(exchange, messages.Counted(numbers=tuple(numbers)))

        self.with_rows(exchange, coordinator, manager, values.keys_of(request.changes), change)

    def _note_progress(self, exchange: Exchange, request: messages.ReportProgress) -> None:
        live = self._subscriptions.of(request).known(key_of(request), request.token)
        position = (request.log, request.offset)
        if isinstance(request.steps, tuple):
            live.note_steps(position, request.count, request.steps)
            live.answer(exchange, messages.Noted(is_held=True))
            return
        progress = bytes(buffer_at(exchange.parts, 0, "value"))
        if len(progress) > TASK_PROGRESS_BYTES_MAX:
            raise MessageTooLarge(f"A progress of {len(progress)} bytes is too large.")
        is_held = live.dispatcher.holds(*position, request.count)
        if is_held and live.manager is not None:
            machine = live.manager.machine(live.deliveries)
            machine.note_progress(position, progress)
            live.coordinator.apply_effects(live.manager, machine.effects)
        live.answer(exchange, messages.Noted(is_held=is_held))

    # ---- regular work

    def tick(self) -> None:
        for coordinator in self._subscriptions:
            timers = coordinator.task_timers
            if timers and coordinator.is_current:
                for key in timers.pop_due(coordinator.now_ms, len(timers)):
                    if (manager := coordinator.managers.get(key)) is not None:
                        self._visit(coordinator, manager)

    def _visit(self, coordinator: SubscriptionCoordinator, manager: TaskManager) -> None:
        """Do the regular work for the tasks of one queue, and schedule the next visit."""
        manager.watchers.tick(coordinator.now_ms)
        manager.answer_ends(coordinator.dispatcher_of(manager), coordinator.now_ms)
        if manager.is_here:
            self._rows.flush(coordinator, manager)
            self.keeper.visit(coordinator, manager)
        else:
            transfer.send(self._env, self._rows, coordinator, manager)
        if manager.sweep_ms <= coordinator.now_ms or coordinator.is_deleted(
            manager.table.ownership.log
        ):
            manager.sweep_ms = coordinator.now_ms + SWEEP_MS
            try:
                self._sweep(coordinator, manager)
                manager.was_asked = False
            except Refused:
                coordinator.task_timers.schedule(manager.key, manager.sweep_ms)
        due_ms = min(manager.due_ms, coordinator.now_ms + manager.workflows_due_in_ms)
        if due_ms < math.inf:
            coordinator.task_timers.schedule(manager.key, int(due_ms))

    def _sweep(self, coordinator: SubscriptionCoordinator, manager: TaskManager) -> None:
        """Do what no request or command asks for, since tasks can also be lost or skipped."""
        ownership = manager.table.ownership
        is_deleted = coordinator.is_deleted(ownership.log)
        if is_deleted and manager.is_written:
            coordinator.append_for(manager, [replace(ownership, state=TaskTableState.DELETED)])
        if is_deleted or not (manager.is_written or manager.watchers or manager.was_asked):
            manager.close(_no_topic(manager.key.topic))
            del coordinator.managers[manager.key]
        elif manager.is_here:
            self.keeper.sweep(coordinator, manager)
            has_runs = manager.table.workflows.suspended and manager.key in coordinator.live
            if manager.table.claims or manager.watchers or has_runs:
                sweep(self._rows, coordinator, manager)


def _no_topic(name: str) -> TopicNotFound:
    return TopicNotFound(f"Topic {name!r} was deleted, and with it its tasks.", topic=name)
