"""The pure parts of a recovery: the new table, and what coordinators say about transactions."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.transactions import recovered
from aegis_cluster.broker.transactions.commands import Participant
from aegis_cluster.broker.transactions.table import EndedTransaction, Transaction
from aegis_cluster.cluster import controller, recovery
from aegis_cluster.cluster.metadata import Recovery, RegisterNode
from aegis_cluster.cluster.metadata_table import MetadataTable, TableLoader
from aegis_cluster.errors import Refused
from aegis_cluster.ids import TERM_LEAP, Member
from aegis_cluster.storage.files.checked_file import pack_body, unpack_body
from aegis_cluster.wire.descriptions import NodeInfo, TopicSettings
from aegis_cluster.wire.messages.recovery import Choice
from aegis_cluster.wire.messages.transactions import (
    AskOutcomes,
    KnownOutcome,
    Phase,
    ProducerIdAndEpoch,
)

NOW_MS = 1_800_000_000_000
ME = Member(1, "i1")


def apply(table, command):
    table.apply(table.index + 1, command)


def register(table, *nodes):
    for node in nodes:
        apply(table, RegisterNode(NodeInfo(node, f"i{node}", f"node-{node}", "h", node, 1, "b")))


@pytest.fixture
def old():
    table = MetadataTable()
    register(table, 1, 2, 3)
    for name, partitions, replicas in (("t", 1, 3), ("single", 3, 1)):
        counts = {"partitions": partitions, "replicas": replicas}
        apply(table, controller.create_topic(table, name=name, settings=TopicSettings(), **counts))
    return table


def start(old, now_ms=NOW_MS):
    choices = [Choice(1, ME, TERM_LEAP, 5, may_lose=True)]
    return recovery.new_start(old, choices, me=ME, given_up=[2, 3], now_ms=now_ms)


def test_the_new_table_has_only_survivors_and_passes_an_earlier_new_one(old):
    table, later, loader = start(old), start(old, NOW_MS + 60_000), TableLoader()
    assert (set(table.nodes), set(table.removed), set(table.replica_counts)) == ({1}, {2, 3}, {ME})
    assert len(table.recoveries) == 3  # also the two partitions without any replica
    for name in ("index", "next_log_id", "next_producer_id"):
        assert getattr(old, name) + 10**6 < getattr(table, name) < getattr(later, name) - 50
    for chunk in unpack_body(pack_body(list(table.slices()))):
        loader.add(chunk)
    assert (loader.table.recoveries, loader.table.factors) == (table.recoveries, table.factors)


def test_a_topic_gets_its_replicas_back_once(old):
    table = start(old)
    register(table, 4, 5)
    assert recovery.restore_replication(table, "t", down={5}) is None
    apply(table, recovery.restore_replication(table, "t", down=()))
    assert table.topics["t"].replication_factor == 3
    assert "t" not in table.factors


def test_a_repeat_changes_nothing_and_an_outdated_choice_is_refused(old):
    choice = Choice(1, ME, TERM_LEAP, 5, may_lose=True)
    apply(old, recovery.recover(old, [choice], NOW_MS))
    assert recovery.recover(old, [choice], NOW_MS) is None
    for member, term in ((Member(2, "i2"), TERM_LEAP + 1), (Member(2, "other"), 2 * TERM_LEAP)):
        with pytest.raises(Refused, match="again"):
            recovery.recover(old, [Choice(1, member, term, 0, may_lose=False)], NOW_MS)


def test_what_a_recovery_means_for_transactions():
    past = (EndedTransaction(7, 1, True, "", 0), EndedTransaction(7, 2, False, "why", 0))
    parts = (Participant("t", 0, 1),)
    txn = Transaction(
        "x", ProducerIdAndEpoch(7, 3), 1, "", Phase.OPEN, parts, None, past, since_ms=100
    )
    asked = [ProducerIdAndEpoch(7, epoch) for epoch in range(4)]
    assert recovered.known_outcomes([txn], AskOutcomes(0, 1, asked)) == [
        KnownOutcome(asked[1], committed=True),
        KnownOutcome(asked[2]),
        KnownOutcome(asked[3], is_pending=True),
    ]

    def aborts(log_id, data_loss_ms, first_producer):
        shortened = Recovery(log_id, ME, TERM_LEAP, 0, data_loss_ms, first_producer)
        return recovered.must_abort(txn, 9, {log_id: shortened}, 200)

    assert [aborts(1, 101, 8), aborts(1, 99, 8), aborts(2, 101, 8)] == [True, False, False]
    assert not aborts(1, 86_400_000, 8)  # by a wrong clock
    assert [aborts(9, 99, 8), aborts(9, 99, 7), aborts(9, 0, 0)] == [True, False, False]


def test_an_operator_can_accept_the_replicas_that_are_left(old):
    table = start(old)
    apply(table, controller.alter_topic(table, name="t", partitions=None, changes={}, replicas=1))
    assert "t" not in table.factors
