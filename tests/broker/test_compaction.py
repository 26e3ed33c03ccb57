"""Each replica keeps the latest record of each key. Tombstones stay while a replica needs them."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.broker import machine_clock
from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.ids import LogIndex
from aegis_cluster.storage.compaction.replaced import temporary_paths
from aegis_cluster.wire.batch import decode_batch, encode_batch
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.protocol import Api
from tests.broker import harness
from tests.broker.harness import SMALL, Client, Cluster, Host
from tests.broker.test_finalizing import finalize
from tests.broker.test_repair import holds_all, lead_with
from tests.broker.test_retention import holds_there

if TYPE_CHECKING:
    from collections.abc import Callable

COMPACTED = TopicSettings(cleanup="compact", tombstone_retention_ms=60_000)
VALUE = bytes(3_000)
KEYS = 5


class Feed:
    """An idempotent producer of keyed values, which knows what a reader should end with."""

    def __init__(self, cluster: Cluster, log_id: int) -> None:
        self.cluster = cluster
        self.log_id = log_id
        self.count = 0
        self.wanted: dict[bytes, bytes] = {}

    def put(self, key: bytes, value: bytes | None) -> None:
        data = encode_batch(
            [(1_000 + self.count, key, value, [])],
            producer_id=7,
            producer_epoch=0,
            base_sequence=self.count,
        )
        client = Client(self.cluster, self.cluster.elect(self.log_id))
        assert client.stored(self.log_id, data) == self.count
        self.count += 1
        if value is None:
            self.wanted.pop(key, None)
        else:
            self.wanted[key] = value

    def fill(self, count: int) -> None:
        for number in range(count):
            self.put(b"key-%d" % (number % KEYS), b"%d" % self.count + VALUE)


def stored(host: Host, log_id: int) -> dict[int, tuple[bytes | None, bytes | None]]:
    """Return key and value by offset from the files of one replica."""
    host.alive.store.rounds.write_behind()
    log = host.partition(log_id).log
    found: dict[int, tuple[bytes | None, bytes | None]] = {}
    index = log.first_index
    while index <= log.last_index:
        read = log.plan_read(index, log.last_index, 100_000).read()
        for position, header in iter_frames(read.data):
            if header.kind is FrameKind.DATA:
                for record in decode_batch(frame_payload(read.data, header, position)):
                    found[record.offset] = (record.key, record.value)
        index = LogIndex(read.last + 1)
    return found


def values(host: Host, log_id: int) -> dict[bytes | None, bytes]:
    ends = dict(stored(host, log_id).values())
    return {key: value for key, value in ends.items() if value is not None}


def has_compacted(host: Host, log_id: int) -> bool:
    """Whether all closed segments are compacted."""
    partition = host.partition(log_id)
    report = host.alive.compaction.report(partition)
    closed = partition.log.segments[-1].header.before.offset
    return report is not None and report["compacted_to"] == closed


def all_have(
    cluster: Cluster, log_id: int, test: Callable[[Host, int], bool] = has_compacted
) -> Callable[[], bool]:
    return lambda: all(test(host, log_id) for host in cluster.alive)


def settled(cluster: Cluster, log_id: int) -> Callable[[], bool]:
    return lambda: all(holds_all(host, cluster, log_id) for host in cluster.alive)


def size(host: Host, log_id: int) -> int:
    return sum(segment.end for segment in host.partition(log_id).log.segments)


def test_every_replica_keeps_the_latest_record_of_each_key() -> None:
    cluster = Cluster()
    log_id = cluster.topic(settings=COMPACTED).partitions[0].log_id
    feed = Feed(cluster, log_id)
    feed.fill(120)
    before = stored(cluster.alive[0], log_id)
    cluster.until(all_have(cluster, log_id), "all replicas compact")
    for host in cluster.alive:
        now = stored(host, log_id)
        assert now.items() <= before.items(), "remaining records keep their offset and content"
        assert values(host, log_id) == feed.wanted
        closed = host.partition(log_id).log.segments[-1].header.before.offset
        assert len([at for at in now if at < closed]) == KEYS
        assert size(host, log_id) < 120 * len(VALUE) // 2
        report = host.alive.compaction.report(host.partition(log_id))
        assert report is not None
        assert report["saved_bytes"] > 60 * len(VALUE)
    client = Client(cluster, cluster.elect(log_id))
    (result,) = client.ask(Api.FETCH, [0, [[log_id, 3, 1_000_000]]]).fields[0]
    assert result[:3] == [0, 120, 0], "a fetch at a deleted offset continues at the next record"
    # A replica that restarts, is rebuilt or leads next has the same values.
    for seed, host in enumerate(cluster.hosts.values()):
        cluster.power_off(host, random.Random(seed))
        host.start()
        cluster.until(lambda host=host: holds_all(host, cluster, log_id), "it is back")  # type: ignore[misc]
        lead_with(cluster, host, log_id)
        assert values(host, log_id) == feed.wanted
    feed.put(b"key-0", b"new")
    host = cluster.followers(log_id)[0]
    cluster.wipe(host.key.node)
    host.start()
    cluster.until(lambda: holds_there(host, cluster, log_id), "a new member gets the rest", 2_000)
    assert values(host, log_id) == feed.wanted


def slowly_written(configs: dict[str, str], count: int = 6) -> tuple[Cluster, int]:
    """Return a topic with Kafka's configs, to which one key was written every two seconds."""
    cluster = Cluster()
    finalize(cluster)
    settings = replace(COMPACTED, kafka_configs=tuple(sorted(configs.items())))
    log_id = cluster.topic(settings=settings).partitions[0].log_id
    feed = Feed(cluster, log_id)
    for number in range(count):
        feed.put(b"key", b"%d" % number)
        pass_time(cluster, 2_000)
    return cluster, log_id


