"""Requests and timeouts lead to decisions, and the log applies them to a table."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.broker.groups.commands import CODEC as GROUP_CODEC
from aegis_cluster.broker.groups.commands import (
    AddPendingOffsets,
    CommitOffsets,
    DropGroup,
    OffsetToCommit,
)
from aegis_cluster.broker.groups.table import GroupTable
from aegis_cluster.broker.transactions import decisions
from aegis_cluster.broker.transactions.commands import CODEC, Begin, Finish, Participant
from aegis_cluster.broker.transactions.table import (
    OUTCOMES_KEPT,
    Phase,
    Transaction,
    TransactionTable,
)
from aegis_cluster.errors import NoOpenTransaction, ProducerFenced, TransactionAborted
from aegis_cluster.ids import LogId, ProducerId, RecordOffset, TopicPartition
from aegis_cluster.limits import TRANSACTIONAL_ID_EXPIRY_MS
from aegis_cluster.wire.messages.transactions import BeginProducer, ProducerIdAndEpoch

if TYPE_CHECKING:
    from aegis_cluster.broker.transactions.commands import TransactionCommand
    from aegis_cluster.broker.transactions.table import EndedTransaction

ONE = Participant("t", 0, LogId(5))
TWO = Participant("t", 1, LogId(6))
TIMEOUT_MS = 10_000
NOBODY = ProducerIdAndEpoch(ProducerId(0), 0)


class Coordinator:
    """Applies decisions at once, through their encoding."""

    def __init__(self) -> None:
        self.table = TransactionTable()
        self.now_ms = 1_000
        self._ids = itertools.count(100)
        self._tokens = itertools.count()

    @property
    def transaction(self) -> Transaction:
        return self.table.transactions["x"]

    def phase(self) -> Phase:
        return self.transaction.phase

    def fresh_id(self) -> ProducerId:
        return ProducerId(next(self._ids))

    def _apply(self, commands: list[TransactionCommand]) -> None:
        for command in commands:
            assert CODEC.decode(CODEC.encode(command)) == command
            self.table.apply(command, self.now_ms)

    def begin(self, token: str = "", known: ProducerIdAndEpoch | None = None) -> ProducerIdAndEpoch:
        token = token or f"token-{next(self._tokens)}"
        while True:
            transaction = self.table.transactions.get("x")
            try:
                request = BeginProducer("x", TIMEOUT_MS, "here", token, known)
                commands = decisions.begin(transaction, request, self.fresh_id)
            except decisions.TransactionInProgress:
                self.finish()
                continue
            self._apply(commands)
            if not commands or isinstance(commands[-1], Begin):
                return self.transaction.identity

    def join(self, identity: ProducerIdAndEpoch, *participants: Participant) -> None:
        transaction = self.table.transactions.get("x")
        self._apply(decisions.join("x", transaction, identity, participants))

    def end(self, identity: ProducerIdAndEpoch, *, committed: bool = True) -> EndedTransaction:
        transaction = self.table.transactions.get("x")
        commands, outcome = decisions.end(
            "x", transaction, identity, self.fresh_id, committed=committed
        )
        self._apply(commands)
        found = outcome or self.transaction.outcome_of(identity)
        assert found is not None
        return found

    def finish(self) -> None:
        self._apply([Finish("x", *self.transaction.identity)])

    def wait(self, ms: int) -> None:
        self.now_ms += ms
        transaction = self.transaction
        begun_ms = (
            transaction.since_ms if transaction.phase is Phase.OPEN else transaction.touched_ms
        )
        self._apply(decisions.time_passed(transaction, self.now_ms - begun_ms, self.fresh_id))


def test_every_transaction_has_its_own_epoch() -> None:
    coordinator = Coordinator()
    identity = coordinator.begin()
    for number in range(3):
        assert identity == (100, number)
        coordinator.join(identity, ONE)
        coordinator.join(identity, ONE, TWO)
        assert set(coordinator.transaction.participants) == {ONE, TWO}
        assert coordinator.end(identity).committed
        assert coordinator.phase() is Phase.COMMITTING
        coordinator.finish()
        assert not coordinator.transaction.participants
        identity = coordinator.transaction.identity


def test_a_decision_stands_whatever_is_asked_later() -> None:
    coordinator = Coordinator()
    identity = coordinator.begin()
    coordinator.join(identity, ONE)
    assert coordinator.end(identity, committed=True).committed
    assert coordinator.end(identity, committed=False).committed
    coordinator.finish()
    assert coordinator.end(identity, committed=False).committed
    second = coordinator.begin()
    assert coordinator.end(identity, committed=False).committed, (
        "a replaced producer gets the same answer"
    )
    coordinator.join(second, ONE)
    assert not coordinator.end(second, committed=False).committed
    assert not coordinator.end(second, committed=True).committed


def test_a_successor_aborts_the_transaction_and_fences_the_old_producer() -> None:
    coordinator = Coordinator()
    old = coordinator.begin()
    coordinator.join(old, ONE)
    new = coordinator.begin()
    assert new.epoch > old.epoch + 1, "the marker uses the epoch in between"
    assert coordinator.end(old).reason == decisions.BY_SUCCESSOR
    for identity in (old, ProducerIdAndEpoch(old.producer, old.epoch + 1)):
        with pytest.raises(ProducerFenced):
            coordinator.join(identity, ONE)
    with pytest.raises(ProducerFenced):
        coordinator.end(ProducerIdAndEpoch(old.producer, old.epoch + 1))
    coordinator.join(new, ONE)


def test_a_repeated_take_over_takes_nothing_over() -> None:
    coordinator = Coordinator()
    first = coordinator.begin("one")
    assert coordinator.begin("one") == first
    coordinator.join(first, ONE)
    with pytest.raises(ProducerFenced):
        coordinator.begin("one")
    assert coordinator.phase() is Phase.OPEN
    second = coordinator.begin("two")
    with pytest.raises(ProducerFenced):
        coordinator.begin("one")
    coordinator.join(second, ONE)


def test_a_continuing_producer_takes_nothing_back_from_its_successor() -> None:
    coordinator = Coordinator()
    first = coordinator.begin()
    coordinator.join(first, ONE)
    second = coordinator.begin(known=first)
    assert coordinator.end(first).reason == decisions.BY_PRODUCER
    coordinator.join(second, ONE)
    coordinator.end(second)
    third = coordinator.begin(known=second)
    coordinator.begin()
    for lost in (first, second, third):
        with pytest.raises(ProducerFenced):
            coordinator.begin(known=lost)


def test_a_timeout_aborts_only_open_transactions() -> None:
    coordinator = Coordinator()
    identity = coordinator.begin()
    coordinator.wait(TIMEOUT_MS)
    assert coordinator.phase() is Phase.IDLE
    coordinator.join(identity, ONE)
    coordinator.wait(TIMEOUT_MS - 1)
    coordinator.join(identity, TWO)
    assert coordinator.phase() is Phase.OPEN
    coordinator.wait(1)
    assert coordinator.phase() is Phase.ABORTING
    with pytest.raises(TransactionAborted):
        coordinator.join(identity, ONE)
    outcome = coordinator.end(identity)
    assert (outcome.committed, outcome.reason) == (False, decisions.BY_TIME)
    coordinator.finish()
    coordinator.wait(TRANSACTIONAL_ID_EXPIRY_MS)
    assert coordinator.table.transactions == {}
    with pytest.raises(ProducerFenced):
        coordinator.join(identity, ONE)


def test_an_operator_can_abort_only_open_transactions() -> None:
    coordinator = Coordinator()
    with pytest.raises(NoOpenTransaction):
        decisions.abort(None, "x", NOBODY, coordinator.fresh_id)
    identity = coordinator.begin()
    with pytest.raises(NoOpenTransaction):
        decisions.abort(coordinator.transaction, "x", identity, coordinator.fresh_id)
    coordinator.join(identity, ONE)
    with pytest.raises(NoOpenTransaction):
        decisions.abort(coordinator.transaction, "x", NOBODY, coordinator.fresh_id)
    assert len(decisions.abort(coordinator.transaction, "x", identity, coordinator.fresh_id)) == 1


def test_ending_an_empty_transaction_uses_up_its_epoch() -> None:
    coordinator = Coordinator()
    identity = coordinator.begin()
    assert not coordinator.end(identity, committed=False).committed
    assert coordinator.phase() is Phase.IDLE
    with pytest.raises(TransactionAborted):
        coordinator.join(identity, ONE)  # a late request opens no transaction


def test_a_producer_gets_a_new_id_after_the_last_epoch() -> None:
    coordinator = Coordinator()
    near = ProducerIdAndEpoch(coordinator.fresh_id(), decisions.LAST_EPOCH - OUTCOMES_KEPT)
    coordinator.table.apply(Begin("x", *near, TIMEOUT_MS, "here", "token"), coordinator.now_ms)
    for _ in range(OUTCOMES_KEPT):
        coordinator.end(coordinator.transaction.identity)
    last = coordinator.transaction.identity
    assert last == (100, decisions.LAST_EPOCH)
    coordinator.join(last, ONE)
    coordinator.end(last)
    coordinator.finish()
    assert coordinator.transaction.identity == (101, 0)
    assert len(coordinator.transaction.outcomes) == OUTCOMES_KEPT


def test_a_snapshot_of_the_table_holds_all_transactions() -> None:
    coordinator = Coordinator()
    identity = coordinator.begin()
    coordinator.end(identity, committed=False)
    coordinator.join(coordinator.transaction.identity, ONE, TWO)
    coordinator.end(coordinator.transaction.identity)
    copy = TransactionTable()
    for chunk in coordinator.table.slices():
        copy.add(chunk)
    assert copy.transactions == coordinator.table.transactions


# --- positions of a group within transactions ---------------------------------------------------

PLACE = TopicPartition("t", 0)


def pend(offset: int, *, epoch: int = 3, number: int = 1, log_id: str = "g") -> AddPendingOffsets:
    positions = (OffsetToCommit(*PLACE, LogId(5), RecordOffset(offset)),)
    return AddPendingOffsets(log_id, "s", number, ProducerId(7), epoch, positions)


def table_with(*commands: AddPendingOffsets | CommitOffsets) -> GroupTable:
    table = GroupTable()
    for command in commands:
        assert GROUP_CODEC.decode(GROUP_CODEC.encode(command)) == command
        table.apply(command, 1)
    copy = GroupTable()
    for chunk in table.slices():
        copy.add(chunk)
    assert copy.pending == table.pending
    for name in table.groups:
        assert copy.positions(name) == table.positions(name)
    return copy


@pytest.mark.parametrize("committed", [True, False])
def test_transactional_offsets_are_applied_by_their_own_marker(committed: bool) -> None:
    before = CommitOffsets("g", "", 0, (OffsetToCommit(*PLACE, LogId(5), RecordOffset(2)),))
    table = table_with(before, pend(9, number=2), pend(4, number=1))
    assert table.positions("g")[PLACE].offset == 2
    assert table.pending_partitions("g") == {PLACE}
    table.end_transaction(ProducerId(8), 3, 2, committed=committed)
    assert table.pending_partitions("g") == {PLACE}, (
        "the marker of another producer changes nothing"
    )
    table.end_transaction(ProducerId(7), 3, 2, committed=committed)
    assert table.pending_partitions("g") == frozenset()
    assert table.positions("g")[PLACE].offset == (9 if committed else 2)


def test_an_older_transaction_moves_no_position() -> None:
    """A client that breaks the protocol must not stop the replicas of the log."""
    table = table_with(pend(9), pend(4, epoch=2, number=9))
    table.end_transaction(ProducerId(7), 3, 2, committed=True)
    assert table.positions("g")[PLACE].offset == 9


def test_a_deleted_group_loses_its_pending_positions() -> None:
    table = table_with(pend(9), pend(5, log_id="h"))
    table.apply(DropGroup("g"), 1)
    table.end_transaction(ProducerId(7), 3, 2, committed=True)
    assert [name for name in "gh" if table.positions(name)] == ["h"]
