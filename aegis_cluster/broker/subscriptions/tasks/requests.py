"""Handles the requests about tasks, which `wire.messages.tasks` declares."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from aegis_cluster import versions
from aegis_cluster.broker.delayed import checks
from aegis_cluster.broker.records.produce import check_takes_messages
from aegis_cluster.broker.subscriptions.commands import DELETED, LEFT, key_of
from aegis_cluster.broker.subscriptions.tasks import transfer, values
from aegis_cluster.broker.subscriptions.tasks.manager import Found
from aegis_cluster.errors import (
    AegisError,
    CorruptRecord,
    DiskFull,
    MessageTooLarge,
    NotReady,
    PeerViolation,
    Refused,
    SubscriptionNotFound,
    Throttled,
    TopicNotFound,
)
from aegis_cluster.limits import KIB, MIB, TASK_PROGRESS_BYTES_MAX, TASK_VALUE_BYTES_MAX
from aegis_cluster.wire.messages import tasks as messages
from aegis_cluster.wire.messages.delayed import SCHEDULE
from aegis_cluster.wire.messages.tasks import FINAL_STATES, OUTCOME, PLACED, position_in, read_part
from aegis_cluster.wire.protocol import take_part

if TYPE_CHECKING:
    from aegis_cluster.broker.delayed.shelves import Shelves
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator
    from aegis_cluster.broker.subscriptions.requests import SubscriptionRequests
    from aegis_cluster.broker.subscriptions.tasks.manager import TaskManager

EVERY_MS: Final = 100
SWEEP_MS: Final = 2_000
REPLY_BYTES: Final = 12 * MIB
"""The data in one reply, which is more than one task can have."""
OPEN_LISTED: Final = 16_000
OUTBOX_PARCELS_MAX: Final = 256
OUTBOX_BYTES_MAX: Final = 16 * MIB


class TaskRequests:
    """Handles the task requests of one shard."""

    def __init__(
        self, env: Environment, subscriptions: SubscriptionRequests, shelves: Shelves
    ) -> None:
        self._env = env
        self._subscriptions = subscriptions
        self._filing = subscriptions.store
        self._shelves = shelves
        env.parts.register(
            jobs=[(EVERY_MS, self.tick)],
            handlers={
                messages.UseTasks: self._use,
                messages.BindTasks: self._bind,
                messages.EnqueueTasks: self._enqueue,
                messages.AskTasks: self._describe,
                messages.EndTask: self._end,
                messages.WatchTasks: self._watch,
                messages.ChangeValues: self._change_values,
                messages.NoteProgress: self._note_progress,
            },
            peer_handlers={
                messages.TransferTable: self._receive,
                messages.EnqueueTasks: self._store,
            },
        )

    # ---- task_tables

    def _any_manager(self, request: messages.TaskRequest[Any]) -> TaskManager:
        coordinator = self._subscriptions.of(request)
        table = self._env.table
        topic = table.topics.get(request.topic)
        if not versions.may_write(versions.TASKS, table.release):
            raise NotReady("This node has not heard yet that the cluster is finalized.")
        if request.log >= table.next_log_id:
            raise NotReady("This node does not know the newest topics yet; ask again.")
        if topic is None or topic.identity != request.log:
            raise _no_topic(request.topic)
        return coordinator.manager_for(key_of(request), request.log)

    def _manager(self, request: messages.TaskRequest[Any]) -> TaskManager:
        """Return the manager of a table that is here."""
        manager = self._any_manager(request)
        ownership = manager.table.ownership
        if ownership.state == LEFT:
            raise SubscriptionNotFound(
                "The states of the tasks have moved.", holder=ownership.holder
            )
        if not manager.is_here:
            raise NotReady(transfer.MOVING)
        return manager

    def _use(self, exchange: Exchange, request: messages.UseTasks) -> None:
        manager = self._manager(request)
        if not manager.is_written:
            manager.append([])
        manager.answer(exchange, [])

    def _bind(self, exchange: Exchange, request: messages.BindTasks) -> None:
        manager = self._manager(request)
        if not (manager.is_written or request.creates):
            manager.answer(exchange, [""])
        elif request.name == request.queue or manager.queue() is not None:
            if not manager.is_written:
                manager.append([])
            manager.answer(exchange, [request.name])
        else:
            transfer.leave(manager, request.queue)
            send = partial(transfer.send, self._env, self._filing, manager)
            manager.coordinator.partition.on_commit(manager.index, send, lambda _: None)
            raise NotReady(transfer.MOVING)

    def _receive(self, exchange: Exchange, request: messages.TransferTable) -> None:
        manager = self._any_manager(request)
        transfer.receive(manager, request, bytes(take_part(exchange.parts, 0, "page")))
        manager.answer(exchange, [])

    # ---- tasks

    def _with_rows(
        self,
        exchange: Exchange,
        manager: TaskManager,
        keys: Sequence[str],
        then: Callable[[Found], None],
        size: int = 0,
    ) -> None:
        self._filing.find(manager, list(dict.fromkeys(keys)), size, then, exchange.refuse)

    def _enqueue(self, exchange: Exchange, request: messages.EnqueueTasks) -> None:
        self._manager(request)
        self._check_schedules(request.topic, self._blobs(exchange, len(request.tasks)))
        self._store(exchange, request)

    def _store(self, exchange: Exchange, request: messages.EnqueueTasks) -> None:
        """Store checked tasks. Those of transactions come from `broker.delayed.staged`."""
        manager = self._manager(request)
        coordinator = self._subscriptions.of(request)
        schedules = self._blobs(exchange, len(request.tasks))
        outbox = coordinator.fold.table.outbox
        size = sum(len(parcel.batch) for parcel in outbox)
        if len(outbox) >= OUTBOX_PARCELS_MAX or size >= OUTBOX_BYTES_MAX:
            raise Throttled("Tasks come faster than they reach their topics.")

        def enqueue(found: Found) -> None:
            manager.answer(exchange, [manager.enqueue(request.tasks, schedules, found)])
            send = partial(self._shelves.send, coordinator)
            coordinator.partition.on_commit(manager.index, send, lambda _: None)

        keys = [messages.key_named(task.name) for task in request.tasks]
        self._with_rows(exchange, manager, keys, enqueue)

    def _blobs(self, exchange: Exchange, count: int) -> list[bytes]:
        """Return the data that a request wants to store. Raises `Refused`."""
        part = b"".join(exchange.parts)
        if self._env.store.space.is_full:
            raise DiskFull("The disk of the node that keeps the states of these tasks is full.")
        if len(part) > TASK_VALUE_BYTES_MAX + KIB:
            raise MessageTooLarge(f"{len(part):,} bytes are too many for one request about tasks.")
        blobs = read_part(messages.BLOBS, part)
        if len(blobs) != count:
            raise PeerViolation("A request about tasks has data for another number of them.")
        return blobs

    def _check_schedules(self, name: str, schedules: Sequence[bytes]) -> None:
        topic = self._env.table.topics[name]
        check_takes_messages(topic)
        try:
            for schedule in schedules:
                checks.check_schedule(topic, SCHEDULE.decode(schedule))
        except CorruptRecord as error:
            raise PeerViolation(f"A task is malformed. {error}") from error

    def _describe(self, exchange: Exchange, request: messages.AskTasks) -> None:
        manager = self._manager(request)

        def describe(found: Found) -> None:
            views = manager.views(request.keys, found)
            left = REPLY_BYTES
            for view in views:
                view.rows = tuple([row.within(left) for row in view.rows])
                left -= sum([len(row.data or b"") for row in view.rows])
            queue = None if request.keys else manager.queue()
            progress = {} if queue is None else queue.state.progress
            reach = [
                messages.Reach(
                    log,
                    min([it.position, *it.open]),
                    it.seen_end,
                    tuple(it.last_unsettled(OPEN_LISTED // len(progress))),
                )
                for log, it in progress.items()
            ]
            manager.answer(exchange, [views, reach, () if request.keys else manager.unsent()])

        self._with_rows(exchange, manager, request.keys, describe, REPLY_BYTES)

    def _end(self, exchange: Exchange, request: messages.EndTask) -> None:
        manager = self._manager(request)
        position = position_in(request.task)
        if position is not None and position[0] not in self._subscriptions.of(request).logs_of(
            request.topic
        ):
            raise NotReady(f"No partition of {request.topic} has log {position[0]} (yet).")
        end = partial(manager.end, exchange, request.task, request.state)
        self._with_rows(exchange, manager, [request.task], end)

    def _watch(self, exchange: Exchange, request: messages.WatchTasks) -> None:
        manager = self._manager(request)
        manager.queue()  # it may refuse, and then nothing has changed
        watcher = manager.watchers.take(exchange, request, manager.coordinator.now_ms)
        if watcher is not None:
            self._look_at(manager, dict(request.added), partial(manager.watchers.remove, watcher))

    def _look_at(
        self, manager: TaskManager, seen: Mapping[str, int], otherwise: Callable[[AegisError], None]
    ) -> None:
        """Tell the watchers of those tasks that have ended already.

        seen: see `WatchTasks`.
        """

        def tell(keys: Sequence[str], found: Found) -> None:
            for view in manager.views(keys, found):
                if _has_news(view, seen[view.key]):
                    manager.watchers.tell(view)
            manager.watchers.flush(manager.coordinator.now_ms)

        try:
            queue = manager.queue()
            in_memory = []
            on_disk = []
            for key in seen:
                position = position_in(key)
                if any(row.slot == OUTCOME for row in manager.table.rows.get(key, ())):
                    in_memory.append(key)
                elif queue is None or position is None or not queue.is_unfinished(*position):
                    on_disk.append(key)
            tell(in_memory, Found(manager, ()))
            if on_disk:
                self._filing.find(manager, on_disk, 0, partial(tell, on_disk), otherwise)
        except Refused as error:
            otherwise(error)

    def _change_values(self, exchange: Exchange, request: messages.ChangeValues) -> None:
        manager = self._manager(request)
        data = self._blobs(exchange, len(request.changes))

        def change(found: Found) -> None:
            manager.answer(exchange, [values.change(manager, request.changes, data, found)])

        self._with_rows(exchange, manager, values.keys_of(request.changes), change)

    def _note_progress(self, exchange: Exchange, request: messages.NoteProgress) -> None:
        live = self._subscriptions.of(request).known(key_of(request), request.token)
        progress = bytes(take_part(exchange.parts, 0, "value"))
        position = (request.log, request.offset)
        if len(progress) > TASK_PROGRESS_BYTES_MAX:
            raise MessageTooLarge(f"A progress of {len(progress)} bytes is too large.")
        is_held = live.dispatcher.holds(*position, request.count)
        if is_held and live.manager is not None and not live.manager.table.is_cancelled(*position):
            live.manager.note_progress(position, progress, live.state.rules.result_ttl_ms)
        live.answer(exchange, [is_held])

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
        manager.answer_ends()
        if manager.is_here:
            self._filing.file(manager)
        else:
            transfer.send(self._env, self._filing, manager)
        if manager.sweep_ms <= coordinator.now_ms or coordinator.is_deleted(
            manager.table.ownership.log
        ):
            manager.sweep_ms = coordinator.now_ms + SWEEP_MS
            try:
                self._sweep(coordinator, manager)
                manager.was_asked = False
            except Refused:
                coordinator.task_timers.schedule(manager.key, manager.sweep_ms)
        if (due_ms := manager.due_ms) < math.inf:
            coordinator.task_timers.schedule(manager.key, int(due_ms))

    def _sweep(self, coordinator: SubscriptionCoordinator, manager: TaskManager) -> None:
        """Do what no request or command asks for, since tasks can also be lost or skipped."""
        ownership = manager.table.ownership
        is_deleted = coordinator.is_deleted(ownership.log)
        if is_deleted and manager.is_written:
            manager.append([replace(ownership, state=DELETED)])
        if is_deleted or not (manager.is_written or manager.watchers or manager.was_asked):
            manager.close(_no_topic(manager.key.topic))
            del coordinator.managers[manager.key]
        elif manager.is_here:
            manager.sweep()
            if manager.watchers and manager.key in coordinator.live:
                placed = {key: 0 for key in manager.watchers.next_keys() if position_in(key)}
                self._look_at(manager, placed, lambda _: None)


def _has_news(view: messages.TaskView, seen: int) -> bool:
    if view.key[0] == "$":
        return (value := view.row(OUTCOME)) is not None and value.version > seen
    return view.state in FINAL_STATES or view.state == PLACED


def _no_topic(name: str) -> TopicNotFound:
    return TopicNotFound(f"Topic {name!r} was deleted, and with it its tasks.", topic=name)
