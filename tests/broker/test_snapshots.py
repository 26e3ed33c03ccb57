"""Snapshots are written, sent and loaded in chunks, and applied logs are cut to them."""

from __future__ import annotations

import random
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from aegis_cluster.broker.metadata.state_machine import MetadataStateMachine
from aegis_cluster.broker.reconcile import snapshot_transfer
from aegis_cluster.broker.replica import last_snapshot
from aegis_cluster.broker.replica.producers import SLICE_PRODUCERS, ProducerTable
from aegis_cluster.broker.replica.state import PartitionState
from aegis_cluster.cluster.metadata_table import SLICE_ENTRIES, MetadataTable, TableLoader
from aegis_cluster.errors import CorruptLog, NotReady, Throttled
from aegis_cluster.ids import LogId, LogIndex, Member, NodeId, RecordOffset
from aegis_cluster.limits import KIB, SNAPSHOT_CAPTURES_MAX
from aegis_cluster.storage.files.checked_file import pack_body
from aegis_cluster.storage.files.snapshot import decode_slice
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.descriptions import PartitionInfo, TopicInfo, TopicSettings
from aegis_cluster.wire.messages.peers import CopySnapshot
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import SMALL, Asked, Client, Cluster, Host, batch
from tests.broker.test_repair import holds_all, lead_with
from tests.broker.test_retention import segments, starts
from tests.planted import assert_found, fails, replacing

pytestmark = pytest.mark.timeout(300)  # heavy computation; a busy machine needs longer

FRAMES = 16
LIMITS = replace(SMALL, segment_bytes=4 * KIB, journal_bytes=64 * KIB)


