"""The transaction coordinator's decisions, as pure functions that return commands.

They are called with the state as it will be once all pending commands are committed. The producer
is checked before the request: one that was replaced always gets `ProducerFenced`, whatever the
state of its transaction.

An identity is a producer id and epoch, and its *follower* is the identity for the next transaction.
A producer that keeps its epoch numbers its transactions by a *serial*. A token identifies a
request, so that a retry is recognised.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.transactions.commands import (
    Begin,
    BeginWithSameEpoch,
    Decide,
    Finish,
    Forget,
    Join,
)
from aegis_cluster.errors import (
    NoOpenTransaction,
    NotReady,
    ProducerFenced,
    Throttled,
    TransactionAborted,
)
from aegis_cluster.ids import ProducerId
from aegis_cluster.limits import TRANSACTION_PARTICIPANTS_MAX, TRANSACTIONAL_ID_EXPIRY_MS
from aegis_cluster.wire.messages.transactions import Phase, ProducerIdAndEpoch

if TYPE_CHECKING:
    from aegis_cluster.broker.transactions.commands import Participant, TransactionCommand
    from aegis_cluster.broker.transactions.table import EndedTransaction, Transaction
    from aegis_cluster.wire.messages.transactions import BeginProducer

    FreshId = Callable[[], ProducerId]

LAST_EPOCH: Final = 32_765
"""Epochs are int16, and a transaction's marker carries its epoch plus one."""
LAST_SERIAL: Final = 2**31 - 1
NO_IDENTITY: Final = ProducerIdAndEpoch(ProducerId(0), -1)
"""The answer to a producer that has been replaced."""
BY_PRODUCER: Final = "by its producer"
BY_TIME: Final = "it was open for longer than its time-out"
BY_SUCCESSOR: Final = "another producer has taken its transactional id over"
BY_OPERATOR: Final = "by an operator"
ABORTED_AT_EXIT: Final = "the program that had begun it has ended"


class TransactionInProgress(Exception):
    """The request has to wait for the end of the current transaction. Clients never see this."""


def begin(
    txn: Transaction | None, request: BeginProducer, fresh_id: FreshId
) -> list[TransactionCommand]:
    """Let a producer take over the transactional id.

    If the previous producer has left a transaction open, the returned commands abort it. Calls
    raise `TransactionInProgress` until that transaction has ended.

    A repeated request takes nothing over: it raises `ProducerFenced` if its producer was replaced,
    or has already used the identity that the first request returned. The same holds for a producer
    that continues (`known`: its last identity) after another has taken over.
    """
    name = request.key
    token = request.token
    known = request.known
    timeout_ms = request.timeout_ms
    client = request.client
    keeps_epoch = request.keeps_epoch is True
    kind = BeginWithSameEpoch if keeps_epoch else Begin
    if txn is None:
        return [kind(name, fresh_id(), 0, timeout_ms, client, token)]
    # A delayed copy of an old request must not fence the producer that came after it.
    if token in txn.tokens:
        has_moved_on = bool(txn.outcomes) and txn.has_just_given_up(txn.outcomes[-1].identity)
        if token == txn.tokens[-1] and txn.phase is Phase.IDLE and not has_moved_on:
            return []
        raise _fenced(name, txn, txn.identity)
    if known is not None and not _is_still(txn, known, keeps_epoch):
        raise _fenced(name, txn, known)
    if txn.phase is Phase.OPEN:
        # Nobody knows whether all its writes were sent, so it can only be aborted.
        reason = BY_SUCCESSOR if known is None else BY_PRODUCER
        return [_decide(txn, fresh_id, committed=False, reason=reason)]
    if txn.is_decided:
        raise TransactionInProgress("Its last transaction is being ended.")
    return [kind(name, *_after(txn.identity, fresh_id), timeout_ms, client, token)]


