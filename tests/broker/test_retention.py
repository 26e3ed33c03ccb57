"""Old segments are deleted on every replica, by append time or size. The log start never falls."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from aegis_cluster.errors import OffsetOutOfRange
from aegis_cluster.ids import LogIndex, Term
from aegis_cluster.raft.messages import AppendRequest, Envelope
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, Host, batch
from tests.broker.test_repair import holds_all, lead_with

if TYPE_CHECKING:
    import pytest

    from aegis_cluster.storage.log.segment import Segment

VALUE = bytes(4_000)


def starts(cluster: Cluster, log_id: int) -> set[int]:
    return {host.partition(log_id).log_start_offset for host in cluster.alive}


def fill(cluster: Cluster, log_id: int, count: int, data: bytes | None = None) -> None:
    client = Client(cluster, cluster.elect(log_id))
    for _ in range(count):
        client.stored(log_id, data or batch(VALUE))


def segments(host: Host, log_id: int) -> tuple[Segment, ...]:
    return host.partition(log_id).log.segments


def test_retention_by_size_deletes_whole_segments_on_every_replica() -> None:
    cluster = Cluster()
    info = cluster.topic(settings=TopicSettings(retention_bytes=150_000))
    log_id = info.partitions[0].log_id
    fill(cluster, log_id, 30)
    cluster.tick(40)
    assert starts(cluster, log_id) == {0}, "the log is within its limit"
    fill(cluster, log_id, 90)
    cluster.until(lambda: starts(cluster, log_id) not in ({0}, set()), "the start moves")
    cluster.tick(60)
    (start,) = starts(cluster, log_id)
    assert start > 0
    for host in cluster.alive:
        kept = sum(segment.end for segment in segments(host, log_id))
        assert 150_000 <= kept <= 150_000 + 2 * 64 * 1024
        directory = host.partition(log_id).log.directory
        files = [name for name in host.disk.list_dir(directory) if name.endswith(".log")]
        assert len(files) == len(segments(host, log_id))
        assert (
            host.partition(log_id).replica.log.first_index == segments(host, log_id)[0].base_index
        )
    client = Client(cluster, cluster.elect(log_id))
    (result,) = client.ask(Api.FETCH, [0, [[log_id, start - 1, 1_000]]]).fields[0]
    assert isinstance(error_from_reply(result[0], result[1:]), OffsetOutOfRange)
    (result,) = client.ask(Api.FETCH, [0, [[log_id, start, 1_000]]]).fields[0]
    assert result[:3] == [0, 120, start]
    for seed, host in enumerate(cluster.hosts.values()):  # power loss, one after the other
        cluster.power_off(host, random.Random(seed))
        host.start()
        cluster.until(lambda host=host: holds_all(host, cluster, log_id), "it is back")  # type: ignore[misc]
        lead_with(cluster, host, log_id)
        assert host.partition(log_id).log_start_offset == start
    host = cluster.followers(log_id)[0]
    cluster.wipe(host.key.node)
    host.start()
    cluster.until(lambda: holds_there(host, cluster, log_id), "a new member gets the rest", 2_000)
    assert host.partition(log_id).log_start_offset == start


def test_entries_deleted_before_they_are_sent_are_skipped() -> None:
    """Raft names entries in one step, and the log may be cut before the next step sends them."""
    cluster = Cluster()
    log_id = cluster.topic(settings=TopicSettings(retention_bytes=1_000)).partitions[0].log_id
    fill(cluster, log_id, 60)
    cluster.until(lambda: starts(cluster, log_id) not in ({0}, set()), "the start moves")
    leader = cluster.elect(log_id)
    replica = leader.partition(log_id).replica
    to = next(member for member in replica.membership.voters if member != replica.me)
    message = AppendRequest(
        term=replica.term,
        prev_index=LogIndex(0),
        prev_term=Term(0),
        commit_index=replica.commit_index,
        acknowledged=LogIndex(0),
        last_index=LogIndex(1),
    )
    leader.partition(log_id).sending.send_all((Envelope(to, message),))
    client = Client(cluster, leader)
    client.stored(log_id, batch(VALUE))
    cluster.until(lambda: all(holds_all(h, cluster, log_id) for h in cluster.alive), "all go on")


def test_frames_deleted_before_a_fetch_has_read_them_are_left_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The client learns the new log start from its next fetch."""
    cluster = Cluster()
    log_id = cluster.topic(settings=TopicSettings(retention_bytes=300_000)).partitions[0].log_id
    fill(cluster, log_id, 100)
    leader = cluster.elect(log_id)
    client, partition = Client(cluster, leader), leader.partition(log_id)
    start, held = partition.log_start_offset, []
    with monkeypatch.context() as slow:
        slow.setattr(leader.transport, "run_in_thread", lambda *read: held.append(read))
        number = client.send(Api.FETCH, [0, [[log_id, start, 1_000]]])
        cluster.settle()
    ((job, done),) = held
    fill(cluster, log_id, 60)
    cluster.until(lambda: segments(leader, log_id)[0].header.before.offset > start, "they go")
    done(job())
    reply = client.reply(number)
    assert reply is not None
    assert reply.fields[0][0][0] == 0
    assert reply.parts == [b""]
    (result,) = client.ask(Api.FETCH, [0, [[log_id, start, 1_000]]]).fields[0]
    error = error_from_reply(result[0], result[1:])
    assert isinstance(error, OffsetOutOfRange)
    assert error.details["log_start"] == partition.log_start_offset


