"""Wrong, disagreeing and jumping clocks affect nothing but timestamps."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.machine_clock import DOUBT_TIMEOUT_MS
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.frame import FrameKind, iter_frames
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import WALL_MS, Client, Cluster
from tests.broker.test_repair import lead_with

if TYPE_CHECKING:
    from tests.broker.harness import Host

DAY_MS = 86_400_000
WEEK_MS = 7 * DAY_MS
OFFSETS = (2 * DAY_MS, -2 * DAY_MS, 0)
VALUE = bytes(4_000)
COUNT = 40


def record(number: int) -> bytes:
    """Encodes a record with a correct timestamp, one second after the previous record's."""
    rows: list[Any] = [(WALL_MS + 1_000 * number, None, b"%d" % number + VALUE, [])]
    return encode_batch(rows)


def append_times(host: Host, log_id: int) -> list[int]:
    log = host.partition(log_id).log
    frames = log.read_range(log.first_index, log.last_index, 1 << 30).data
    return [header.time_ms for _, header in iter_frames(frames) if header.kind is FrameKind.DATA]


def at_time(client: Client, log_id: int, time_ms: int) -> int | None:
    (result,) = client.ask(Api.LIST_OFFSETS, [[log_id], time_ms]).fields[0]
    assert result[0] == 0
    found: int | None = result[4]
    return found


def test_nodes_with_clocks_two_days_apart_lose_nothing_and_keep_append_times_in_order() -> None:
    """Leadership moves between clocks that disagree and jump, under the default retention."""
    cluster = Cluster(3)
    for host, offset in zip(cluster.hosts.values(), OFFSETS, strict=True):
        host.wall_offset_ms = offset
    (placed,) = cluster.topic(settings=TopicSettings(retention_ms=WEEK_MS)).partitions
    log_id = placed.log_id
    rng = random.Random(1)
    written = 0
    terms = 0
    for turn in range(9):
        leader = list(cluster.hosts.values())[turn % 3]
        lead_with(cluster, leader, log_id)
        client = Client(cluster, leader)
        for _ in range(5):
            leader.wall_offset_ms = rng.choice(OFFSETS)
            assert client.stored(log_id, record(written)) == written
            written += 1
        before = leader.partition(log_id).replica.term
        for host in cluster.alive:  # clocks jump back and forth while time passes
            host.wall_offset_ms = rng.choice(OFFSETS)
        cluster.tick(40)
        assert leader.partition(log_id).replica.term == before, "a jumping clock causes no election"
        assert before >= terms
        terms = before
    for host in cluster.alive:
        assert host.partition(log_id).log_start_offset == 0, "nothing is a week old"
        times = append_times(host, log_id)
        assert len(times) == written
        assert times == sorted(times), "append times never go back"
    client = Client(cluster, cluster.elect(log_id))
    values = client.read(log_id)
    assert values == [b"%d" % number + VALUE for number in range(written)]
    for number in (0, 7, written - 1):
        assert at_time(client, log_id, WALL_MS + 1_000 * number) == number, (
            "the writers' timestamps count"
        )
    assert at_time(client, log_id, WALL_MS + 1_000 * written) is None


def starts(cluster: Cluster, log_id: int) -> set[int]:
    return {host.partition(log_id).log_start_offset for host in cluster.alive}


def pass_by(cluster: Cluster, ms: int) -> None:
    """Lets time pass in steps, so that every node looks at its clock."""
    for _ in range(5):
        cluster.now_ms += ms // 5
        cluster.tick(25)


def weekly(cluster: Cluster, replicas: int = 3) -> tuple[int, Client]:
    """Creates a topic with a retention of one week and several segments of records."""
    settings = TopicSettings(retention_ms=WEEK_MS)
    (placed,) = cluster.topic(replicas=replicas, settings=settings).partitions
    client = Client(cluster, cluster.elect(placed.log_id))
    for number in range(COUNT):
        client.stored(placed.log_id, record(number))
    assert len(client.host.partition(placed.log_id).log.segments) > 2
    return placed.log_id, client


@pytest.mark.parametrize("wrong_ms", [8 * DAY_MS, -8 * DAY_MS, 20_000 * DAY_MS])
@pytest.mark.parametrize("for_good", [False, True])
def test_one_wrong_clock_neither_deletes_records_early_nor_keeps_them_for_ever(
    wrong_ms: int, for_good: bool
) -> None:
    cluster = Cluster()
    log_id, client = weekly(cluster)
    client.host.wall_offset_ms = wrong_ms
    pass_by(cluster, 3_000)
    client.stored(log_id, record(COUNT))
    if for_good:
        pass_by(cluster, 2 * DOUBT_TIMEOUT_MS)
        client.stored(log_id, record(COUNT + 1))
    else:
        client.host.wall_offset_ms = 0
        assert abs(append_times(client.host, log_id)[-1] - WALL_MS - cluster.now_ms) < 10_000
    pass_by(cluster, 6 * DAY_MS)
    assert starts(cluster, log_id) == {0}, "nothing is a week old"
    end = client.host.partition(log_id).high_watermark
    pass_by(cluster, 4 * DAY_MS)  # a log clock that is ahead runs slower
    assert starts(cluster, log_id) == {end}, "all records are a week old"


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("nodes", [1, 3])
def test_records_written_before_a_boot_clock_is_corrected_keep_their_retention(
    nodes: int, restarts: bool
) -> None:
    cluster = Cluster(nodes, start=False)
    for host in cluster.hosts.values():
        host.wall_offset_ms = -19_000 * DAY_MS
        host.start()
    log_id, client = weekly(cluster, replicas=nodes)
    cluster.tick(25)
    if restarts:
        for host in cluster.alive:
            cluster.kill(host)
    for host in cluster.hosts.values():
        host.wall_offset_ms = 0
        if restarts:
            host.start()
    client = Client(cluster, cluster.elect(log_id))
    pass_by(cluster, 2 * DOUBT_TIMEOUT_MS)
    assert client.stored(log_id, record(COUNT)) == COUNT
    assert append_times(client.host, log_id)[-1] >= WALL_MS, (
        "append times follow the corrected clock"
    )
    pass_by(cluster, 6 * DAY_MS)
    assert starts(cluster, log_id) == {0}
    pass_by(cluster, 2 * DAY_MS)
    assert starts(cluster, log_id) == {COUNT + 1}


def test_a_restarted_leader_counts_from_the_newest_setting_of_the_clock(monkeypatch) -> None:
    """The log's clock has run slowly since an earlier setting, so that one would age records."""
    cluster = Cluster(1, start=False)
    host = cluster.host(1)
    host.wall_offset_ms = 8 * DAY_MS
    host.start()
    log_id, client = weekly(cluster, replicas=1)
    cluster.tick(25)
    # The commit index is stored lazily, so a restart can find any later frames undecided.
    monkeypatch.setattr(host.partition(log_id), "_note_commit", lambda: False)
    host.wall_offset_ms = 0
    pass_by(cluster, 4 * DAY_MS)
    written_ms = cluster.now_ms
    client.stored(log_id, record(COUNT))
    cluster.kill(host)
    host.start()
    time = cluster.elect(log_id).partition(log_id).time
    assert 0 <= time.age(append_times(host, log_id)[-1]) <= cluster.now_ms - written_ms
