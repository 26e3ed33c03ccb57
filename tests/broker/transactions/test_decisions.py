"""Requests and timeouts lead to decisions, and the log applies them to a table."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.broker.groups.commands import CODEC as GROUP_CODEC
from aegis_cluster.broker.groups.commands import (
    CommitOffsets,
    DropGroup,
    OffsetToCommit,
    PendOffsets,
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
from aegis_cluster.wire.messages.transactions import BeginProducer, Identity

if TYPE_CHECKING:
    from aegis_cluster.broker.transactions.commands import TransactionCommand
    from aegis_cluster.broker.transactions.table import EndedTransaction

ONE = Participant("t", 0, LogId(5))
TWO = Participant("t", 1, LogId(6))
TIMEOUT_MS = 10_000
NOBODY = Identity(ProducerId(0), 0)


class Coordinator:
    """Applies decisions at once, through their encoding."""

    def __init__(self) -> None:
        self.table = TransactionTable()
        self.now_ms = 1_000
        self._ids = itertools.count(100)
        self._tokens = itertools.count()

    @property
    def one(self) -> Transaction:
        return self.table.transactions["x"]

    def phase(self) -> Phase:
        return self.one.phase

    def fresh_id(self) -> ProducerId:
        return ProducerId(next(self._ids))

    def _apply(self, commands: list[TransactionCommand]) -> None:
        for command in commands:
            assert CODEC.decode(CODEC.encode(command)) == command
            self.table.apply(command, self.now_ms)

    def begin(self, token: str = "", known: Identity | None = None) -> Identity:
        token = token or f"token-{next(self._tokens)}"
        while True:
            one = self.table.transactions.get("x")
            try:
                request = BeginProducer("x", TIMEOUT_MS, "here", token, known)
                commands = decisions.begin(one, request, self.fresh_id)
            except decisions.Unfinished:
                self.finish()
                continue
            self._apply(commands)
            if not commands or isinstance(commands[-1], Begin):
                return self.one.identity

    def join(self, identity: Identity, *participants: Participant) -> None:
        one = self.table.transactions.get("x")
        self._apply(decisions.join("x", one, identity, participants))

    def end(self, identity: Identity, *, committed: bool = True) -> EndedTransaction:
        one = self.table.transactions.get("x")
        commands, outcome = decisions.end("x", one, identity, self.fresh_id, committed=committed)
        self._apply(commands)
        found = outcome or self.one.outcome_of(identity)
        assert found is not None
        return found

    def finish(self) -> None:
        self._apply([Finish("x", *self.one.identity)])

    def wait(self, ms: int) -> None:
        self.now_ms += ms
        one = self.one
        begun_ms = one.since_ms if one.phase is Phase.OPEN else one.touched_ms
        self._apply(decisions.time_passed(one, self.now_ms - begun_ms, self.fresh_id))


def test_every_transaction_has_its_own_epoch() -> None:
    it = Coordinator()
    identity = it.begin()
    for number in range(3):
        assert identity == (100, number)
        it.join(identity, ONE)
        it.join(identity, ONE, TWO)
        assert set(it.one.participants) == {ONE, TWO}
        assert it.end(identity).committed
        assert it.phase() is Phase.COMMITTING
        it.finish()
        assert not it.one.participants
        identity = it.one.identity


def test_a_decision_stands_whatever_is_asked_later() -> None:
    it = Coordinator()
    identity = it.begin()
    it.join(identity, ONE)
    assert it.end(identity, committed=True).committed
    assert it.end(identity, committed=False).committed
    it.finish()
    assert it.end(identity, committed=False).committed
    second = it.begin()
    assert it.end(identity, committed=False).committed, "a replaced producer gets the same answer"
    it.join(second, ONE)
    assert not it.end(second, committed=False).committed
    assert not it.end(second, committed=True).committed


def test_a_successor_aborts_the_transaction_and_fences_the_old_producer() -> None:
    it = Coordinator()
    old = it.begin()
    it.join(old, ONE)
    new = it.begin()
    assert new.epoch > old.epoch + 1, "the marker uses the epoch in between"
    assert it.end(old).reason == decisions.BY_SUCCESSOR
    for identity in (old, Identity(old.producer, old.epoch + 1)):
        with pytest.raises(ProducerFenced):
            it.join(identity, ONE)
    with pytest.raises(ProducerFenced):
        it.end(Identity(old.producer, old.epoch + 1))
    it.join(new, ONE)


def test_a_repeated_take_over_takes_nothing_over() -> None:
    it = Coordinator()
    first = it.begin("one")
    assert it.begin("one") == first
    it.join(first, ONE)
    with pytest.raises(ProducerFenced):
        it.begin("one")
    assert it.phase() is Phase.OPEN
    second = it.begin("two")
    with pytest.raises(ProducerFenced):
        it.begin("one")
    it.join(second, ONE)


def test_a_continuing_producer_takes_nothing_back_from_its_successor() -> None:
    it = Coordinator()
    first = it.begin()
    it.join(first, ONE)
    second = it.begin(known=first)
    assert it.end(first).reason == decisions.BY_PRODUCER
    it.join(second, ONE)
    it.end(second)
    third = it.begin(known=second)
    it.begin()
    for lost in (first, second, third):
        with pytest.raises(ProducerFenced):
            it.begin(known=lost)


def test_a_timeout_aborts_only_open_transactions() -> None:
    it = Coordinator()
    identity = it.begin()
    it.wait(TIMEOUT_MS)
    assert it.phase() is Phase.IDLE
    it.join(identity, ONE)
    it.wait(TIMEOUT_MS - 1)
    it.join(identity, TWO)
    assert it.phase() is Phase.OPEN
    it.wait(1)
    assert it.phase() is Phase.ABORTING
    with pytest.raises(TransactionAborted):
        it.join(identity, ONE)
    outcome = it.end(identity)
    assert (outcome.committed, outcome.reason) == (False, decisions.BY_TIME)
    it.finish()
    it.wait(TRANSACTIONAL_ID_EXPIRY_MS)
    assert it.table.transactions == {}
    with pytest.raises(ProducerFenced):
        it.join(identity, ONE)


def test_an_operator_can_abort_only_open_transactions() -> None:
    it = Coordinator()
    with pytest.raises(NoOpenTransaction):
        decisions.abort(None, "x", NOBODY, it.fresh_id)
    identity = it.begin()
    with pytest.raises(NoOpenTransaction):
        decisions.abort(it.one, "x", identity, it.fresh_id)
    it.join(identity, ONE)
    with pytest.raises(NoOpenTransaction):
        decisions.abort(it.one, "x", NOBODY, it.fresh_id)
    assert len(decisions.abort(it.one, "x", identity, it.fresh_id)) == 1


def test_ending_an_empty_transaction_uses_up_its_epoch() -> None:
    it = Coordinator()
    identity = it.begin()
    assert not it.end(identity, committed=False).committed
    assert it.phase() is Phase.IDLE
    with pytest.raises(TransactionAborted):
        it.join(identity, ONE)  # a late request opens no transaction


def test_a_producer_gets_a_new_id_after_the_last_epoch() -> None:
    it = Coordinator()
    near = Identity(it.fresh_id(), decisions.LAST_EPOCH - OUTCOMES_KEPT)
    it.table.apply(Begin("x", *near, TIMEOUT_MS, "here", "token"), it.now_ms)
    for _ in range(OUTCOMES_KEPT):
        it.end(it.one.identity)
    last = it.one.identity
    assert last == (100, decisions.LAST_EPOCH)
    it.join(last, ONE)
    it.end(last)
    it.finish()
    assert it.one.identity == (101, 0)
    assert len(it.one.outcomes) == OUTCOMES_KEPT


def test_a_snapshot_of_the_table_holds_all_transactions() -> None:
    it = Coordinator()
    identity = it.begin()
    it.end(identity, committed=False)
    it.join(it.one.identity, ONE, TWO)
    it.end(it.one.identity)
    copy = TransactionTable()
    for chunk in it.table.slices():
        copy.add(chunk)
    assert copy.transactions == it.table.transactions


# --- positions of a group within transactions ---------------------------------------------------

PLACE = TopicPartition("t", 0)


def pend(offset: int, *, epoch: int = 3, number: int = 1, log_id: str = "g") -> PendOffsets:
    positions = (OffsetToCommit(*PLACE, LogId(5), RecordOffset(offset)),)
    return PendOffsets(log_id, "s", number, ProducerId(7), epoch, positions)


def table_with(*commands: PendOffsets | CommitOffsets) -> GroupTable:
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
