"""Decides what a subscription remembers across resets, and leaves to the next one of its name.

Dead letters survive both. A *period* begins when a subscription is created or reset. It may deliver
the message of an older letter again, which then has nothing to replay.

Each period has the subscription's token (its incarnation id), and the runs (offset ranges) that it
has covered. The `MarkLettersResolved` command stores them, with the letters that were replayed
(`taken_back`).
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.broker.subscriptions.commands import MarkLettersResolved, OffsetRun
from aegis_cluster.limits import SUBSCRIPTION_PERIODS_KEPT, SUBSCRIPTION_REMEMBERED_RUNS_MAX
from aegis_cluster.wire.messages.subscriptions import Period
from aegis_cluster.wire.protocol import NUMBER_MAX

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Create, Reset
    from aegis_cluster.broker.subscriptions.subscription import Subscription

FINISHED: Final = "finished"
"""In place of a token, marks the runs that a deleted subscription had finished."""


def at_creation(
    command: Create, left: MarkLettersResolved | None, now_ms: int, *, is_resumed: bool = False
) -> MarkLettersResolved | None:
    """Decide what a new subscription remembers.

    left: what the last subscription of this name has left behind.
    is_resumed: it leaves out what that one had finished, and so the messages of its dead letters.
    """
    if left is None and not command.rules.dead_letter:
        return None
    left = left or MarkLettersResolved(command.key, ())
    earlier = [period for period in left.periods if period.token != FINISHED]
    command = replace(command, starts=()) if is_resumed else command
    return MarkLettersResolved(command.key, _with_new(earlier, command, now_ms), left.replayed)


def at_reset(state: Subscription, command: Reset, now_ms: int) -> MarkLettersResolved | None:
    # Without a `result_ttl`, a task's outcome is stored only if it may replace an earlier one.
    if not (state.periods or state.rules.dead_letter or not state.rules.result_ttl_ms):
        return None
    logs = dict(command.starts) if command.keeps_other_logs else state.progress
    return MarkLettersResolved(state.key, _with_new(_ended(state, logs), command, now_ms))


def at_deletion(state: Subscription) -> MarkLettersResolved:
    runs = [
        OffsetRun(log, *span) for log, spans in sorted(state.taken_back.items()) for span in spans
    ]
    replayed = tuple(runs[:SUBSCRIPTION_REMEMBERED_RUNS_MAX])
    finished = Period(FINISHED, 0, tuple(state.settled_runs()[:SUBSCRIPTION_REMEMBERED_RUNS_MAX]))
    # It comes first, since a node of release 0.7 keeps it, and later periods make letters obsolete.
    ended = (finished, *_ended(state, state.progress))
    return MarkLettersResolved(state.key, ended, replayed)


def finished_in(left: MarkLettersResolved | None) -> list[OffsetRun]:
    """Return what a deleted subscription had finished."""
    periods = () if left is None else left.periods
    return [OffsetRun(*run) for it in periods if it.token == FINISHED for run in it.runs]


def _ended(state: Subscription, logs: Container[int]) -> tuple[Period, ...]:
    """Return the periods, with the offsets that they have reached in these logs."""
    ends = {log: done.settled_below for log, done in state.progress.items() if log in logs}
    return tuple(
        period._replace(
            runs=tuple(
                (log, first, ends.get(log, end) if end == NUMBER_MAX else end)
                for log, first, end in period.runs
            )
        )
        for period in state.periods or [Period(state.token, 0, ())]
    )


def _with_new(
    periods: Sequence[Period], command: Create | Reset, now_ms: int
) -> tuple[Period, ...]:
    runs = tuple((log, offset, NUMBER_MAX) for log, offset in command.starts)
    kept = min(SUBSCRIPTION_PERIODS_KEPT, 1 + SUBSCRIPTION_REMEMBERED_RUNS_MAX // (1 + len(runs)))
    return (*periods, Period(command.token, now_ms, runs))[-kept:]
