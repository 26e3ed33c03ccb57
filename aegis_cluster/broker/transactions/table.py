"""The state of the transactional ids in one partition of `__transactions`.

Each id has one of these phases (KIP-98), and commands lead from one to the next:

    IDLE ──join──► OPEN ──decide──► COMMITTING ──finish──► IDLE
      ▲ begin       │ └──decide──► ABORTING ────finish──► IDLE
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from msgspec.structs import astuple, replace

from aegis_cluster.broker.command_log import SpeculativeStateMachine
from aegis_cluster.broker.transactions.commands import (
    CODEC,
    Begin,
    BeginWithSameEpoch,
    Decide,
    Finish,
    Forget,
    Join,
    Participant,
    TransactionCommand,
)
from aegis_cluster.errors import invariant
from aegis_cluster.ids import ProducerId  # noqa: TC001 - msgspec reads the annotations
from aegis_cluster.wire.markers import Marker
from aegis_cluster.wire.messages.transactions import Phase, ProducerIdAndEpoch

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.state_machine import RestorePoint

OUTCOMES_KEPT: Final = 16
"""The number of past transactions whose outcome a producer can ask for."""
TOKENS_KEPT: Final = 16
"""The number of recent takeovers among which a repeated request is recognised."""
SLICE_ROWS = 100


class EndedTransaction(NamedTuple):
    """The outcome of one transaction.

    time_ms: the time of the decision.
    """

    producer: ProducerId
    epoch: int
    committed: bool
    reason: str
    time_ms: int

    @property
    def identity(self) -> ProducerIdAndEpoch:
        return ProducerIdAndEpoch(self.producer, self.epoch)


class Transaction(msgspec.Struct, frozen=True, array_like=True):
    """The state of one transactional id.

    identity: the producer's id and epoch; once decided, that of the transaction that is being
        ended.
    follower: the producer's identity after that.
    since_ms: the append time of the command that opened the transaction, or 0 if none is open.
    touched_ms: the append time of the last command.
    tokens: the tokens of recent takeover requests, the newest last.
    serial: the number of transactions that the producer has opened; None unless it keeps its epoch.
    """

    name: str
    identity: ProducerIdAndEpoch
    timeout_ms: int
    client: str
    phase: Phase = Phase.IDLE
    participants: tuple[Participant, ...] = ()
    follower: ProducerIdAndEpoch | None = None
    outcomes: tuple[EndedTransaction, ...] = ()
    since_ms: int = 0
    touched_ms: int = 0
    tokens: tuple[str, ...] = ()
    serial: int | None = None

    @property
    def is_decided(self) -> bool:
        return self.phase in (Phase.COMMITTING, Phase.ABORTING)

    @property
    def last_committed(self) -> bool | None:
        """Whether the last transaction was committed; None if there has been none."""
        return self.outcomes[-1].committed if self.outcomes and self.serial != 0 else None

    def marker(self, term: int) -> Marker:
        """Return the marker of a decided transaction.

        term: that of its coordinator.
        """
        serial = (self.serial or 0) if self.follower == self.identity else 0
        epoch = self.identity.epoch + (0 if serial else 1)
        return Marker(self.identity.producer, epoch, self.phase is Phase.COMMITTING, term, serial)

    def includes(self, participant: Participant) -> bool:
        at = bisect_left(self.participants, participant)
        return self.participants[at : at + 1] == (participant,)

    def has_just_given_up(self, identity: ProducerIdAndEpoch) -> bool:
        """Whether a producer that keeps its epoch had this identity until its latest transaction
        ended. A takeover would have reset the serial."""
        is_between_transactions = bool(self.serial) and self.phase is Phase.IDLE
        return is_between_transactions and self.outcomes[-1].identity == identity != self.identity

    def outcome_of(self, identity: ProducerIdAndEpoch) -> EndedTransaction | None:
        """Return the last outcome of an identity; None if it is undecided or too long ago."""
        if identity == self.identity and self.phase is Phase.OPEN:
            return None
        for outcome in reversed(self.outcomes):
            if outcome.epoch == identity.epoch and outcome.producer == identity.producer:
                return outcome
        return None


def moved(
    before: Transaction | None, command: TransactionCommand, time_ms: int
) -> Transaction | None:
    """Return a transactional id after one command.

    time_ms: the append time of its frame.
    """
    if isinstance(command, Forget):
        return None
    if isinstance(command, Begin):
        outcomes = () if before is None else before.outcomes
        tokens = () if before is None else before.tokens
        invariant(before is None or before.phase is Phase.IDLE, "taken over while one is open")
        return Transaction(
            command.name,
            command.identity,
            command.timeout_ms,
            command.client,
            outcomes=outcomes,
            touched_ms=time_ms,
            tokens=(*tokens, command.token)[-TOKENS_KEPT:],
            serial=0 if isinstance(command, BeginWithSameEpoch) else None,
        )
    known = before is not None and before.identity == command.identity
    invariant(known, "a command of another producer", at=command.name, got=command.identity)
    assert before is not None
    after = replace(before, touched_ms=time_ms)
    match command:
        case Join():
            return _joined(after, command.participants, time_ms)
        case Decide():
            return _decided(after, command, time_ms)
        case Finish():
            return _finished(after)


def _joined(txn: Transaction, participants: tuple[Participant, ...], time_ms: int) -> Transaction:
    invariant(not txn.is_decided, "a decided transaction takes nobody in", at=txn.name)
    listed = list(txn.participants)
    for participant in set(participants):  # often one at a time, so nothing is sorted again
        if not txn.includes(participant):
            insort(listed, participant)
    together = tuple(listed)
    if txn.phase is Phase.OPEN:
        return replace(txn, participants=together)
    serial = None if txn.serial is None else txn.serial + 1
    return replace(txn, phase=Phase.OPEN, participants=together, since_ms=time_ms, serial=serial)


def _decided(txn: Transaction, command: Decide, time_ms: int) -> Transaction:
    invariant(not txn.is_decided, "a transaction is decided once", at=txn.name)
    outcome = EndedTransaction(*txn.identity, command.committed, command.reason, time_ms)
    return replace(
        txn,
        phase=Phase.COMMITTING if command.committed else Phase.ABORTING,
        follower=command.follower,
        outcomes=(*txn.outcomes, outcome)[-OUTCOMES_KEPT:],
    )


def _finished(txn: Transaction) -> Transaction:
    invariant(txn.is_decided and txn.follower is not None, "only what is decided can end")
    assert txn.follower is not None
    return replace(
        txn, identity=txn.follower, phase=Phase.IDLE, participants=(), follower=None, since_ms=0
    )


class TransactionTable:
    """The transactional ids of one partition, by name."""

    def __init__(self) -> None:
        self.transactions: dict[str, Transaction] = {}
        self.names: dict[int, str] = {}
        """The transactional ids by their present producers."""

    def get(self, name: str) -> Transaction | None:
        return self.transactions.get(name)

    def after(
        self, state: Transaction | None, commands: Sequence[TransactionCommand], time_ms: int
    ) -> Transaction | None:
        """Return a transactional id after these commands."""
        for command in commands:
            state = moved(state, command, time_ms)
        return state

    def apply(self, command: TransactionCommand, time_ms: int) -> None:
        """Apply one committed command.

        time_ms: the append time of its frame.
        """
        after = moved(self.transactions.get(command.name), command, time_ms)
        if after is not None:
            self.put(after)
        elif (before := self.transactions.pop(command.name, None)) is not None:
            self.names.pop(before.identity.producer, None)

    def put(self, txn: Transaction) -> None:
        """Add or replace the state of a transactional id."""
        before = self.transactions.get(txn.name)
        if before is not None and before.identity.producer != txn.identity.producer:
            self.names.pop(before.identity.producer, None)
        self.transactions[txn.name] = txn
        self.names[txn.identity.producer] = txn.name

    # ---- snapshots

    def slices(self) -> Iterator[list[Any]]:
        """Yield the table as it is at the time of the call, in chunks for `add`."""
        return _slices([txn for _, txn in sorted(self.transactions.items())])

    def add(self, chunk: list[Any]) -> None:
        """Add one chunk from `slices`."""
        for fields in chunk:
            self.put(msgspec.convert(fields, Transaction))


class TransactionStateMachine(SpeculativeStateMachine[TransactionTable]):
    """The transactional ids of one partition of `__transactions`.

    Requests are decided on the uncommitted state. Markers depend on the committed table alone.
    """

    def __init__(self) -> None:
        super().__init__(TransactionTable, CODEC.encode, CODEC.decode)

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return ()

    def restored(self, restore: RestorePoint) -> None:
        """End all transactions. Every id gets a new producer id, because the other logs were cut
        at other moments, and may know a later epoch than this one."""
        table = self.table
        reason = "it was open when the backup was taken from which the cluster is restored"
        for name, txn in sorted(table.transactions.items()):
            if txn.phase is Phase.OPEN:
                abort = Decide(name, *txn.identity, False, reason, *txn.identity)
                table.apply(abort, restore.time_ms)
            if txn.phase is not Phase.IDLE:
                table.apply(Finish(name, *txn.identity), restore.time_ms)
            identity = ProducerIdAndEpoch(restore.new_producer_id(), 0)
            ended = table.transactions[name]
            table.put(replace(ended, identity=identity, tokens=(), serial=None))

    def commits(self) -> Iterator[tuple[int, Marker]]:
        """Yield the logs and markers of the transactions whose commit is decided."""
        for _, txn in sorted(self.table.transactions.items()):
            if txn.phase is Phase.COMMITTING:
                yield from ((participant.log, txn.marker(0)) for participant in txn.participants)


def _slices(rows: list[Transaction]) -> Iterator[list[Any]]:
    for start in range(0, len(rows), SLICE_ROWS):
        yield list(map(_fields, rows[start : start + SLICE_ROWS]))


def _fields(txn: Transaction) -> tuple[Any, ...]:
    """Leave out a serial that is not used, because release 0.1 knows none."""
    return astuple(txn)[:-1] if txn.serial is None else astuple(txn)
