"""Deleted events free disk space on every replica; versions, ids and visible events stay."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING

from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.maintenance import compaction, retention, scavenging
from aegis_cluster.errors import WrongExpectedVersion
from aegis_cluster.ids import LogIndex
from aegis_cluster.limits import RAFT_TICK_MS
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.event_frames import (
    ANY,
    DELETED,
    MAX_AGE_MS,
    MAX_COUNT,
    NO_STREAM,
    SETTINGS_PREFIX,
)
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.protocol import Api
from tests.broker.events.test_requests import Store
from tests.broker.events.test_state_machine import ids
from tests.broker.harness import SMALL, records_of
from tests.broker.test_finalizing import finalize
from tests.broker.test_repair import holds_all, lead_with

if TYPE_CHECKING:
    import pytest

    from tests.broker.harness import Host

APPENDS = 700


def filled() -> Store:
    """Fills several closed segments with events of `old`, `kept` and `short` in turn."""
    store = Store()
    for number in range(APPENDS):
        stream = ("old", "kept", "short")[number % 3]
        first = number * 4 + 1
        assert store.append([stream, ANY, ids(*range(first, first + 4))]) is not None
    store.cluster.until(
        lambda: all(len(host.partition(store.log_id).log.segments) > 2 for host in hosts(store)),
        "segments close",
    )
    return store


def hosts(store: Store) -> list[Host]:
    return list(store.cluster.hosts.values())


def records(host: Host, log_id: int) -> int:
    """Counts the records in a replica's files."""
    log = host.partition(log_id).log
    count, index = 0, log.first_index
    while index <= log.last_index:
        read = log.plan_read(index, log.last_index, 100_000).read()
        for position, header in iter_frames(read.data):
            if header.kind is FrameKind.DATA:
                count += len(decode_batch(frame_payload(read.data, header, position)))
        index = LogIndex(read.last + 1)
    return count


def has_scavenged(store: Store, host: Host) -> bool:
    partition = host.partition(store.log_id)
    report = host.alive.compaction.report(partition)
    return report is not None and bool(report["records_dropped"])


def test_every_replica_frees_the_space_of_deleted_events() -> None:
    store = filled()
    kept, short = store.read("kept"), store.read("short")
    all_of_them = records(store.client.host, store.log_id)
    store.append([SETTINGS_PREFIX + "old", ANY, ids(900_001), {DELETED: True}])
    store.append([SETTINGS_PREFIX + "short", ANY, ids(900_002), {MAX_COUNT: 8}])
    store.cluster.until(
        lambda: all(has_scavenged(store, host) for host in hosts(store)), "all replicas scavenge"
    )
    for host in hosts(store):
        assert records(host, store.log_id) < all_of_them * 2 // 3
    # Each replica shows the same events as before, also after a restart.
    last = short[0]
    for seed, host in enumerate(hosts(store)):
        store.cluster.power_off(host, random.Random(seed))
        host.start()
        store.cluster.until(
            lambda host=host: holds_all(host, store.cluster, store.log_id),  # type: ignore[misc]
            "it is back",
        )
        lead_with(store.cluster, host, store.log_id)
        client = store.of(host)
        assert store.read("kept", client=client) == kept
        assert store.read("old", client=client)[1:] == ([], None)
        assert store.read("short", client=client)[1][-8:] == short[1][-8:]
        store.client = client
    # Versions continue, and a used id is still known although its event is gone.
    old = store.read("old")[0]
    known = store.append(["old", ANY, ids(*range(1, 5))])
    assert known == [[0, 3]]
    assert store.append(["old", NO_STREAM, ids(900_003)]) == [[old + 1, old + 1]]
    assert isinstance(store.append(["short", 5, ids(900_004)]), WrongExpectedVersion)
    assert store.append(["short", last, ids(900_005)]) == [[last + 1, last + 1]]