def join(
    name: str, txn: Transaction | None, identity: ProducerIdAndEpoch, wanted: Iterable[Participant]
) -> list[TransactionCommand]:
    """Add logs to the producer's transaction.

    Raises `ProducerFenced`, `TransactionAborted`, `NoOpenTransaction`, `Throttled`,
    `TransactionInProgress`.
    """
    if txn is not None and txn.is_decided and identity == txn.follower:
        # A marker that is still on its way would end the next transaction's records, too.
        raise TransactionInProgress("Its last transaction is being ended.")
    if txn is not None and txn.is_decided and txn.serial is not None:
        raise _fenced(name, txn, identity)
    txn = check_owner(name, txn, identity)
    _check_serial(txn)
    new = tuple(sorted({part for part in wanted if not txn.includes(part)}))
    if len(txn.participants) + len(new) > TRANSACTION_PARTICIPANTS_MAX:
        raise Throttled(
            f"Cannot add a partition to the transaction of {name!r}: it has reached the"
            f" limit of {TRANSACTION_PARTICIPANTS_MAX} partitions. Use several"
            " transactions."
        )
    return [Join(name, *identity, new)] if new else []


def end(
    name: str,
    txn: Transaction | None,
    identity: ProducerIdAndEpoch,
    fresh_id: FreshId,
    *,
    committed: bool,
    serial: int | None = None,
) -> tuple[list[TransactionCommand], EndedTransaction | None]:
    """End the producer's transaction, or return the earlier decision on it, which is final.

    serial: which one it is, if the producer keeps its epoch.

    Raises `ProducerFenced`, `NoOpenTransaction`.
    """
    if txn is not None and serial is not None:
        if txn.identity != identity:
            raise _fenced(name, txn, identity)
        if serial != txn.serial or not serial:
            raise NoOpenTransaction(
                f"Transaction {serial} of {name!r} is not its latest.", transactional_id=name
            )
    if txn is not None:
        # Markers may be written already, so a repeat gets the first decision, whatever it asks.
        decided = txn.outcome_of(identity)
        if decided is not None:
            return [], decided
    txn = check_owner(name, txn, identity)
    reason = "" if committed else BY_PRODUCER
    decision = _decide(txn, fresh_id, committed=committed, reason=reason)
    if txn.phase is Phase.IDLE:  # without participants there are no markers to wait for
        return [decision, Finish(name, *identity)], None
    return [decision], None


def end_epoch(
    name: str,
    txn: Transaction | None,
    identity: ProducerIdAndEpoch,
    fresh_id: FreshId,
    *,
    committed: bool,
) -> tuple[list[TransactionCommand], EndedTransaction | None]:
    """End the transaction of a producer that may keep its epoch, and gives it up now (KIP-890).

    An abort does so also without a transaction, because a write may be on its way to open one.
    Raises `ProducerFenced`, `NoOpenTransaction`, `NotReady`.
    """
    if txn is not None and txn.serial is not None:
        if txn.is_decided and identity == txn.follower:
            raise NotReady(f"The last transaction of {name!r} is being ended; ask again.")
        if txn.has_just_given_up(identity) or (txn.is_decided and identity == txn.identity):
            return [], txn.outcomes[-1]
    txn = check_owner(name, txn, identity)
    if txn.serial is None:
        raise _fenced(name, txn, identity)
    if txn.phase is Phase.IDLE and committed:
        raise NoOpenTransaction(f"{name!r} has no transaction to commit.", transactional_id=name)
    _check_serial(txn)
    reason = "" if committed else BY_PRODUCER
    decision = Decide(name, *identity, committed, reason, *_after(identity, fresh_id))
    if txn.phase is Phase.IDLE:  # it takes a serial, by which a repeat is recognised
        return [Join(name, *identity, ()), decision, Finish(name, *identity)], None
    return [decision], None


def abort(
    txn: Transaction | None,
    name: str,
    identity: ProducerIdAndEpoch,
    fresh_id: FreshId,
    reason: str = BY_OPERATOR,
) -> list[TransactionCommand]:
    """Abort the given open transaction. Raises `NoOpenTransaction`."""
    if txn is None or txn.phase is not Phase.OPEN or txn.identity != identity:
        state = "is not known" if txn is None else f"is {txn.phase.name.lower()}"
        raise NoOpenTransaction(
            f"The transactional id {name!r} {state}: it has no open transaction to abort.",
            transactional_id=name,
        )
    return [_decide(txn, fresh_id, committed=False, reason=reason)]


def release(txn: Transaction | None, identity: ProducerIdAndEpoch) -> list[TransactionCommand]:
    """Delete a transactional id, unless it has a transaction or another producer."""
    if txn is None or txn.phase is not Phase.IDLE or txn.identity != identity:
        return []
    return [Forget(txn.name)]


