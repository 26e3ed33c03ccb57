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
from aegis_cluster.broker.subscriptions.tasks import passing, values
from aegis_cluster.broker.subscriptions.tasks.desk import Found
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
    from aegis_cluster.broker.subscriptions.tasks.desk import Desk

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
        self._filing = subscriptions.filing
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
            peer_handlers={messages.PassLedger: self._receive, messages.EnqueueTasks: self._store},
        )

    # ---- ledgers

    def _any_desk(self, request: messages.LedgerRequest[Any]) -> Desk:
        coordinator = self._subscriptions.of(request)
        table = self._env.table
        topic = table.topics.get(request.topic)
        if not versions.may_write(versions.TASKS, table.release):
            raise NotReady("This node has not heard yet that the cluster is finalized.")
        if request.log >= table.next_log_id:
            raise NotReady("This node does not know the newest topics yet; ask again.")
        if topic is None or topic.identity != request.log:
            raise _no_topic(request.topic)
        return coordinator.desk_for(key_of(request), request.log)

    def _desk(self, request: messages.LedgerRequest[Any]) -> Desk:
        """Return the desk of a ledger that is here."""
        desk = self._any_desk(request)
        stand = desk.ledger.stand
        if stand.state == LEFT:
            raise SubscriptionNotFound("The states of the tasks have moved.", holder=stand.holder)
        if not desk.is_here:
            raise NotReady(passing.MOVING)
        return desk

    def _use(self, exchange: Exchange, request: messages.UseTasks) -> None:
        desk = self._desk(request)
        if not desk.is_written:
            desk.append([])
        desk.answer(exchange, [])

    def _bind(self, exchange: Exchange, request: messages.BindTasks) -> None:
        desk = self._desk(request)
        if not (desk.is_written or request.creates):
            desk.answer(exchange, [""])
        elif request.name == request.queue or desk.queue() is not None:
            if not desk.is_written:
                desk.append([])
            desk.answer(exchange, [request.name])
        else:
            passing.leave(desk, request.queue)
            send = partial(passing.send, self._env, self._filing, desk)
            desk.coordinator.partition.on_commit(desk.index, send, lambda _: None)
            raise NotReady(passing.MOVING)

    def _receive(self, exchange: Exchange, request: messages.PassLedger) -> None:
        desk = self._any_desk(request)
        passing.receive(desk, request, bytes(take_part(exchange.parts, 0, "page")))
        desk.answer(exchange, [])

    # ---- tasks

    def _with_facts(
        self,
        exchange: Exchange,
        desk: Desk,
        keys: Sequence[str],
        then: Callable[[Found], None],
        size: int = 0,
    ) -> None:
        self._filing.find(desk, list(dict.fromkeys(keys)), size, then, exchange.refuse)

    def _enqueue(self, exchange: Exchange, request: messages.EnqueueTasks) -> None:
        self._desk(request)
        self._check_schedules(request.topic, self._blobs(exchange, len(request.tasks)))
        self._store(exchange, request)

    def _store(self, exchange: Exchange, request: messages.EnqueueTasks) -> None:
        """Store checked tasks. Those of transactions come from `broker.delayed.staged`."""
        desk = self._desk(request)
        coordinator = self._subscriptions.of(request)
        schedules = self._blobs(exchange, len(request.tasks))
        outbox = coordinator.fold.table.outbox
        size = sum(len(parcel.batch) for parcel in outbox)
        if len(outbox) >= OUTBOX_PARCELS_MAX or size >= OUTBOX_BYTES_MAX:
            raise Throttled("Tasks come faster than they reach their topics.")

        def enqueue(found: Found) -> None:
            desk.answer(exchange, [desk.enqueue(request.tasks, schedules, found)])
            send = partial(self._shelves.send, coordinator)
            coordinator.partition.on_commit(desk.index, send, lambda _: None)

        keys = [messages.key_named(task.name) for task in request.tasks]
        self._with_facts(exchange, desk, keys, enqueue)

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
        desk = self._desk(request)

        def describe(found: Found) -> None:
            views = desk.views(request.keys, found)
            left = REPLY_BYTES
            for view in views:
                view.facts = tuple([fact.within(left) for fact in view.facts])
                left -= sum([len(fact.data or b"") for fact in view.facts])
            queue = None if request.keys else desk.queue()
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
            desk.answer(exchange, [views, reach, () if request.keys else desk.unsent()])

        self._with_facts(exchange, desk, request.keys, describe, REPLY_BYTES)

    def _end(self, exchange: Exchange, request: messages.EndTask) -> None:
        desk = self._desk(request)
        position = position_in(request.task)
        if position is not None and position[0] not in self._subscriptions.of(request).logs_of(
            request.topic
        ):
            raise NotReady(f"No partition of {request.topic} has log {position[0]} (yet).")
        end = partial(desk.end, exchange, request.task, request.state)
        self._with_facts(exchange, desk, [request.task], end)

    def _watch(self, exchange: Exchange, request: messages.WatchTasks) -> None:
        desk = self._desk(request)
        desk.queue()  # it may refuse, and then nothing has changed
        watcher = desk.watchers.take(exchange, request, desk.coordinator.now_ms)
        if watcher is not None:
            self._look_at(desk, dict(request.added), partial(desk.watchers.remove, watcher))

    def _look_at(
        self, desk: Desk, seen: Mapping[str, int], otherwise: Callable[[AegisError], None]
    ) -> None:
        """Tell the watchers of those tasks that have ended already.

        seen: see `WatchTasks`.
        """

        def tell(keys: Sequence[str], found: Found) -> None:
            for view in desk.views(keys, found):
                if _has_news(view, seen[view.key]):
                    desk.watchers.tell(view)
            desk.watchers.flush(desk.coordinator.now_ms)

        try:
            queue = desk.queue()
            in_memory = []
            on_disk = []
            for key in seen:
                position = position_in(key)
                if any(fact.slot == OUTCOME for fact in desk.ledger.facts.get(key, ())):
                    in_memory.append(key)
                elif queue is None or position is None or not queue.is_unfinished(*position):
                    on_disk.append(key)
            tell(in_memory, Found(desk, ()))
            if on_disk:
                self._filing.find(desk, on_disk, 0, partial(tell, on_disk), otherwise)
        except Refused as error:
            otherwise(error)

    def _change_values(self, exchange: Exchange, request: messages.ChangeValues) -> None:
        desk = self._desk(request)
        data = self._blobs(exchange, len(request.changes))

        def change(found: Found) -> None:
            desk.answer(exchange, [values.change(desk, request.changes, data, found)])

        self._with_facts(exchange, desk, values.keys_of(request.changes), change)

    def _note_progress(self, exchange: Exchange, request: messages.NoteProgress) -> None:
        live = self._subscriptions.of(request).known(key_of(request), request.token)
        progress = bytes(take_part(exchange.parts, 0, "value"))
        position = (request.log, request.offset)
        if len(progress) > TASK_PROGRESS_BYTES_MAX:
            raise MessageTooLarge(f"A progress of {len(progress)} bytes is too large.")
        is_held = live.dispatcher.holds(*position, request.count)
        if is_held and live.desk is not None and not live.desk.ledger.is_cancelled(*position):
            live.desk.note_progress(position, progress, live.state.rules.result_ttl_ms)
        live.answer(exchange, [is_held])

    # ---- regular work

    def tick(self) -> None:
        for coordinator in self._subscriptions:
            timers = coordinator.task_timers
            if timers and coordinator.is_current:
                for key in timers.pop_due(coordinator.now_ms, len(timers)):
                    if (desk := coordinator.desks.get(key)) is not None:
                        self._visit(coordinator, desk)

    def _visit(self, coordinator: SubscriptionCoordinator, desk: Desk) -> None:
        """Do the regular work for the tasks of one queue, and schedule the next visit."""
        desk.watchers.tick(coordinator.now_ms)
        desk.answer_ends()
        if desk.is_here:
            self._filing.file(desk)
        else:
            passing.send(self._env, self._filing, desk)
        if desk.sweep_ms <= coordinator.now_ms or coordinator.is_deleted(desk.ledger.stand.log):
            desk.sweep_ms = coordinator.now_ms + SWEEP_MS
            try:
                self._sweep(coordinator, desk)
                desk.was_asked = False
            except Refused:
                coordinator.task_timers.schedule(desk.key, desk.sweep_ms)
        if (due_ms := desk.due_ms) < math.inf:
            coordinator.task_timers.schedule(desk.key, int(due_ms))

    def _sweep(self, coordinator: SubscriptionCoordinator, desk: Desk) -> None:
        """Do what no request or command asks for, since tasks can also be lost or skipped."""
        stand = desk.ledger.stand
        is_deleted = coordinator.is_deleted(stand.log)
        if is_deleted and desk.is_written:
            desk.append([replace(stand, state=DELETED)])
        if is_deleted or not (desk.is_written or desk.watchers or desk.was_asked):
            desk.close(_no_topic(desk.key.topic))
            del coordinator.desks[desk.key]
        elif desk.is_here:
            desk.sweep()
            if desk.watchers and desk.key in coordinator.live:
                placed = {key: 0 for key in desk.watchers.next_keys() if position_in(key)}
                self._look_at(desk, placed, lambda _: None)


def _has_news(view: messages.TaskView, seen: int) -> bool:
    if view.key[0] == "$":
        return (value := view.fact(OUTCOME)) is not None and value.version > seen
    return view.state in FINAL_STATES or view.state == PLACED


def _no_topic(name: str) -> TopicNotFound:
    return TopicNotFound(f"Topic {name!r} was deleted, and with it its tasks.", topic=name)
