"""Streams on disk survive upgrades, power failures, transfers and damage."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.maintenance import scavenging
from aegis_cluster.broker.reconcile import snapshot_transfer
from aegis_cluster.errors import CorruptLog, NotLeader, NotReady
from aegis_cluster.storage.files.runs import parse_run_name, run_path
from aegis_cluster.testing.knobs import TINY_CACHE, patched
from aegis_cluster.testing.simulator.watch import content_of
from aegis_cluster.wire.event_frames import ANY, DELETED, NO_STREAM
from aegis_cluster.wire.messages.peers import CopySnapshot
from tests.broker.events.test_requests import STORE, Store
from tests.broker.events.test_scavenging import has_scavenged
from tests.broker.events.test_state_machine import ids
from tests.broker.harness import Asked
from tests.broker.test_finalizing import finalize
from tests.broker.test_repair import lead_with

STREAMS = 40


@pytest.fixture(autouse=True)
def tiny_cache():
    with patched(TINY_CACHE):
        yield


def fill(store: Store, count: int = STREAMS) -> None:
    for number in range(count):
        assert store.append([f"s{number}", NO_STREAM, ids(number)]) == [[0, 0]]


def finalized(nodes: int = 3) -> Store:
    store = Store(nodes)
    store.cluster.registered()
    finalize(store.cluster)
    return store


def run_numbers(store: Store, host) -> set[int]:
    names = host.disk.list_dir(host.partition(store.log_id).log.directory)
    return {parse_run_name(name) for name in names} - {None}


def saved_runs(store: Store, host):
    """Return the runs of a new snapshot."""
    store.cluster.tick(20)
    host.partition(store.log_id).want_snapshot()
    store.cluster.tick(20)
    return host.store.snapshots.load(store.log_id).runs


def restart(store: Store, host, seed: int = 0) -> None:
    store.cluster.power_off(host, random.Random(seed))
    host.start()
    store.cluster.elect(store.log_id)


def check_as_leader(store: Store, host, count: int = STREAMS) -> None:
    def has_caught_up() -> bool:
        partition = host.partition(store.log_id)
        leader = store.cluster.elect(store.log_id).partition(store.log_id)
        is_whole = partition.integrity.damage is None and partition.applied == leader.applied
        return is_whole and content_of(partition.state) == content_of(leader.state)

    store.cluster.until(has_caught_up, "it has caught up", 1_000)
    lead_with(store.cluster, host, store.log_id)
    store.client = store.of(host)
    for number in range(count):
        assert store.append([f"s{number}", NO_STREAM, ids(number)]) == [[0, 0]]  # a repeat
        assert store.append([f"s{number}", NO_STREAM, ids(10**6)]).actual == 0
    store.cluster.tick(2)
    assert host.partition(store.log_id).state.of(EventStateMachine).rows_in_memory < 20


def damage_first_run(store: Store, host) -> None:
    ref = saved_runs(store, host)[0]
    path = run_path(host.partition(store.log_id).log.directory, ref.number)
    host.disk.flip_bit(path, 5)


@pytest.mark.parametrize("seed", range(2))
def test_a_follower_behind_the_log_writes_runs_of_its_own(seed: int) -> None:
    store = behind_the_log()
    host = next(host for host in store.cluster.hosts.values() if host.shard is None)
    host.start()
    store.cluster.until(lambda: host.partition(store.log_id).log.first_index > 1, "it is installed")
    assert host.store.snapshots.load(store.log_id).runs
    restart(store, host, seed)
    check_as_leader(store, host)


def behind_the_log() -> Store:
    """Return a store whose events have expired while one node was down."""
    store = finalized()
    settings = replace(STORE, retention_bytes=1)
    store.log_id = store.cluster.topic("short", settings=settings).partitions[0].log_id
    leader = store.cluster.elect(store.log_id)
    store.client = store.of(leader)
    store.cluster.kill(store.cluster.followers(store.log_id)[0])
    fill(store)
    for number in range(12):
        store.append(["filler", ANY, ids(*range(200 * number, 200 * (number + 1)))])
    log = leader.partition(store.log_id).log
    store.cluster.until(lambda: log.first_index > STREAMS + 5, "the log is cut", 2_000)
    return store


def test_a_full_disk_ends_a_large_transfer_early(monkeypatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "FULL_DISK_BYTES", 100)
    store = behind_the_log()
    host = next(host for host in store.cluster.hosts.values() if host.shard is None)
    host.disk.capacity = host.disk.used()
    host.start()
    copies = host.alive.snapshot_copies
    store.cluster.until(lambda: copies.lacks_space(store.log_id), "it gives up", 2_000)
    host.disk.capacity = None
    check_as_leader(store, host)


def test_a_leader_with_a_damaged_run_is_rebuilt() -> None:
    store = finalized()
    fill(store)
    host = store.client.host
    damage_first_run(store, host)
    results = (store.append([f"s{number}", 5, ids(99)]) for number in range(STREAMS))
    assert any(isinstance(result, NotLeader) for result in results)
    check_as_leader(store, host)
    restart(store, host)
    check_as_leader(store, host)
    needed = {ref.number for ref in saved_runs(store, host)}
    store.cluster.until(lambda: run_numbers(store, host) == needed, "old runs are deleted", 5_000)


def test_the_background_check_finds_a_damaged_run_that_nobody_reads() -> None:
    store = finalized()
    fill(store)
    host = store.cluster.followers(store.log_id)[0]
    damage_first_run(store, host)
    store.cluster.until(lambda: host.alive.scrub.report()["damage_found"], "it is found", 5_000)
    check_as_leader(store, host)


def test_the_only_replica_computes_a_damaged_run_again_at_its_next_start() -> None:
    store = finalized(nodes=1)
    fill(store)
    host = store.client.host
    damage_first_run(store, host)
    results = (store.append([f"s{number}", 5, ids(99)]) for number in range(STREAMS))
    assert any(isinstance(result, CorruptLog) for result in results)
    store.cluster.kill(host)
    host.start()
    store.cluster.elect(store.log_id)
    check_as_leader(store, host)


def test_a_transfer_that_meets_damage_never_seems_complete() -> None:
    store = finalized()
    fill(store)
    host = store.client.host
    damage_first_run(store, host)
    server = host.alive.snapshot_server
    asked = []

    def ask(number: int) -> None:
        asked.append(number)
        capture = server._count if number else 0
        server.handle(Asked(), CopySnapshot(store.log_id, capture, number, False))

    with pytest.raises(CorruptLog):
        list(map(ask, range(STREAMS)))
    with pytest.raises(NotReady):
        ask(asked[-1] or 1)


def test_scavenging_reads_what_is_hidden_from_runs(monkeypatch) -> None:
    monkeypatch.setattr(scavenging, "SEGMENT_BYTES", 2_048)
    store = finalized(nodes=1)
    for number in range(40):
        store.append([("old", "kept")[number % 2], ANY, ids(number)])
    kept = store.read("kept")
    store.append(["$$old", ANY, ids(100), {DELETED: True}])
    host = store.client.host
    hidden = host.partition(store.log_id).state.of(EventStateMachine).hidden(lambda ms: ms)
    assert hidden.runs
    assert not hidden.below
    store.cluster.until(lambda: has_scavenged(store, host), "it scavenges")
    assert store.read("kept") == kept
