"""A node that returns gets its frames within a budget, and each is read from disk once."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aegis_cluster.broker.network.links import Links
from aegis_cluster.broker.reconcile import repair
from aegis_cluster.broker.replica import catch_ups, sending
from aegis_cluster.errors import CorruptLog
from aegis_cluster.ids import Member
from aegis_cluster.limits import KIB
from aegis_cluster.raft.messages import AppendRequest
from aegis_cluster.storage.log.partition_log import PartitionLog
from tests.broker.harness import SMALL, Client, Cluster, batch

APPEND_BYTES = 32 * KIB
BUDGET = 2 * APPEND_BYTES
PARTITIONS = 12
BATCHES = 10


class Returning:
    """A node that has missed writes, and the frames that are read and sent for it."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(catch_ups, "CATCH_UP_BYTES_MAX", BUDGET)
        for module in (catch_ups, sending):
            patch.setattr(module, "RAFT_APPEND_BYTES_MAX", APPEND_BYTES)
        self.cluster = cluster = Cluster(limits=replace(SMALL, tail_cache_bytes=0))
        self.logs = [row.log_id for row in cluster.topic(partitions=PARTITIONS).partitions]
        self.leader, self.absent = cluster.host(1), cluster.host(3)
        cluster.kill(self.absent)
        for log_id in self.logs:
            if cluster.elect(log_id) is not self.leader:
                cluster.hand_over(log_id, self.leader)
            for _ in range(BATCHES):
                Client(cluster, self.leader).stored(log_id, batch(bytes(10 * KIB)))
        cluster.tick(40)
        self.size = PARTITIONS * BATCHES * 10 * KIB
        self.read = 0
        self.held = None
        """The messages with or behind frames, while the link does not deliver them."""
        read, queue = PartitionLog.read, Links.queue_raft

        def counted(log, *arguments):
            result = read(log, *arguments)
            self.read += len(result.data) * (log in self._leader_logs())
            return result

        def queued(links, key, *arguments, **message):
            is_data = message["log_id"] in self.logs and not message["is_urgent"]
            is_behind = self.held or len(message["frames"] or b"") > KIB
            if self.held is not None and key.node == 3 and is_data and is_behind:
                self.held.append((lambda: queue(links, key, *arguments, **message), message))
            else:
                queue(links, key, *arguments, **message)

        patch.setattr(PartitionLog, "read", counted)
        patch.setattr(Links, "queue_raft", queued)

    def _leader_logs(self):
        return [self.leader.partition(log_id).log for log_id in self.logs]

    def catch_up(self) -> None:
        def has_all():
            ends = [self.absent.partition(log_id).log.end_offset for log_id in self.logs]
            return ends == [BATCHES] * PARTITIONS

        self.cluster.until(has_all, "the node has caught up", ticks=150)


@pytest.fixture
def returning(monkeypatch):
    return Returning(monkeypatch)


def test_what_a_node_has_missed_is_read_once(returning):
    returning.absent.start()
    returning.catch_up()
    assert returning.size <= returning.read < 1.05 * returning.size


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_link_that_stands_still_gets_no_more_than_the_budget(returning, is_lost):
    returning.held = []
    returning.absent.start()
    returning.cluster.tick(100)
    held, returning.held = returning.held, None
    assert 0 < sum(len(message["frames"] or b"") for _, message in held) <= BUDGET
    for send, _ in () if is_lost else held:
        send()
    returning.catch_up()
    assert returning.read < 1.05 * returning.size + is_lost * BUDGET


def test_damaged_replicas_take_turns_to_copy_their_logs(returning, monkeypatch):
    def ask_next(repairs):
        real(repairs)
        pending.append(repairs._requests)

    pending, real = [], repair.Repairs._ask_next
    monkeypatch.setattr(repair.Repairs, "_ask_next", ask_next)
    monkeypatch.setattr(repair, "REQUESTS_MAX", 2)
    returning.absent.start()
    returning.catch_up()
    for log_id in returning.logs:
        returning.absent.partition(log_id).integrity.record_corruption(CorruptLog("bad bytes"))
    returning.cluster.until(lambda: not returning.absent.alive.repairs.report(), "all are rebuilt")
    returning.catch_up()
    assert max(pending) == 2


def test_the_former_incarnation_of_a_node_does_not_hold_up_the_new_one():
    budget, begun = catch_ups.CatchUps(memory_share=0), []
    append = AppendRequest(1, 0, 0, 0, 0, 1)
    for incarnation in ("old", "new"):
        to = Member(3, incarnation)
        assert budget.get(1, to) is None
        budget.add(catch_ups.CatchUp(1, to, append, lambda: True, begun.append), is_urgent=False)
    assert [catch_up.to.incarnation for catch_up in begun] == ["old", "new"]