def test_scavenging_starts_only_when_enough_events_are_hidden(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = filled()

    def time_passes() -> bool:
        store.cluster.tick(4 * compaction.EVERY_MS // RAFT_TICK_MS)
        return any(
            host.alive.compaction.report(host.partition(store.log_id)) for host in hosts(store)
        )

    monkeypatch.setattr(scavenging, "RARELY_MS", 0)
    assert not time_passes(), "nothing is hidden"
    monkeypatch.undo()
    store.append([SETTINGS_PREFIX + "short", ANY, ids(900_002), {MAX_COUNT: APPENDS}])
    partition = store.client.host.partition(store.log_id)
    hidden = partition.state.of(EventStateMachine).hidden_events
    share = partition.log.end_offset // hidden
    assert scavenging.SHARE_AT_ONCE < share < scavenging.SHARE_LATER
    assert not time_passes(), "too few events are hidden to begin at once"
    monkeypatch.setattr(scavenging, "LATER_MS", compaction.EVERY_MS)
    store.cluster.until(
        lambda: all(has_scavenged(store, host) for host in hosts(store)), "it is done later"
    )


def rows(host: Host) -> int:
    """Counts the entries of the index of streams."""
    index = host.alive.events._indexer._index
    with index.file.opened() as connection:
        return connection.execute("SELECT count(*) FROM spans").fetchone()[0]


def test_removed_events_leave_neither_frames_nor_entries_of_the_index() -> None:
    store = Store(1, limits=replace(SMALL, segment_bytes=2_000))
    cluster, log_id, host = store.cluster, store.log_id, store.client.host
    finalize(cluster)
    for number in range(60):
        stream = ("old", "short", "aged")[number % 3]
        store.append([stream, ANY, ids(number + 1)])
        if number == 4:  # this frame stays, and is then followed by a hole in `short`
            store.append(["short", ANY, ids(500)], ["kept", ANY, ids(501)])
    shown = store.read("short")[1][-2:]
    store.append([SETTINGS_PREFIX + "aged", ANY, ids(900), {MAX_AGE_MS: 30_000}])
    cluster.now_ms += 31_000
    store.append([SETTINGS_PREFIX + "old", ANY, ids(901), {DELETED: True}])
    store.append([SETTINGS_PREFIX + "short", ANY, ids(902), {MAX_COUNT: 2}])
    host.store.compactions.roll(log_id)
    cluster.until(lambda: has_scavenged(store, host), "it scavenges")
    cluster.settle()
    assert sum(segment.end for segment in host.partition(log_id).log.segments) < 2_000
    assert rows(host) == 6, "two of `short`, one of `kept`, and three settings"
    for _ in range(2):  # with the index that was there, and with a new one
        assert store.read("short")[1] == shown
        assert store.read("aged")[:2] == store.read("aged", backwards=True)[:2] == (19, [])
        cluster.kill(host)
        host.start()
        store.client = store.of(cluster.elect(log_id))
    store.append([SETTINGS_PREFIX + "short", ANY, ids(903), {MAX_COUNT: None}])
    reply = store.client.ask(Api.EVENT_READ, [log_id, "short", None, None, False, 1 << 20])
    assert [record.value for record in records_of(reply.parts[0])][-2:] == shown
    assert store.append(["old", ANY, ids(1)]) == [[0, 0]], "the id of a removed event is known"
    assert store.append(["aged", 19, ids(904)]) == [[20, 20]]
    assert len(store.read("aged")[1]) == 1


def test_expired_events_are_hidden_while_their_files_wait_for_a_backup(monkeypatch) -> None:
    store = Store(1, limits=replace(SMALL, segment_bytes=2_000))
    for number in range(40):
        store.append(["new" if number else "old", ANY, ids(number + 1)])
    partition = store.client.host.partition(store.log_id)
    log = partition.log

    def shown():
        listed = store.client.ask(Api.EVENT_LIST, [store.log_id, "", "", 10]).fields[0]
        return [row[0] for row in listed], store.read("old")[1], store.read("new")[1]

    with monkeypatch.context() as patch:
        patch.setattr(retention.Retention, "_waits_for_backup", lambda _: True)
        partition.set_log_start(39)
        store.cluster.until(lambda: log.log_start_offset == 39, "the start is committed")
        names, old, new = shown()
        assert (names, old, log.first_index) == (["new"], [], 1)
        assert len(new) == 1
    store.cluster.until(lambda: log.first_index > 30, "segments are deleted")
    assert shown() == (names, old, new)


def test_events_that_retention_deletes_leave_the_index() -> None:
    store = Store(1, limits=replace(SMALL, segment_bytes=2_000))
    host = store.client.host
    for number in range(40):
        store.append(["stream", ANY, ids(number + 1)])
    store.read("stream")
    host.partition(store.log_id).set_log_start(39)
    log = host.partition(store.log_id).log
    store.cluster.until(lambda: log.first_index > 30, "segments are deleted")
    store.append(["stream", ANY, ids(100)])
    assert len(store.read("stream")[1]) == 2
    assert rows(host) == records(host, store.log_id) < 12
