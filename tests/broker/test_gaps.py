"""A compacted partition is as small as its keys on every replica, whichever of them were away."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.broker.reconcile.repair import Repairs
from aegis_cluster.broker.replica.integrity import COPYING_AS_NEW_MEMBER
from aegis_cluster.raft.messages import AppendRequest
from aegis_cluster.storage.files.snapshot import snapshot_path
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.frame import FrameKind, iter_frames
from tests.broker.harness import SMALL, Client, Cluster
from tests.broker.test_compaction import (
    COMPACTED,
    KEYS,
    VALUE,
    Feed,
    all_have,
    pass_time,
    settled,
    stored,
    values,
)
from tests.broker.test_finalizing import finalize
from tests.broker.test_repair import lead_with
from tests.broker.test_retention import holds_there

LIMITS = replace(SMALL, segment_bytes=40_000)


@pytest.fixture
def feed():
    return new_feed()


def new_feed():
    cluster = Cluster(limits=LIMITS)
    finalize(cluster)
    return Feed(cluster, cluster.topic(settings=COMPACTED).partitions[0].log_id)


def closed_kinds(host, log_id):
    log = host.partition(log_id).log
    end = log.segments[-1].header.before.index
    return (
        [header.kind for _, header in iter_frames(log.read_range(1, end, 10**7).data)]
        if end
        else []
    )


def is_small(host, log_id):
    kinds = closed_kinds(host, log_id)
    is_joined = len(host.partition(log_id).log.segments) == 2
    return is_joined and FrameKind.GAP in kinds and kinds.count(FrameKind.DATA) <= KEYS + 1


def shrink(feed):
    feed.cluster.until(all_have(feed.cluster, feed.log_id, is_small), "all replicas shrink", 1_000)


def settle(feed):
    def is_settled(host, log_id):
        partition = host.partition(log_id)
        return partition.settled.clean_to >= partition.log.segments[-1].header.before.offset

    shrink(feed)
    feed.cluster.until(all_have(feed.cluster, feed.log_id, is_settled), "it is settled", 1_000)


def test_a_replica_that_was_away_keeps_its_vote_and_knows_the_producers(feed):
    cluster, log_id = feed.cluster, feed.log_id
    feed.fill(7)
    away = cluster.followers(log_id)[0]
    cluster.kill(away)
    once = encode_batch([(1, b"key-0", b"", [])], producer_id=8, producer_epoch=0, base_sequence=0)
    offset = Client(cluster, cluster.elect(log_id)).stored(log_id, once)
    for number in range(50):
        data = encode_batch([(1, b"key-%d" % (number % KEYS), VALUE, [])])
        Client(cluster, cluster.elect(log_id)).stored(log_id, data)
        if number == 20:
            lead_with(cluster, cluster.followers(log_id)[0], log_id)
    shrink(feed)
    assert offset not in stored(cluster.elect(log_id), log_id)
    away.start()

    def has_caught_up():
        assert not away.partition(log_id).replica.damaged
        return holds_there(away, cluster, log_id)

    cluster.until(has_caught_up, "it catches up")
    cluster.power_off(away, random.Random(1))
    away.start()
    cluster.until(has_caught_up, "it has the state on its disk")
    lead_with(cluster, away, log_id)
    assert Client(cluster, away).stored(log_id, once) == offset, "a repeat is known"


def test_two_appends_that_share_a_gap_are_both_stored(feed):
    cluster, log_id = feed.cluster, feed.log_id
    cluster.until(settled(cluster, log_id), "all have the leader's no-op")
    leader, away = cluster.elect(log_id), cluster.followers(log_id)[0]
    source, target = leader.partition(log_id), away.partition(log_id)
    begin = target.log.last_index
    source.replica.hold(target.replica.me, held=True)
    feed.fill(30)
    cluster.until(lambda: is_small(leader, log_id), "the leader compacts", 1_000)
    raft, end = source.replica, source.log.last_index

    def append(prev_index, last_index):
        read = source.log.read_range(prev_index + 1, last_index, 10**7)
        request = AppendRequest(raft.term, prev_index, raft.term, end, begin, read.last, ())
        target.receive(raft.me, request, read.data)
        return target.log.last_index

    border = begin + 2
    cluster.until(lambda: append(begin, border) > border, "it has the state and the whole gap")
    assert border < target.replica.commit_index < end
    assert append(border, end) == end
    cluster.settle()
    assert values(away, log_id) == feed.wanted


def test_terms_are_forgotten_and_a_new_member_copies_what_is_left(feed):
    cluster, log_id = feed.cluster, feed.log_id
    for _ in range(6):
        feed.fill(8)
        lead_with(cluster, cluster.followers(log_id)[0], log_id)
    feed.fill(20)
    settle(feed)
    for host in cluster.alive:
        partition = host.partition(log_id)
        assert len(partition.log.term_runs()) == len(partition.replica.log.term_runs) == 1
    new = cluster.followers(log_id)[0]
    cluster.wipe(new.key.node)
    new.start()
    states = set()

    def has_joined():
        if partition := new.alive.manager.partitions.get(log_id):
            states.add(partition.integrity.damage)
            assert not new.alive.repairs.report()
        return partition and partition.replica.is_voter and holds_there(new, cluster, log_id)

    cluster.until(has_joined, "a new member gets the rest", 1_000)
    assert states == {None, COPYING_AS_NEW_MEMBER}
    lead_with(cluster, new, log_id)
    feed.put(b"key-0", b"new")
    assert values(new, log_id) == feed.wanted


def test_a_replica_that_was_not_asked_copies_its_log_anew(feed):
    """A former member may return with values whose tombstones are gone."""
    cluster, log_id = feed.cluster, feed.log_id
    feed.fill(30)
    settle(feed)
    leader, (other, former) = cluster.elect(log_id), cluster.followers(log_id)
    partition = leader.partition(log_id)
    nodes = (leader.key.node, other.key.node)
    partition.append_state_entry(
        partition.settled._replace(held=partition.applied, nodes=nodes).encode()
    )
    cluster.until(
        lambda: former.partition(log_id).integrity.damage == COPYING_AS_NEW_MEMBER, "it notices"
    )
    cluster.until(settled(cluster, log_id), "it is back", 1_000)
    assert [host.store.logs.get(log_id).install_count for host in (leader, other, former)] == [
        0,
        0,
        1,
    ]


def test_a_replica_with_gaps_and_without_its_snapshot_is_rebuilt(feed):
    cluster, log_id = feed.cluster, feed.log_id
    feed.fill(30)
    settle(feed)
    host = cluster.followers(log_id)[0]
    path = snapshot_path(host.partition(log_id).log.directory)
    cluster.kill(host)
    host.disk.remove(path)
    host.start()
    cluster.until(
        lambda: "snapshot is missing" in str(host.partition(log_id).integrity.damage), "it notices"
    )
    cluster.until(settled(cluster, log_id), "it is rebuilt", 1_000)


def test_an_old_tombstone_stays_for_its_time_after_its_first_pass():
    feed = new_feed()
    cluster, log_id = feed.cluster, feed.log_id
    feed.put(b"gone", b"value")
    feed.put(b"gone", None)
    cluster.now_ms += 3 * COMPACTED.tombstone_retention_ms
    cluster.tick(20)
    feed.fill(20)
    cluster.until(
        lambda: all(0 not in stored(replica, log_id) for replica in cluster.alive), "a pass"
    )
    passed_ms = cluster.now_ms
    pass_time(cluster, 3 * compaction.EVERY_MS)
    for host in cluster.alive:
        cluster.kill(host)
        host.start()
        cluster.until(settled(cluster, log_id), "it is back")
        lead_with(cluster, host, log_id)
    cluster.now_ms = passed_ms + COMPACTED.tombstone_retention_ms - 8_000
    pass_time(cluster, 7_000)
    assert all(1 in stored(host, log_id) for host in cluster.alive)
    hosts = cluster.alive
    cluster.until(
        lambda: all(1 not in stored(replica, log_id) for replica in hosts), "now it goes", 300
    )


def test_a_large_last_segment_is_compacted_once_writes_have_stopped(feed, monkeypatch):
    monkeypatch.setattr(compaction, "QUIET_BYTES", 1_000)
    feed.fill(23)
    feed.cluster.until(
        all_have(feed.cluster, feed.log_id, lambda host, log_id: len(stored(host, log_id)) == KEYS),
        "only the latest records are left",
        1_000,
    )


def test_a_copy_goes_on_when_its_source_is_compacted_beyond_the_state(feed, monkeypatch):
    cluster, log_id = feed.cluster, feed.log_id
    feed.fill(30)
    settle(feed)
    new = cluster.followers(log_id)[0]
    cluster.wipe(new.key.node)
    with monkeypatch.context() as patch:
        patch.setattr(Repairs, "_go_on", lambda *_: None)
        new.start()
        repairs = new.alive.repairs._repairs
        cluster.until(lambda: log_id in repairs and repairs[log_id].copied, "it has the state")
        feed.fill(30)
        cluster.until(lambda: is_small(cluster.elect(log_id), log_id), "the leader compacts")
    cluster.until(lambda: holds_there(new, cluster, log_id), "it has all", 1_000)
    assert new.store.logs.get(log_id).install_count == 1
    assert values(new, log_id) == feed.wanted