def holds_there(host: Host, cluster: Cluster, log_id: int) -> bool:
    return log_id in host.alive.manager.partitions and holds_all(host, cluster, log_id)


def test_retention_by_time_uses_append_times_and_not_record_times() -> None:
    cluster = Cluster()
    settings = TopicSettings(retention_ms=60_000)
    log_id = cluster.topic(settings=settings).partitions[0].log_id
    far = 4_000_000_000_000
    for time_ms in (1, far):
        fill(cluster, log_id, 40, encode_batch([(time_ms, None, VALUE, [])]))
        cluster.tick(50)
    assert starts(cluster, log_id) == {0}, "all records were appended recently"
    cluster.now_ms += 61_000
    cluster.tick(50)
    cluster.until(lambda: starts(cluster, log_id) != {0}, "they are old by now")
    cluster.tick(50)
    (start,) = starts(cluster, log_id)
    assert start == 80, "the active segment is deleted too"
    assert all(len(segments(host, log_id)) == 1 for host in cluster.alive)
    fill(cluster, log_id, 1)
    client = Client(cluster, cluster.elect(log_id))
    assert client.ask(Api.LIST_OFFSETS, [[log_id]]).fields == [[[0, 80, 81, 81]]]


def test_a_rarely_written_partition_also_deletes_old_records() -> None:
    """Its only segment would otherwise take years to fill."""
    cluster = Cluster()
    settings = TopicSettings(retention_ms=60_000)
    log_id = cluster.topic(settings=settings).partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    times = []
    for number in range(40):
        client = Client(cluster, cluster.elect(log_id))
        assert client.stored(log_id, batch(b"%d" % number, producer=(7, 0, number))) == number
        times.append(cluster.now_ms)
        cluster.now_ms += 5_000
        cluster.tick(6)
        (start,) = starts(cluster, log_id)
        if start:
            assert times[start - 1] < cluster.now_ms - 60_000, "only older records are deleted"
        oldest = cluster.now_ms - times[start]
        assert oldest <= 60_000 + 60_000 // 4 + 10_000, "older records are deleted soon"
    assert start > 20
    for host in cluster.alive:
        assert len(segments(host, log_id)) <= 8
    cluster.now_ms += 61_000
    cluster.until(lambda: starts(cluster, log_id) == {40}, "nobody writes: everything goes")
    cluster.until(
        lambda: all(len(segments(host, log_id)) == 1 for host in cluster.alive), "the files too"
    )
    ends = {host.partition(log_id).log.last_index for host in cluster.alive}
    cluster.now_ms += 200_000
    cluster.tick(60)
    assert {host.partition(log_id).log.last_index for host in cluster.alive} == ends, (
        "nothing more is written"
    )
    for seed, host in enumerate(cluster.hosts.values()):
        cluster.power_off(host, random.Random(seed))
        host.start()
    client = Client(cluster, cluster.elect(log_id))
    number = client.produce(log_id, batch(b"39", producer=(7, 0, 39)))
    cluster.until(lambda: client.reply(number) is not None, "an answer")
    outcome = client.outcome(number)
    assert isinstance(outcome, tuple)
    assert outcome[0] == 39, "a repeat is recognized although its record is deleted"
    assert client.stored(log_id, batch(b"40", producer=(7, 0, 40))) == 40
    assert starts(cluster, log_id) == {40}
