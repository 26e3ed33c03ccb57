"""Decides which dead letters go back into their subscription.

The idea: the message of a letter is usually still in its topic, so it is just opened again (made
deliverable), and no other reader of the topic notices. The same command, `RedeliverDeadLetters`,
notes the letter as replayed. A letter whose message is gone is published again by the client, and
noted when that transaction is committed.

The rule it protects: a letter is replayed once, however often and by whomever it is asked for.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.broker.subscriptions.commands import (
    REPLAYED,
    OffsetRun,
    RedeliverDeadLetters,
    Reopened,
    Settle,
    SettleOnCommit,
)
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.errors import NotReady, Throttled
from aegis_cluster.ids import ProducerId
from aegis_cluster.limits import SUBSCRIPTION_UNSETTLED_MAX
from aegis_cluster.wire.messages.subscription_admin import ReplayLetters
from aegis_cluster.wire.messages.subscriptions import DeadLetterEntry

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Change
    from aegis_cluster.broker.subscriptions.live import LiveSubscription
    from aegis_cluster.broker.subscriptions.subscription import Subscription
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.subscription_admin import DismissLetters, WrittenLetter


class Replay(NamedTuple):
    """A replay of dead letters.

    offsets: those of the letters that were not replayed before.
    """

    offsets: list[int]
    commands: tuple[Change, ...] = ()
    reopened: tuple[Reopened, ...] = ()


def replay_letters(
    live: LiveSubscription, request: ReplayLetters | DismissLetters, obsolete: Collection[int] = ()
) -> Replay:
    """Decide on a request. Dismissed letters count as replayed, but no message is opened.

    obsolete: the offsets of the letters whose tasks were resolved in another way.

    Raises `NotReady`, and `Throttled` while many messages are unsettled.
    """
    state = live.state
    log = request.log
    letters = request.letters
    before = state.settled.get(request.session)
    if before is not None and before.number >= request.number > 0:
        old = {run.first for run in before.refused}
        return Replay([letter.offset for letter in letters if letter.offset not in old])
    taken_back = state.taken_back.get(log, Ranges())
    old = {n.offset for n in letters if n.offset in taken_back or n.offset in obsolete}
    fresh = [letter for letter in letters if letter.offset not in old]
    offsets = [letter.offset for letter in fresh]
    if not request.number or not fresh:
        return Replay(offsets)
    _check_transactions(state, log, fresh)
    is_replay = isinstance(request, ReplayLetters)
    reopened = _reopened(live, fresh) if is_replay else ()
    if reopened and state.unsettled >= SUBSCRIPTION_UNSETTLED_MAX // 2:
        raise Throttled(
            f"Subscription {state.key} has {state.unsettled:,} unsettled messages. Let its workers"
            " handle them, and replay the remaining dead letters then."
        )
    spans = [(0, request.start)]
    gone = [letter for letter in fresh if is_replay and letter.original is None]
    republished = {letter.offset for letter in gone}
    spans += [(n.first, n.offset + (n.offset not in republished)) for n in fresh]
    covered = tuple(OffsetRun(log, *span) for span in Ranges(s for s in spans if s[0] < s[1]))
    stale = tuple(OffsetRun(log, offset, offset + 1) for offset in sorted(old))
    commands: list[Change] = [
        RedeliverDeadLetters(state.key, live.log_ms, covered, reopened),
        Settle(state.key, request.session, request.number, refused=stale),
    ]
    if gone and isinstance(request, ReplayLetters):
        on_commit = tuple(DeadLetterEntry(log, letter.offset, REPLAYED) for letter in gone)
        producer = ProducerId(request.producer)
        commands.append(SettleOnCommit(state.key, producer, request.epoch, on_commit))
    return Replay(offsets, tuple(commands), reopened)


def _check_transactions(state: Subscription, log: LogId, letters: list[WrittenLetter]) -> None:
    for letter in letters:
        original = letter.original
        if state.transaction_of(log, letter.offset) or (
            original and state.transaction_of(*original)
        ):
            raise NotReady("The transaction of a dead letter has not ended here yet.")


def _reopened(live: LiveSubscription, letters: list[WrittenLetter]) -> tuple[Reopened, ...]:
    """The messages to open again. After a `reset`, some may be unsettled, or parked as failed."""
    state = live.state
    reopened = {}
    for letter in letters:
        if letter.original is None:
            continue
        log, offset = letter.original
        if log not in live.logs:
            raise NotReady(f"No partition of {state.key.topic} has log {log} (yet).")
        progress = state.of(log)
        if progress.is_settled(offset) and offset not in progress.parked:
            label = live.label_of(letter.key, letter.digest, letter.options)
            count = letter.deliveries + live.dispatcher.uncounted(log, offset)
            reopened[log, offset] = Reopened(log, offset, count, label)
    return tuple(reopened.values())