def pass_time(cluster: Cluster, ms: int) -> None:
    end_ms = cluster.now_ms + ms
    cluster.until(lambda: cluster.now_ms >= end_ms, "time passes", ms)


@pytest.mark.parametrize("name", ["segment.ms", "max.compaction.lag.ms"])
def test_kafkas_configs_have_a_small_topic_compacted_soon(name: str) -> None:
    cluster, log_id = slowly_written({name: "100"})
    pass_time(cluster, 3 * compaction.EVERY_MS)
    for host in cluster.alive:
        assert len(stored(host, log_id)) < 6
        assert values(host, log_id) == {b"key": b"5"}


@pytest.mark.parametrize(
    ("more", "is_compacted"),
    [
        ({}, False),
        ({"min.cleanable.dirty.ratio": "0.001"}, True),
        ({"max.compaction.lag.ms": "1000"}, True),
    ],
)
def test_kafkas_configs_have_a_small_change_of_a_large_topic_compacted(
    more: dict[str, str], is_compacted: bool
) -> None:
    cluster, log_id = slowly_written({"segment.ms": "100", **more}, count=0)
    feed = Feed(cluster, log_id)
    for key in (b"large", b"small", b"small", b"last"):
        feed.put(key, VALUE * 5 if key == b"large" else b"1")
        pass_time(cluster, 3 * compaction.EVERY_MS)
    assert list(stored(cluster.alive[0], log_id)) == ([0, 2, 3] if is_compacted else [0, 1, 2, 3])


def test_records_are_not_compacted_before_kafkas_least_lag_is_over() -> None:
    cluster, log_id = slowly_written({"segment.ms": "100", "min.compaction.lag.ms": "30000"})
    pass_time(cluster, 15_000)
    for host in cluster.alive:
        assert len(stored(host, log_id)) == 6
        assert host.alive.compaction.report(host.partition(log_id)) is None, "no pass was in vain"
    pass_time(cluster, 25_000)
    for host in cluster.alive:
        assert len(stored(host, log_id)) < 6
        assert values(host, log_id) == {b"key": b"5"}


