"""Every time limit of a log takes effect on every replica without another write."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from aegis_cluster.broker.maintenance import compaction, retention, scavenging
from aegis_cluster.broker.replica import check_rotation
from aegis_cluster.limits import KIB
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.event_frames import ANY, DELETED, MAX_AGE_MS, MAX_COUNT, SETTINGS_PREFIX
from tests.broker.events.test_requests import Store
from tests.broker.events.test_scavenging import records
from tests.broker.events.test_state_machine import ids
from tests.broker.harness import Cluster
from tests.broker.test_compaction import COMPACTED, VALUE, Feed, pass_time, stored
from tests.broker.test_finalizing import finalize
from tests.broker.test_repair import holds_all, lead_with

SECOND = 1_000
STEPS_MS = 4 * compaction.EVERY_MS
"""A check closes the segment, the next asks for a snapshot, and the third begins the pass."""
TROUBLES = ("none", "failover", "a follower restarts", "all restart")


def topic_with(configs=None, base=COMPACTED, nodes=3, partitions=1, **changes):
    """Return a cluster, and a producer for each partition of a new topic."""
    cluster = Cluster(nodes)
    finalize(cluster)
    settings = replace(base, kafka_configs=tuple(sorted((configs or {}).items())), **changes)
    info = cluster.topic(settings=settings, replicas=nodes, partitions=partitions)
    return cluster, *(Feed(cluster, partition.log_id) for partition in info.partitions)


def disturb(cluster, log_id, trouble, rng):
    if trouble == "failover":
        lead_with(cluster, rng.choice(cluster.followers(log_id)), log_id)
    elif trouble != "none":
        hosts = cluster.alive if trouble == "all restart" else cluster.followers(log_id)[:1]
        for host in hosts:
            cluster.power_off(host, rng)
        for host in hosts:
            host.start()
        cluster.elect(log_id)
        cluster.until(lambda: all(holds_all(h, cluster, log_id) for h in hosts), "they are back")


def pass_until(cluster, time_ms):
    assert cluster.now_ms < time_ms
    pass_time(cluster, time_ms - cluster.now_ms)


def offsets(cluster, log_id):
    """The offsets of the records in the files, which must be the same on all replicas."""
    found, *others = (list(stored(host, log_id)) for host in cluster.alive)
    assert all(other == found for other in others), (found, others)
    return found


def write_and_delete(feed):
    for key, value in [(b"gone", b"secret"), (b"kept", b"1"), (b"gone", None), (b"kept", b"2")]:
        feed.put(key, value)


@pytest.mark.parametrize("limit", ["segment.ms", "max.compaction.lag.ms", "the usual one"])
@pytest.mark.parametrize("trouble", TROUBLES)
def test_a_value_and_then_its_tombstone_go(limit, trouble, monkeypatch):
    rng, lag_ms, kept_ms = random.Random(limit), 20 * SECOND, 20 * SECOND
    if "." not in limit:
        monkeypatch.setattr(compaction, "SEGMENT_MS", lag_ms)
    cluster, feed = topic_with({limit: str(lag_ms)}, tombstone_retention_ms=kept_ms)
    written_ms = cluster.now_ms
    write_and_delete(feed)
    pass_until(cluster, written_ms + lag_ms * 3 // 4)
    assert offsets(cluster, feed.log_id) == [0, 1, 2, 3]
    disturb(cluster, feed.log_id, trouble, rng)
    pass_until(cluster, written_ms + lag_ms + 2 * STEPS_MS)
    assert offsets(cluster, feed.log_id) == [2, 3]
    disturb(cluster, feed.log_id, trouble, rng)
    pass_until(cluster, written_ms + lag_ms + kept_ms + 4 * STEPS_MS)
    assert offsets(cluster, feed.log_id) == [3]


def test_a_small_change_of_a_large_topic_waits_no_longer_than_the_lag():
    cluster, feed = topic_with({"max.compaction.lag.ms": "20000"}, nodes=1)
    feed.put(b"large", VALUE * 5)
    feed.put(b"small", b"1")
    pass_time(cluster, 20 * SECOND + STEPS_MS)
    feed.put(b"small", None)
    pass_time(cluster, 20 * SECOND + STEPS_MS)
    assert offsets(cluster, feed.log_id) == [0, 2]


def test_the_least_lag_ends():
    cluster, feed = topic_with({"segment.ms": "1000", "min.compaction.lag.ms": "20000"})
    write_and_delete(feed)
    pass_time(cluster, 19 * SECOND)
    assert offsets(cluster, feed.log_id) == [0, 1, 2, 3]
    pass_time(cluster, SECOND + STEPS_MS)
    assert offsets(cluster, feed.log_id) == [2, 3]


@pytest.mark.parametrize("cleanup", ["compact", "compact,delete"])
def test_a_pause_closes_a_first_segment(cleanup):
    cluster, feed = topic_with(cleanup=cleanup, retention_ms=3_600_000)
    feed.fill(15)
    pass_time(cluster, compaction.QUIET_MS - SECOND)
    assert offsets(cluster, feed.log_id) == [*range(15)]
    pass_time(cluster, SECOND + 2 * STEPS_MS)
    assert offsets(cluster, feed.log_id) == [*range(10, 15)]


@pytest.mark.parametrize(("size", "left"), [("200", [2, 3]), ("10000", [0, 1, 2, 3])])
def test_kafkas_segment_size_closes_a_segment(size, left):
    cluster, feed = topic_with({"segment.bytes": size}, nodes=1)
    write_and_delete(feed)
    assert len(cluster.alive[0].partition(feed.log_id).log.segments) == 1, "no file for each write"
    pass_time(cluster, STEPS_MS)
    assert offsets(cluster, feed.log_id) == left


def test_kafkas_segment_size_makes_retention_by_size_exact(monkeypatch):
    monkeypatch.setattr(retention, "ROLL_BYTES_MIN", 8 * KIB)
    cluster, feed = topic_with({"segment.bytes": "14"}, TopicSettings(retention_bytes=10 * KIB))
    feed.fill(12)
    pass_time(cluster, STEPS_MS)
    assert offsets(cluster, feed.log_id) == [8, 9, 10, 11]


def test_many_partitions_do_not_wait_a_check_each_and_then_rest(monkeypatch):
    monkeypatch.setattr(check_rotation, "REPLICAS_PER_CHECK", 16)
    cluster, *feeds = topic_with({"segment.ms": "1000"}, nodes=1, partitions=30)
    (host,) = cluster.alive

    def write_and_compact():
        for feed in feeds:
            feed.put(b"key", b"old")
            feed.put(b"key", b"new")
        pass_time(cluster, 3 * STEPS_MS)
        assert {tuple(stored(host, feed.log_id)) for feed in feeds} == {(feeds[0].count - 1,)}

    write_and_compact()
    logs = [host.partition(feed.log_id).log for feed in feeds]
    before = [(log.last_index, log.segments) for log in logs]
    with monkeypatch.context() as patch:
        patch.setattr(compaction.Compaction, "_begin", lambda *_: pytest.fail("it is checked"))
        pass_time(cluster, 2 * STEPS_MS)
        assert list(host.alive.compaction.passed()) == []
    assert [(log.last_index, log.segments) for log in logs] == before
    write_and_compact()


@pytest.mark.parametrize("trouble", [*TROUBLES[1:], "none", "a later record"])
@pytest.mark.parametrize("cleanup", ["delete", "compact,delete"])
def test_nothing_that_follows_a_record_puts_off_its_retention(cleanup, trouble):
    kept_ms = 40 * SECOND
    cluster, feed = topic_with(cleanup=cleanup, retention_ms=kept_ms)
    written_ms = cluster.now_ms
    feed.put(b"old", b"1")
    pass_until(cluster, written_ms + kept_ms * 3 // 4)
    if trouble == "a later record":
        feed.put(b"new", b"1")
    else:
        disturb(cluster, feed.log_id, trouble, random.Random(1))
    pass_until(cluster, written_ms + kept_ms - SECOND)
    assert 0 in offsets(cluster, feed.log_id)
    pass_time(cluster, STEPS_MS)
    assert offsets(cluster, feed.log_id) == [*range(1, feed.count)]


@pytest.mark.parametrize("trouble", TROUBLES[::-1])
@pytest.mark.parametrize(
    ("setting", "value", "left"), [(DELETED, True, 0), (MAX_COUNT, 1, 1), (MAX_AGE_MS, 5_000, 0)]
)
def test_hidden_events_leave_the_disk(setting, value, left, trouble, monkeypatch):
    """They are too few to be worth a pass, and no process may run for a whole day."""
    day_ms, rng = 30 * SECOND, random.Random(1)
    monkeypatch.setattr(scavenging, "SEGMENT_MS", day_ms)
    monkeypatch.setattr(scavenging, "RARELY_MS", day_ms)
    store = Store()
    cluster, log_id, written_ms = store.cluster, store.log_id, store.cluster.now_ms
    finalize(cluster)
    store.append(["hidden", ANY, ids(1, 2)])
    store.append(["shown", ANY, ids(*range(3, 53))])
    store.append([SETTINGS_PREFIX + "hidden", ANY, ids(99), {setting: value}])
    pass_until(cluster, written_ms + day_ms * 3 // 4)
    assert [records(host, log_id) for host in cluster.alive] == [53] * 3
    disturb(cluster, log_id, trouble, rng)
    pass_until(cluster, written_ms + day_ms + 2 * STEPS_MS)
    assert [records(host, log_id) for host in cluster.alive] == [51 + left] * 3


@pytest.mark.parametrize("trouble", ["a follower restarts", "all restart"])
def test_events_that_expire_after_a_pass_leave_the_disk(trouble, monkeypatch):
    day_ms, age_ms = 10 * SECOND, 60 * SECOND
    monkeypatch.setattr(scavenging, "SEGMENT_MS", day_ms)
    monkeypatch.setattr(scavenging, "RARELY_MS", day_ms)
    store = Store()
    cluster, log_id, written_ms = store.cluster, store.log_id, store.cluster.now_ms
    finalize(cluster)
    store.append(["aged", ANY, ids(1, 2)])
    store.append([SETTINGS_PREFIX + "aged", ANY, ids(99), {MAX_AGE_MS: age_ms}])
    pass_until(cluster, written_ms + age_ms - 2 * SECOND)
    assert [records(host, log_id) for host in cluster.alive] == [3] * 3
    disturb(cluster, log_id, trouble, random.Random(1))
    pass_until(cluster, written_ms + age_ms + 2 * (day_ms + STEPS_MS))
    assert [records(host, log_id) for host in cluster.alive] == [1] * 3