def time_passed(txn: Transaction, phase_ms: int, fresh_id: FreshId) -> list[TransactionCommand]:
    """Abort a transaction that has timed out, or delete a transactional id that has expired.

    phase_ms: how long it has been open or idle.
    """
    if txn.phase is Phase.OPEN and phase_ms >= txn.timeout_ms:
        # An open transaction blocks every `read_committed` consumer of its partitions.
        return [_decide(txn, fresh_id, committed=False, reason=BY_TIME)]
    if txn.phase is Phase.IDLE and phase_ms >= TRANSACTIONAL_ID_EXPIRY_MS:
        return [Forget(txn.name)]
    return []


def next_identity_of(txn: Transaction, outcome: EndedTransaction) -> ProducerIdAndEpoch:
    """Return the producer's identity for its next transaction; `NO_IDENTITY` if replaced."""
    if outcome.reason == BY_SUCCESSOR:
        return NO_IDENTITY
    if txn.identity == outcome.identity:
        return txn.follower or txn.identity
    same = txn.identity == (outcome.identity.producer, outcome.identity.epoch + 1)
    renewed = outcome.identity.epoch == LAST_EPOCH and txn.identity.epoch == 0
    is_last = txn.outcomes[-1] == outcome
    return txn.identity if is_last and (same or renewed) else NO_IDENTITY


def _is_still(txn: Transaction, known: ProducerIdAndEpoch, keeps_epoch: bool) -> bool:
    """Whether no other producer has taken over the name since."""
    outcome = txn.outcome_of(known)
    if outcome is None:
        return txn.identity == known
    if keeps_epoch and txn.identity != known and _is_own(outcome.reason):
        return txn.has_just_given_up(known)  # or else a takeover has raised the epoch
    return next_identity_of(txn, outcome) != NO_IDENTITY


def _decide(txn: Transaction, fresh_id: FreshId, *, committed: bool, reason: str) -> Decide:
    """An epoch that is kept rises all the same if somebody else aborts the transaction, so that its
    producer cannot go on as if nothing had happened."""
    stays = txn.serial and _is_own(reason)
    follower = txn.identity if stays else _after(txn.identity, fresh_id)
    return Decide(txn.name, *txn.identity, committed, reason, *follower)


def _check_serial(txn: Transaction) -> None:
    if txn.serial == LAST_SERIAL and txn.phase is Phase.IDLE:
        raise ProducerFenced(
            f"The producer of {txn.name!r} has had {LAST_SERIAL} transactions. Create a new one.",
            transactional_id=txn.name,
        )


def _is_own(reason: str) -> bool:
    """Whether the producer itself has ended the transaction."""
    return reason in ("", BY_PRODUCER)


def _after(identity: ProducerIdAndEpoch, fresh_id: FreshId) -> ProducerIdAndEpoch:
    """Return the next epoch, or a new producer id after the last epoch (KIP-360).

    The old id stays fenced by its last marker.
    """
    if identity.epoch < LAST_EPOCH:
        return ProducerIdAndEpoch(identity.producer, identity.epoch + 1)
    return ProducerIdAndEpoch(fresh_id(), 0)


def check_owner(name: str, txn: Transaction | None, identity: ProducerIdAndEpoch) -> Transaction:
    """Raise unless this producer owns the transactional id and its transaction is undecided."""
    if txn is None:
        raise ProducerFenced(
            f"The transactional id {name!r} is unknown, or was unused for a long time. Create a new"
            " producer.",
            transactional_id=name,
            stranger=True,
        )
    if txn.identity == identity and not txn.is_decided:
        return txn
    if txn.serial is not None and txn.identity != identity:
        raise _fenced(name, txn, identity)
    outcome = txn.outcome_of(identity)
    if outcome is not None and not outcome.committed and outcome.reason != BY_SUCCESSOR:
        raise TransactionAborted(
            f"The transaction of {name!r} was aborted: {outcome.reason}.", transactional_id=name
        )
    if outcome is not None and outcome.committed:
        raise NoOpenTransaction(
            f"The transaction of {name!r} is committed already.", transactional_id=name
        )
    raise _fenced(name, txn, identity)


def _fenced(name: str, txn: Transaction, identity: ProducerIdAndEpoch) -> ProducerFenced:
    return ProducerFenced(
        f"Another producer has taken the transactional id {name!r} over; this one's epoch"
        f" {identity.epoch} is too late.",
        transactional_id=name,
        have=txn.identity.epoch,
        got=identity.epoch,
        stranger=identity.producer != txn.identity.producer,
    )
