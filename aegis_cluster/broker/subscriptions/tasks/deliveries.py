"""Translates a queue's deliveries for the state machine of its tasks.

The rule it protects: a task is acknowledged or given up in the same frame that has its outcome.

An open message is delivered but unsettled, a
parked one has failed for good, and a spilled one waits on disk for a retry.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.broker.subscriptions.commands import AttemptFailure as LetterFailure
from aegis_cluster.broker.subscriptions.commands import RecordFailure
from aegis_cluster.broker.subscriptions.settling import add_runs
from aegis_cluster.broker.subscriptions.tasks.machine import NOT_DELIVERED, SETTLED, TaskSnapshot
from aegis_cluster.limits import TASK_KEPT_MS_MAX, TASK_RESULT_MS_DEFAULT
from aegis_cluster.wire.messages.subscriptions import (
    COMPACTED_AWAY,
    LOST,
    NO_RESULT,
)
from aegis_cluster.wire.messages.tasks import State, key_at
from aegis_cluster.wire.task_header import is_task
from aegis_cluster.wire.task_records import REMOVED, Attempt, Deferral, Failure, Outcome

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Settle
    from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
    from aegis_cluster.broker.subscriptions.locks import Lock
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.broker.subscriptions.task_dispatcher import EndedDelivery
    from aegis_cluster.broker.subscriptions.tasks.machine import TaskMachine
    from aegis_cluster.wire.messages.subscriptions import SettleRange
    from aegis_cluster.wire.messages.tasks import Position


@dataclass(slots=True)
class Deliveries:
    """The `QueueView` of a subscription.

    attempt_under: returns the worker that has a lock, and since when.
    """

    state: Subscription
    dispatcher: Dispatcher
    attempt_under: Callable[[Lock], tuple[str, int]]

    @property
    def result_ttl_ms(self) -> int:
        return self.state.rules.result_ttl_ms

    @property
    def has_lost(self) -> bool:
        return self.state.skipped > 0

    def status_of(self, position: Position) -> TaskSnapshot:
        log, offset = position
        progress = self.state.progress.get(log)
        if progress is None:
            return NOT_DELIVERED
        if offset not in progress.open:
            if offset in progress.parked:
                return TaskSnapshot(State.FAILED, progress.parked[offset].count)
            if offset in progress.spilled:
                return TaskSnapshot(State.RETRYING, is_replay=progress.is_replayed(offset))
            return SETTLED if progress.is_settled(offset) else NOT_DELIVERED
        dispatcher = self.dispatcher
        lock = dispatcher.locks.get(log, offset)
        is_prefetched = lock is not None and lock.unseen
        status = TaskSnapshot(
            State.RETRYING if progress.open[offset].tries > is_prefetched else State.WAITING,
            dispatcher.deliveries(log, offset) - is_prefetched,
            is_held=lock is not None,
            is_replay=progress.is_replayed(offset),
        )
        if dispatcher.needs_dead_letter(log, offset) or (lock is not None and lock.dead_letter):
            return status._replace(state=State.FAILED)
        if lock is None or is_prefetched:
            return status
        worker, started_ms = self.attempt_under(lock)
        return status._replace(state=State.RUNNING, worker=worker, started_ms=started_ms)

    def is_past(self, position: Position) -> bool:
        log, offset = position
        progress = self.state.progress.get(log)
        return progress is not None and offset < progress.position


class ConsumerOutcomes(NamedTuple):
    """A consumer's marks on its messages, and the results of their handlers."""

    marks: Sequence[SettleRange] = ()
    results: Mapping[Position, bytes] = {}


def finish_deliveries(
    machine: TaskMachine,
    queue: Deliveries,
    ends: Sequence[EndedDelivery],
    command: Settle,
    answers: ConsumerOutcomes,
) -> list[RecordFailure]:
    """Pass the ends of deliveries to the machine, before their command is applied.

    Returns commands by which the next coordinator knows which tasks are given up.
    """
    state = queue.state
    dispatcher = queue.dispatcher
    keep_ms = state.rules.result_ttl_ms
    now_ms = machine.now_ms
    parked = {(park.log, park.offset): park.reason for park in command.parked}
    marks = {
        (mark.log, offset, mark.count): mark
        for mark in answers.marks
        if mark.kind != "extend"
        for offset in range(mark.first, mark.end)
    }
    workers = {lock: queue.attempt_under(lock) for lock in {end.lock for end in ends} if lock}
    failures = []
    for log, offset, lock in ends:
        progress = state.of(log)
        position = (log, offset)
        delivery = progress.open.get(offset)
        mark = None if delivery is None else marks.get((log, offset, delivery.count))
        if mark is not None and mark.kind == "ack" and not mark.reason:
            # Plain messages count too, so that they leave no gaps between the ranges.
            add_runs(machine.effects.succeeded, log, (offset,))
        # Clients of release 0.5 replay a dead letter without the task options in `key`.
        if delivery is None or not (is_task(delivery.key) or progress.is_replayed(offset)):
            continue
        key = key_at(log, offset)
        attempts = dispatcher.deliveries(log, offset)
        worker, started_ms = ("", 0) if lock is None else workers[lock]
        ran = (attempts, worker, started_ms)
        result: Outcome | Attempt | Deferral | None = None
        if mark is not None and mark.kind == "ack":
            ended = State.EXPIRED if mark.reason else State.SUCCEEDED
            attempts -= bool(mark.reason)
            is_removed = mark.reason in (LOST, COMPACTED_AWAY)
            value = REMOVED if is_removed else answers.results.get(position, b"")
            result = Outcome(key, now_ms, keep_ms, ended, attempts, worker, started_ms, value)
            # Even without a `result_ttl`, it has to reach the disk to replace an earlier failure.
            if progress.is_replayed(offset) or state.periods:
                result.keep_ms = max(1, keep_ms)
        elif position in parked or dispatcher.needs_dead_letter(log, offset):
            error = dispatcher.failure_of(log, offset).error
            why = _failure(mark, error or parked.get(position)).encode()
            result = Outcome(key, now_ms, TASK_KEPT_MS_MAX, State.FAILED, *ran, why)
            machine.note_uncounted(position, delivery.count - attempts)
            if position not in parked and not (mark and mark.reason):
                failure = LetterFailure(error if mark is None else "")
                failures.append(RecordFailure(state.key, log, (offset,), failure))
        # `at_ms` is the earliest time of a retry; 0 while a consumer may hold the message.
        elif mark.kind == "nack" if mark else lock and not lock.unseen and not delivery.at_ms:
            until_ms = keep_ms + (mark.delay_ms if mark else 0)
            why = _failure(mark, NO_RESULT).encode()
            result = Attempt(key, now_ms, until_ms, *ran, why)
        elif mark is not None and mark.kind == "release" and mark.reason:
            result = Deferral(key, now_ms, mark.delay_ms + TASK_RESULT_MS_DEFAULT, mark.reason)
        if mark is not None and mark.kind == "release" and progress.is_replayed(offset):
            machine.note_uncounted(position, delivery.count - attempts + 1)
        machine.conclude(position, result)
    return failures


def _failure(mark: SettleRange | None, otherwise: str | None) -> Failure:
    if mark is None:
        return Failure(otherwise or NO_RESULT)
    return Failure(mark.reason or "Its consumer has rejected it.", mark.trace, mark.error_class)