@pytest.mark.parametrize("text", ["soon", "nan", "-1", "1e999", "604800000"])
def test_a_segment_time_that_is_long_or_makes_no_sense_changes_nothing(text: str) -> None:
    cluster, log_id = slowly_written({"segment.ms": text}, count=2)
    assert cluster.alive[0].partition(log_id).log.roll_ms == compaction.SEGMENT_MS


def test_the_number_of_short_segments_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "SHORT_SEGMENTS_MAX", 3)
    cluster, log_id = slowly_written({"segment.ms": "100", "min.compaction.lag.ms": "60000"})
    assert [len(host.partition(log_id).log.segments) for host in cluster.alive] == [3] * 3


def test_a_tombstone_stays_until_the_last_replica_has_it() -> None:
    """A replica that was away still has the old value and would bring it back."""
    cluster = Cluster()
    log_id = cluster.topic(settings=COMPACTED).partitions[0].log_id
    feed = Feed(cluster, log_id)
    feed.put(b"gone", b"an old value")
    feed.fill(40)
    cluster.until(settled(cluster, log_id), "all have the old value")
    away = cluster.followers(log_id)[0]
    cluster.kill(away)
    feed.put(b"gone", None)
    tombstone = feed.count - 1
    feed.fill(60)
    cluster.until(all_have(cluster, log_id), "the others compact")
    cluster.now_ms += 61_000
    feed.fill(60)
    cluster.until(all_have(cluster, log_id), "and again, when its time has come")
    assert all(tombstone in stored(host, log_id) for host in cluster.alive)
    away.start()
    cluster.until(settled(cluster, log_id), "it is back", 2_000)
    assert b"gone" not in values(away, log_id)
    leader = cluster.elect(log_id)
    cluster.now_ms += 61_000
    cluster.until(
        lambda: tombstone not in stored(cluster.elect(log_id), log_id), "now it goes", 2_000
    )
    assert cluster.elect(log_id) is leader
    for host in list(cluster.hosts.values()):
        cluster.until(all_have(cluster, log_id), "all compact")
        lead_with(cluster, host, log_id)
        assert values(host, log_id) == feed.wanted


