"""Applies the acknowledgements of consumers, and other outcomes of messages, to a dispatcher.

Each entry of a request is a `SettleRange`: the outcome for a run (range) of offsets. To park a
message sets it aside for an operator, and `DelayedRetry` schedules another delivery. The dispatcher
decides which messages each consumer gets, and holds a lock for each delivered message.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.subscriptions.commands import (
    AttemptFailure,
    DelayedRetry,
    OffsetRun,
    Park,
    RecordFailure,
)
from aegis_cluster.limits import SUBSCRIPTION_PARKED_MAX, SUBSCRIPTION_TRACES_MAX
from aegis_cluster.wire.messages.subscriptions import CANCELLATION_SEEN, LOST, POSTPONED

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import SettleRange

RELEASE: Final = "release"
"""The program never received the message, so the delivery does not count as an attempt."""
PARK: Final = "park"


@dataclass(slots=True, eq=False)
class SettleResult:
    """The result of one settle request.

    refused: messages that stay as they are, because their lock is lost or too many are parked.
    crowded: the refused messages that could not be parked for that second reason.
    lost: how many of the messages in `done` retention had removed.
    failures: the reasons for dead letters.
    """

    done: list[OffsetRun] = field(default_factory=list)
    later: list[DelayedRetry] = field(default_factory=list)
    parked: list[Park] = field(default_factory=list)
    refused: list[OffsetRun] = field(default_factory=list)
    crowded: list[OffsetRun] = field(default_factory=list)
    lost: int = 0
    failures: list[RecordFailure] = field(default_factory=list)


def settle(
    dispatcher: Dispatcher, consumer: str, marks: Iterable[SettleRange], *, now_ms: int, log_ms: int
) -> SettleResult:
    """Apply the entries to all messages with a valid lock.

    now_ms, log_ms: the time on the coordinator's clock, and on that of its log.
    """
    outcome = SettleResult()
    for mark in marks:
        log = mark.log
        held = _held(dispatcher, mark, outcome)
        # A handler that postpones its message has started, and so counts for rate limits.
        is_unseen = mark.kind == RELEASE and mark.reason != POSTPONED
        if is_unseen or (mark.kind == "ack" and mark.reason):
            dispatcher.never_started(log, held)
        match mark.kind:
            case "ack":
                for offset in held:
                    dispatcher.settled(log, offset)
                add_runs(outcome.done, log, held)
                if mark.reason == LOST:
                    outcome.lost += len(held)
            case "extend":
                dispatcher.extend(consumer, log, held, now_ms)
                if mark.reason == CANCELLATION_SEEN:  # the worker confirms a cancellation
                    dispatcher.has_heard(log, held)
            case "park":
                for offset in held:
                    dispatcher.stall(log, offset, dispatcher.state.of(log).open[offset].key)
                    dispatcher.settled(log, offset)
                    outcome.parked.append(Park(log, offset, mark.reason))
            case _:
                if mark.kind == RELEASE and mark.reason:
                    dispatcher.defer(log, held, mark.reason)
                for offset in held:
                    _give_back(dispatcher, mark, offset, outcome, now_ms=now_ms, log_ms=log_ms)
                if mark.reason and mark.kind != RELEASE:
                    _keep_failure(dispatcher, mark, held, outcome)
    if outcome.refused and outcome.done:
        _forget_refusals_of_done(outcome)
    return outcome


def _forget_refusals_of_done(outcome: SettleResult) -> None:
    """Do not report a message as refused if another entry has settled it.

    Consumers of release 0.1 may name a message twice, with a lost and a valid lock. They would take
    a refusal to mean that the message was not handled.
    """
    done = {(log, offset) for log, first, end in outcome.done for offset in range(first, end)}
    refused = outcome.refused
    outcome.refused = []
    for log, first, end in refused:
        left = [offset for offset in range(first, end) if (log, offset) not in done]
        add_runs(outcome.refused, log, left)


def _held(dispatcher: Dispatcher, mark: SettleRange, outcome: SettleResult) -> list[int]:
    """Return the offsets of an entry that have a valid lock, and record the others as refused."""
    log = mark.log
    first = mark.first
    end = mark.end
    held = [offset for offset in range(first, end) if dispatcher.holds(log, offset, mark.count)]
    if dispatcher.dead_letters:
        held = [offset for offset in held if _is_allowed(dispatcher, mark.kind, log, offset)]
    if mark.kind == PARK:
        capacity = max(0, SUBSCRIPTION_PARKED_MAX - dispatcher.state.parked - len(outcome.parked))
        add_runs(outcome.crowded, log, held[capacity:])
        del held[capacity:]
    if len(held) != end - first:
        kept = set(held)
        add_runs(outcome.refused, log, [o for o in range(first, end) if o not in kept])
    return held


def _is_allowed(dispatcher: Dispatcher, kind: str, log: LogId, offset: int) -> bool:
    """Whether this kind of entry is allowed for the message.

    A message that needs a dead letter can only be released, or parked while no transaction settles
    it.
    """
    if not dispatcher.is_dead_letter(log, offset) or kind == RELEASE:
        return True
    return kind == PARK and dispatcher.state.transaction_of(log, offset) is None


def _give_back(
    dispatcher: Dispatcher,
    mark: SettleRange,
    offset: int,
    outcome: SettleResult,
    *,
    now_ms: int,
    log_ms: int,
) -> None:
    """Release a message that the program did not handle or did not receive."""
    log = mark.log
    if dispatcher.is_dead_letter(log, offset):
        dispatcher.dead_letter_failed(log, offset, now_ms)
        return
    counted = mark.kind != RELEASE
    decided = dispatcher.failed(
        log,
        offset,
        counted=counted,
        delay_ms=mark.delay_ms,
        now_ms=now_ms,
        log_ms=log_ms,
        error=mark.reason,
        is_final=mark.is_final,
    )
    if isinstance(decided, Park):
        outcome.parked.append(decided)
    elif isinstance(decided, OffsetRun):
        outcome.done.append(decided)
    else:
        outcome.later.append(decided)


def _keep_failure(
    dispatcher: Dispatcher, mark: SettleRange, held: list[int], outcome: SettleResult
) -> None:
    """Keep the reason for those of the messages that become dead letters."""
    if dead := tuple(offset for offset in held if dispatcher.needs_dead_letter(mark.log, offset)):
        trace = mark.trace if dispatcher.dead_letters <= SUBSCRIPTION_TRACES_MAX else ""
        failure = AttemptFailure(mark.reason, trace)
        outcome.failures.append(RecordFailure(dispatcher.state.key, mark.log, dead, failure))


def add_runs(runs: list[OffsetRun], log: LogId, offsets: Sequence[int]) -> None:
    """Append rising offsets, and join neighbours."""
    for offset in offsets:
        last = runs[-1] if runs else None
        if last is not None and last.log == log and last.end == offset:
            runs[-1] = OffsetRun(log, last.first, offset + 1)
        else:
            runs.append(OffsetRun(log, offset, offset + 1))