@pytest.fixture
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a snapshot due after a few frames."""
    monkeypatch.setattr(last_snapshot, "SNAPSHOT_FRAMES", FRAMES)


# ---- slices


def a_table(producers: int) -> ProducerTable:
    table = ProducerTable()
    for number in range(producers):
        apply(table, number, 0, number + 1)
    return table


def apply(table: ProducerTable, producer: int, sequence: int, index: int) -> None:
    header = batch_header(batch(b"x", producer=(producer, 0, sequence)))
    table.apply(header, index=LogIndex(index), offset=RecordOffset(index), time_ms=index)


def loaded(chunks: list[list[Any]]) -> ProducerTable:
    table = ProducerTable()
    for chunk in chunks:
        table.add(chunk)
    return table


def test_slices_show_one_moment_whatever_is_applied_meanwhile() -> None:
    count = 2 * SLICE_PRODUCERS + 7
    table = a_table(count)
    before = list(table.slices())
    chunks = table.slices()
    first = next(chunks)
    for number in range(count + 5):  # all of them move on, some are new
        apply(table, number, int(number < count), count + number + 1)
    rest = list(chunks)
    assert [len(chunk) for chunk in (first, *rest)] == [SLICE_PRODUCERS, SLICE_PRODUCERS, 7]
    assert list(loaded([first, *rest]).slices()) == before
    assert list(table.slices()) != before
    again = loaded(list(table.slices()))
    assert list(again.slices()) == list(table.slices())


def test_a_table_of_any_size_is_split_into_bounded_slices() -> None:
    table, log_id = MetadataTable(), 1
    for number, count in enumerate((1, 3 * SLICE_ENTRIES + 2, 5, SLICE_ENTRIES)):
        placed = tuple(
            PartitionInfo(place, LogId(log_id + place), (Member(NodeId(1), "one"),))
            for place in range(count)
        )
        log_id += count
        table._add_topic(TopicInfo(f"topic-{number}", TopicSettings(), placed, "token"))
        table._initial_members[LogId(log_id - 1)] = (Member(NodeId(9), "nine"),)
    table.index = LogIndex(77)
    chunks = table.slices()
    loader = TableLoader()
    loader.add(next(chunks))
    before = list(table.slices())
    table._drop_topic("topic-1")
    for chunk in chunks:
        size = sum(len(topic[2]) for topic in chunk[1:]) if chunk[0] == "topics" else len(chunk)
        assert size <= SLICE_ENTRIES + 1
        loader.add(chunk)
    assert list(loader.table.slices()) == before
    for earlier in range(1, log_id):
        found = loader.table.partition_of(LogId(earlier))
        assert found is not None
        assert found[1].log_id == earlier
        assert found[0].partitions[found[1].partition] == found[1]


def test_many_small_messages_make_a_snapshot_due(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_snapshot, "TOPIC_SNAPSHOT_FRAMES", 20)
    cluster = Cluster(1)
    log_id = cluster.topic(replicas=1).partitions[0].log_id
    host = cluster.elect(log_id)
    client = Client(cluster, host)
    for number in range(30):
        assert client.stored(log_id, batch(b"%d" % number)) == number
    cluster.until(lambda: host.partition(log_id).snapshot.index >= 20, "a snapshot")


def test_malformed_slices_are_refused_and_change_nothing() -> None:
    state = PartitionState(MetadataStateMachine())
    before = list(state.slices())
    for bad in (b"", b"\xc1", pack_body([]), pack_body([3, "fold", []]), pack_body([2, "?", []])):
        loader = state.loader()
        with pytest.raises(CorruptLog):
            loader.add(bad)
    for chunk in (["table", 1], ["nodes", 1], ["?"], [], 7):
        with pytest.raises(CorruptLog):
            state.loader().add(pack_body([2, "fold", chunk]))
    assert list(state.slices()) == before


# ---- writing snapshots


@pytest.mark.usefixtures("often")
@pytest.mark.parametrize("seed", range(4))
def test_a_snapshot_written_between_appends_is_complete(seed: int) -> None:
    rng = random.Random(seed)
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    for number in range(60):
        producer = rng.randrange(1, 600)
        client.produce(log_id, batch(b"%d" % number, producer=(producer, number, 0)))
        if rng.random() < 0.5:
            cluster.settle(rng.randrange(3))
        if rng.random() < 0.2:
            cluster.tick()
    cluster.tick(20)
    expected = list(cluster.elect(log_id).partition(log_id).state.slices())
    for host in cluster.alive:
        assert host.partition(log_id).snapshot.index > 0
    for host in cluster.hosts.values():
        cluster.power_off(host, rng)
        host.start()
        assert host.partition(log_id).snapshot.index > 0, "the replica starts from its snapshot"
    for host in cluster.alive:
        cluster.until(lambda host=host: holds_all(host, cluster, log_id), "it is back")  # type: ignore[misc]
        assert list(host.partition(log_id).state.slices()) == expected


# ---- the metadata log


def churn(cluster: Cluster, count: int) -> None:
    """Fills the metadata log with commands that leave little behind."""
    for number in range(count):
        client = Client(cluster, cluster.elect())
        name = f"gone-{number % 3}"
        assert client.ask(Api.CREATE_TOPIC, [name, 1, 1, SETTINGS, f"{number}"]).code == 0
        assert client.ask(Api.DELETE_TOPIC, [name]).code == 0


SETTINGS = ["topic", None, None, "delete", "none", 1_000]


def log_bytes(host: Host) -> int:
    return sum(segment.end for segment in segments(host, 0))


def same_table(cluster: Cluster) -> bool:
    tables = [list(host.alive.table.slices()) for host in cluster.alive]
    return all(table == tables[0] for table in tables)


@pytest.mark.usefixtures("often")
def test_the_metadata_log_is_cut_to_its_snapshots_on_every_replica() -> None:
    cluster = Cluster(limits=LIMITS)
    kept = cluster.topic("kept", partitions=3)
    churn(cluster, 40)
    cluster.until(lambda: min(starts(cluster, 0)) >= 40, "the log is cut", 200)
    cluster.tick(60)
    (start,) = starts(cluster, 0)
    for host in cluster.alive:
        log = host.partition(0).log
        assert log.first_index > 1
        assert log.last_index - log.first_index < 4 * FRAMES
        assert host.partition(0).replica.log.first_index == log.first_index
    for seed, host in enumerate(cluster.hosts.values()):
        cluster.power_off(host, random.Random(seed))
        host.start()
    cluster.until(lambda: same_table(cluster), "all know the same")
    assert starts(cluster, 0) == {start}
    assert cluster.elect().alive.table.topics["kept"] == kept
    churn(cluster, 25)
    cluster.tick(60)
    assert min(starts(cluster, 0)) > start


@pytest.mark.usefixtures("often")
@pytest.mark.parametrize("power", [False, True])
def test_a_replica_behind_the_start_of_the_metadata_log_gets_a_snapshot(power: bool) -> None:
    cluster = Cluster(limits=LIMITS)
    cluster.topic("kept", replicas=2)
    host = cluster.followers()[0]
    cluster.kill(host)
    churn(cluster, 30)
    cluster.tick(60)
    leader = cluster.elect()
    assert leader.partition(0).log.first_index > 20
    host.start()
    cluster.until(lambda: holds_all(host, cluster, 0), "it has caught up")
    if power:
        cluster.power_off(host, random.Random(1))
        host.start()
        cluster.until(lambda: holds_all(host, cluster, 0), "after a restart as well")
    lead_with(cluster, host, 0)
    assert "kept" in host.alive.table.topics
    churn(cluster, 3)


@pytest.mark.usefixtures("often")
def test_readers_behind_the_start_of_the_metadata_log_get_a_snapshot() -> None:
    """The second shards and the fourth node hold no replica of the metadata."""
    cluster = Cluster(4, shards=2, limits=LIMITS)
    cluster.registered()
    cluster.topic("kept")
    sleepers = [cluster.host(4, 0), cluster.host(4, 1)]
    for host in sleepers:
        cluster.kill(host)
    churn(cluster, 30)
    cluster.tick(60)
    assert min(host.partition(0).log_start_offset for host in cluster.alive if not host.key.shard)
    for host in sleepers:
        host.start()
    cluster.until(lambda: same_table(cluster), "all know the same")
    late = Cluster.host(cluster, 2, 1)
    cluster.kill(late)
    late.start()
    churn(cluster, 2)
    cluster.until(lambda: same_table(cluster), "and go on from there")


# ---- sending snapshots


def chunks_of(cluster: Cluster, host: Host, log_id: int) -> list[bytes]:
    """Return all chunks of a snapshot. All but the first are requested twice."""
    server = host.alive.snapshot_server
    found: list[bytes] = []
    capture = 0
    while True:
        asked: Any = Asked(log_id, capture, len(found), False)
        for _ in range(2 if capture else 1):
            server.handle(asked, CopySnapshot(*asked.fields))
        answers = asked.answers
        assert all(answer == answers[0] for answer in answers), (
            "a repeated request gets the same piece"
        )
        (capture, is_last, _), (chunk,) = answers[0]
        found.append(chunk)
        if is_last:
            return found


def fill_producers(cluster: Cluster, log_id: int, count: int) -> None:
    client = Client(cluster, cluster.elect(log_id))
    for number in range(count):
        client.produce(log_id, batch(b"x" * 400, producer=(number + 1, 0, 0)))
        if number % 20 == 0:
            cluster.settle()
    cluster.tick(3)


def test_a_sender_repeats_a_chunk_and_refuses_to_skip_one() -> None:
    cluster = Cluster(1)
    log_id = cluster.topic(replicas=1).partitions[0].log_id
    fill_producers(cluster, log_id, 2 * SLICE_PRODUCERS + 1)
    host = cluster.elect(log_id)
    found = chunks_of(cluster, host, log_id)
    assert len(found) == 1 + 3
    state = PartitionState()
    loader = state.loader()
    for number, chunk in enumerate(found[1:]):
        loader.add(decode_slice(chunk, LogId(log_id), number))
    loader.finish()
    assert list(state.slices()) == list(host.partition(log_id).state.slices())
    server = host.alive.snapshot_server
    number = server._count
    for chunk_number in (0, 1, 2, 4, 99):
        with pytest.raises(NotReady, match="out of order"):
            server.handle(Asked(), CopySnapshot(log_id, number, chunk_number, False))
    cluster.tick(250)
    with pytest.raises(NotReady, match="no longer available"):
        server.handle(Asked(), CopySnapshot(log_id, number, 3, False))


def check_a_giver_that_starts_anew() -> None:
    """A restarted sender gives captures other numbers, so receivers of an older one start over."""
    cluster = Cluster(1)
    log_id = LogId(cluster.topic(replicas=1).partitions[0].log_id)
    fill_producers(cluster, log_id, 2 * SLICE_PRODUCERS + 1)
    host = cluster.elect(log_id)

    def ask(capture: int, chunk: int) -> int:
        asked: Any = Asked(log_id, capture, chunk, False)
        host.alive.snapshot_server.handle(asked, CopySnapshot(*asked.fields))
        return int(asked.answers[0][0][0])

    mine = ask(0, 0)
    assert ask(mine, 1) == mine
    cluster.kill(host)
    host.start()
    cluster.elect(log_id)
    fill_producers(cluster, log_id, SLICE_PRODUCERS)
    theirs = ask(0, 0)
    ask(theirs, 1)
    with pytest.raises(NotReady, match="no longer available"):
        ask(mine, 2)
    assert ask(theirs, 2) == theirs


def test_a_restarted_sender_does_not_continue_an_older_snapshot() -> None:
    mistake = replacing(snapshot_transfer, "zlib", SimpleNamespace(crc32=lambda _: 0))
    assert_found(
        mistake, fails(check_a_giver_that_starts_anew, pytest.fail.Exception, match="DID NOT RAISE")
    )


def test_the_number_of_snapshots_sent_at_once_is_limited() -> None:
    cluster = Cluster(1)
    log_id = LogId(cluster.topic(replicas=1).partitions[0].log_id)
    server = cluster.elect(log_id).alive.snapshot_server
    first: Any = Asked(log_id, 0, 0, False)
    for _ in range(SNAPSHOT_CAPTURES_MAX):
        server.handle(first, CopySnapshot(*first.fields))
    with pytest.raises(Throttled):
        server.handle(first, CopySnapshot(*first.fields))
    cluster.tick(250)
    server.handle(first, CopySnapshot(*first.fields))


@pytest.mark.parametrize("seed", range(6))
def test_a_follower_behind_the_log_gets_a_snapshot_despite_faults(seed: int) -> None:
    """Links break and processes die between any two chunks, while others continue to write."""
    rng = random.Random(seed)
    cluster = Cluster(limits=replace(SMALL, segment_bytes=16 * KIB))
    settings = TopicSettings(retention_bytes=20_000)
    log_id = cluster.topic(settings=settings).partitions[0].log_id
    host = cluster.followers(log_id)[0]
    cluster.kill(host)
    fill_producers(cluster, log_id, 3 * SLICE_PRODUCERS)
    leader = cluster.elect(log_id)
    cluster.until(lambda: leader.partition(log_id).log.first_index > 1, "the log is cut")
    host.start()
    for number in range(12):
        for _ in range(rng.randrange(1, 6)):
            cluster._connect()
            for _ in range(min(len(cluster._queue), rng.randrange(1, 8))):
                cluster._queue.popleft()()
            for running_host in cluster.alive:
                running_host.move()
        what = rng.random()
        if what < 0.3:
            cluster.isolate(host.key.node)
            cluster.tick()
            cluster.heal()
        elif what < 0.5:
            cluster.kill(host)
            host.start()
        elif what < 0.6:
            cluster.power_off(host, rng)
            host.start()
        elif what < 0.7 and cluster.leader(log_id) not in (None, host):
            other = cluster.elect(log_id)
            cluster.kill(other)
            other.start()
        else:
            cluster.tick(rng.randrange(3))
        if (leads := cluster.leader(log_id)) is not None:
            Client(cluster, leads).produce(log_id, batch(b"y", producer=(5_000 + number, 0, 0)))
    cluster.until(lambda: holds_all(host, cluster, log_id), "it has caught up", 1_000)
    lead_with(cluster, host, log_id)
    answer = Client(cluster, host).stored(log_id, batch(b"x" * 400, producer=(600, 0, 0)))
    assert answer == 599, "it knows producers from the snapshot alone"


def test_a_snapshot_chunk_that_was_damaged_in_transit_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster(limits=replace(SMALL, segment_bytes=16 * KIB))
    settings = TopicSettings(retention_bytes=20_000)
    log_id = cluster.topic(settings=settings).partitions[0].log_id
    host = cluster.followers(log_id)[0]
    cluster.kill(host)
    fill_producers(cluster, log_id, SLICE_PRODUCERS + 1)
    leader = cluster.elect(log_id)
    cluster.until(lambda: leader.partition(log_id).log.first_index > 1, "the log is cut")
    server = leader.alive.snapshot_server
    right = server._answer
    harmed: list[int] = []

    def wrong(number: Any, capture: int, chunk: int, exchange: Any) -> None:
        def spoil(fields: list[Any], parts: list[Any]) -> None:
            if chunk == 1 and not harmed:
                harmed.append(chunk)
                parts = [parts[0][:-1] + bytes([parts[0][-1] ^ 1])]
            exchange.reply(fields, parts)

        right(number, capture, chunk, SimpleNamespace(reply=spoil))

    monkeypatch.setattr(server, "_answer", wrong)
    host.start()
    cluster.until(lambda: holds_all(host, cluster, log_id), "a second one comes in whole", 1_000)
    assert harmed


def test_an_idle_shard_waits_for_no_tick_between_the_slices_of_a_snapshot(monkeypatch) -> None:
    monkeypatch.setattr("aegis_cluster.broker.replica.producers.SLICE_PRODUCERS", 1)
    cluster = Cluster(1)
    log_id, host = cluster.topic(replicas=1).partitions[0].log_id, cluster.host(1)
    client, partition = Client(cluster, host), host.partition(log_id)
    for producer in range(200):
        client.stored(log_id, batch(b"x", producer=(producer, 0, 0)))
    cluster.tick()
    partition.want_snapshot()
    host.alive.turn(cluster.now_ms)
    while host.alive.has_more_to_do:
        host.alive.turn(cluster.now_ms)
    cluster.tick()
    assert partition.snapshot.index == partition.applied
