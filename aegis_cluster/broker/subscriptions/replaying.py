"""Decides which dead letters go back into their subscription.

The idea: the message of a letter is usually still in its topic, so it is just opened again, and no
other reader of the topic notices. The same command notes the letter as replayed. A letter whose
message is gone is published again by the client, and noted when that transaction is committed.

The rule it protects: a letter is replayed once, however often and by whomever it is asked for.
"""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.broker.subscriptions.commands import (
    REPLAYED,
    Reopened,
    Run,
    Settle,
    SettleOnCommit,
    TakeBack,
)
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.errors import NotReady, Throttled
from aegis_cluster.ids import ProducerId
from aegis_cluster.limits import SUBSCRIPTION_UNSETTLED_MAX
from aegis_cluster.wire.messages.subscriptions import Letter

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Change
    from aegis_cluster.broker.subscriptions.table import Subscription
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscriptions import ReplayLetters, WrittenLetter


class Replay(NamedTuple):
    """A replay of dead letters.

    offsets: those of the letters that were not replayed before.
    """

    offsets: list[int]
    commands: tuple[Change, ...] = ()
    reopened: tuple[Reopened, ...] = ()


def replay_letters(
    state: Subscription, request: ReplayLetters, logs: Container[LogId], log_ms: int
) -> Replay:
    """Decide on a request.

    logs: those of the subscription's topic.

    Raises `NotReady`, and `Throttled` while many messages are unsettled.
    """
    log = request.log
    letters = request.letters
    before = state.settled.get(request.session)
    if before is not None and before.number >= request.number > 0:
        old = {run.first for run in before.refused}
        return Replay([letter.offset for letter in letters if letter.offset not in old])
    taken_back = state.taken_back.get(log, Ranges())
    fresh = [letter for letter in letters if letter.offset not in taken_back]
    offsets = [letter.offset for letter in fresh]
    if not request.number or not fresh:
        return Replay(offsets)
    reopened = _reopened(state, log, fresh, logs)
    if reopened and state.unsettled >= SUBSCRIPTION_UNSETTLED_MAX // 2:
        raise Throttled(
            f"Subscription {state.key} has {state.unsettled:,} unsettled messages. Let its workers"
            " handle them, and replay the remaining dead letters then."
        )
    spans = [(0, request.start)]
    spans += [(letter.first, letter.offset + (letter.original is not None)) for letter in fresh]
    covered = tuple(Run(log, *span) for span in Ranges(s for s in spans if s[0] < s[1]))
    stale = tuple(Run(log, n.offset, n.offset + 1) for n in letters if n.offset in taken_back)
    commands: list[Change] = [
        TakeBack(state.key, log_ms, covered, reopened),
        Settle(state.key, request.session, request.number, refused=stale),
    ]
    if gone := tuple(Letter(log, n.offset, REPLAYED) for n in fresh if n.original is None):
        commands.append(
            SettleOnCommit(state.key, ProducerId(request.producer), request.epoch, gone)
        )
    return Replay(offsets, tuple(commands), reopened)


def _reopened(
    state: Subscription, log: LogId, letters: list[WrittenLetter], logs: Container[LogId]
) -> tuple[Reopened, ...]:
    """The messages to open again. After a `reset`, some may be unsettled or parked anyway."""
    reopened = {}
    for _, at, original, deliveries, key in letters:
        if state.transaction_of(log, at) or (original and state.transaction_of(*original)):
            raise NotReady("The transaction of a dead letter has not ended here yet.")
        if original is None:
            continue
        if original.log not in logs:
            raise NotReady(f"No partition of {state.key.topic} has log {original.log} (yet).")
        progress = state.of(original.log)
        if progress.is_settled(original.offset) and original.offset not in progress.parked:
            hashed = key if state.rules.keyed else None
            reopened[tuple(original)] = Reopened(original.log, original.offset, deliveries, hashed)
    return tuple(reopened.values())