def test_a_wrong_clock_deletes_no_tombstone(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise lagging readers would keep the old value for ever."""
    monkeypatch.setattr(machine_clock, "DOUBT_TIMEOUT_MS", 1_000)
    cluster = Cluster()
    log_id = cluster.topic(settings=COMPACTED).partitions[0].log_id
    feed = Feed(cluster, log_id)
    feed.put(b"gone", b"an old value")
    feed.put(b"gone", None)
    for wrong_ms in (0, 8 * 86_400_000, -8 * 86_400_000):
        for host in cluster.alive:
            host.wall_offset_ms = wrong_ms
        cluster.tick(50)
        feed.fill(60)
        cluster.until(all_have(cluster, log_id), "all compact")
        assert all(1 in stored(host, log_id) for host in cluster.alive)
    cluster.now_ms += 81_000
    cluster.until(lambda: 1 not in stored(cluster.elect(log_id), log_id), "now it goes", 2_000)


def test_a_compacted_topic_deletes_old_records_only_if_its_cleanup_says_so() -> None:
    cluster = Cluster(limits=replace(SMALL, segment_bytes=16_384))
    kept = cluster.topic("kept", settings=replace(COMPACTED, retention_ms=60_000))
    both = replace(COMPACTED, cleanup="compact,delete", retention_ms=60_000)
    deleted = cluster.topic("deleted", settings=both)
    feeds = [Feed(cluster, info.partitions[0].log_id) for info in (kept, deleted)]
    for feed in feeds:
        feed.fill(20)
    cluster.now_ms += 61_000
    cluster.tick(60)
    leader = cluster.elect(feeds[1].log_id)
    cluster.until(lambda: leader.partition(feeds[1].log_id).log_start_offset == 20, "all is old")
    assert all(host.partition(feeds[0].log_id).log_start_offset == 0 for host in cluster.alive)


@pytest.mark.parametrize("seed", range(2))
def test_compaction_loses_nothing_and_restores_nothing_during_faults(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes lose power, stay away, are wiped and change leaders while all of them compact."""
    monkeypatch.setattr(compaction, "WAITED_MS", 1_000)
    rng = random.Random(seed)
    cluster = Cluster(limits=replace(SMALL, segment_bytes=8_192), seed=seed)
    settings = replace(COMPACTED, tombstone_retention_ms=4_000)
    log_id = cluster.topic(settings=settings).partitions[0].log_id
    feed = Feed(cluster, log_id)
    away: Host | None = None
    for _ in range(18):
        for _ in range(rng.randrange(12)):
            key = b"key-%d" % rng.randrange(12)
            feed.put(key, None if rng.random() < 0.3 else b"%d" % feed.count + bytes(900))
        cluster.now_ms += rng.choice((0, 0, 5_000))
        cluster.tick(rng.randrange(60))
        trouble = rng.choice(("cut", "kill", "wipe", "lead", "calm"))
        if away is not None:
            away.start()
            cluster.until(lambda host=away: holds_there(host, cluster, log_id), "back", 2_000)  # type: ignore[misc]
            away = None
        elif trouble == "lead":
            lead_with(cluster, rng.choice(cluster.alive), log_id)
        elif trouble != "calm":
            away = rng.choice(cluster.followers(log_id)) if trouble == "wipe" else None
            away = away or rng.choice(cluster.alive)
            if trouble == "cut":
                cluster.power_off(away, rng)
            elif trouble == "kill":
                cluster.kill(away)
            else:
                cluster.wipe(away.key.node)
        for host in cluster.alive:
            if holds_there(host, cluster, log_id):
                assert values(host, log_id) == feed.wanted
    if away is not None:
        away.start()
    cluster.until(settled(cluster, log_id), "all are back", 2_000)
    for host in list(cluster.hosts.values()):
        lead_with(cluster, host, log_id)
        cluster.until(all_have(cluster, log_id), "all compact", 2_000)
        cluster.now_ms += 5_000
        cluster.tick(100)
        assert values(host, log_id) == feed.wanted


def test_a_table_is_compacted_with_less_space_than_a_copy_of_it_takes(monkeypatch) -> None:
    cluster = Cluster(nodes=1)
    log_id = cluster.topic(settings=COMPACTED, replicas=1).partitions[0].log_id
    feed, (host,) = Feed(cluster, log_id), cluster.alive
    for number in range(130):
        feed.put(b"%d" % number, VALUE)
    cluster.until(all_have(cluster, log_id), "the first pass")
    monkeypatch.setattr(compaction.Compaction, "_usable_space", lambda *_: 2 * SMALL.segment_bytes)
    monkeypatch.setattr(compaction, "WAITED_MS", 0)
    for number in (*range(0, 130, 10), *range(130, 160)):  # every old segment changes
        feed.put(b"%d" % number, b"new" + VALUE)
    cluster.until(all_have(cluster, log_id), "passes with little room")
    assert values(host, log_id) == feed.wanted
    assert len(stored(host, log_id)) == len(feed.wanted)


def test_the_files_of_a_pass_whose_process_was_killed_are_deleted(monkeypatch) -> None:
    cluster, left = Cluster(nodes=1), []
    log_id = cluster.topic(settings=COMPACTED, replicas=1).partitions[0].log_id
    (host,) = cluster.alive

    def killed(store, job):
        left.extend(temporary_paths(job))
        for path in left:
            host.disk.open(path, create=True).close()

    monkeypatch.setattr(harness, "compact_here", killed)
    Feed(cluster, log_id).fill(30)
    cluster.until(lambda: left and not any(map(host.disk.exists, left)), "they are deleted")
