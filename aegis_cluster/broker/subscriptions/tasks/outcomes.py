"""Turns the ends of deliveries into rows, which are committed with the queue's own command.

The rule it protects: a task is acknowledged or given up in the same frame that has its outcome.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from aegis_cluster.broker.subscriptions.commands import Fail
from aegis_cluster.broker.subscriptions.commands import Failure as LetterFailure
from aegis_cluster.wire.messages.subscriptions import NO_RESULT
from aegis_cluster.wire.messages.tasks import (
    ATTEMPT,
    ATTEMPTS_KEPT,
    EXPIRED,
    FAILED,
    OUTCOME,
    SUCCEEDED,
    Failure,
    TaskRow,
    key_at,
)
from aegis_cluster.wire.task_header import is_task

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Settle
    from aegis_cluster.broker.subscriptions.task_dispatcher import Released
    from aegis_cluster.broker.subscriptions.tasks.hosts import Queue
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.wire.messages.subscriptions import Mark
    from aegis_cluster.wire.messages.tasks import Position


class Said(NamedTuple):
    """What a consumer has said about its messages, and what their handlers have returned."""

    marks: Sequence[Mark] = ()
    results: Mapping[Position, bytes] = {}


class Outcomes(NamedTuple):
    """What follows from the ends of deliveries.

    finished: the tasks that get no further attempt.
    failures: they tell the next coordinator which tasks are given up.
    """

    rows: list[TaskRow]
    finished: list[Position]
    failures: list[Fail]


def outcomes_of(
    table: TaskTable, queue: Queue, ends: Sequence[Released], command: Settle, said: Said
) -> Outcomes:
    """Decide before the command is applied."""
    outcomes = Outcomes([], [], [])
    state = queue.state
    dispatcher = queue.dispatcher
    keep_ms = state.rules.result_ttl_ms
    now_ms = queue.log_ms
    parked = {(park.log, park.offset): park.reason for park in command.parked}
    marks = {
        (mark.log, offset, mark.count): mark
        for mark in said.marks
        if mark.kind != "extend"
        for offset in range(mark.first, mark.end)
    }
    attempts = {lock: queue.attempt_under(lock) for lock in {end.lock for end in ends} if lock}
    for log, offset, lock in ends:
        progress = state.of(log)
        position = (log, offset)
        delivery = progress.open.get(offset)
        # The replay of a dead letter has lost its label.
        if delivery is None or not (is_task(delivery.key) or progress.is_replayed(offset)):
            continue
        if table.is_cancelled(log, offset):  # it has its outcome
            outcomes.finished.append(position)
            continue
        mark = marks.get((log, offset, delivery.count))
        row = TaskRow(key_at(log, offset), OUTCOME, 0, now_ms, keep_ms)
        row.attempt = progress.deliveries(offset)
        if lock is not None:
            row.worker, row.started_ms = attempts[lock]
        if mark is not None and mark.kind == "ack":
            row.state = EXPIRED if mark.reason else SUCCEEDED
            row.attempt -= bool(mark.reason)
            row.data = said.results.get(position, b"")
        elif position in parked or dispatcher.needs_letter(log, offset):
            row.state = FAILED
            failure = _failure(mark, dispatcher.failure_of(log, offset)[0] or parked.get(position))
            row.data = msgspec.msgpack.encode(failure)
            if position not in parked and not (mark and mark.reason):
                why = LetterFailure(dispatcher.failure_of(log, offset)[0] if mark is None else "")
                outcomes.failures.append(Fail(state.key, log, (offset,), why))
        elif mark.kind == "nack" if mark else lock and not lock.unseen and not delivery.at_ms:
            row.slot = ATTEMPT + row.attempt % ATTEMPTS_KEPT
            if mark:
                row.keep_ms += mark.delay_ms
            row.data = msgspec.msgpack.encode(_failure(mark, NO_RESULT))
        else:  # it was given back unseen
            continue
        outcomes.rows.append(row)
        if row.state:
            outcomes.finished.append(position)
    return outcomes


def _failure(mark: Mark | None, otherwise: str | None) -> Failure:
    if mark is None:
        return Failure(otherwise or NO_RESULT)
    return Failure(mark.reason or "Its consumer has rejected it.", mark.trace, mark.error_class)
