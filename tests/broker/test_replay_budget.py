"""Tests what a shard applies again at its start is bounded for all its replicas together."""

from __future__ import annotations

import random

import pytest

from aegis_cluster.broker.maintenance import replay_budget
from aegis_cluster.broker.replica.applier import Applier
from aegis_cluster.storage.log.scan import FrameScanner
from tests.broker.harness import Client, Cluster, batch

PARTITIONS = 6
MESSAGES = 40


@pytest.fixture(autouse=True)
def small_budget(monkeypatch):
    monkeypatch.setattr(replay_budget, "SHARD_FRAMES", 40)
    monkeypatch.setattr(replay_budget, "REPLICA_FRAMES", 2)


def written(*, in_memory=False):
    cluster = Cluster(1, in_memory=in_memory)
    logs = [placed.log_id for placed in cluster.topic(partitions=PARTITIONS, replicas=1).partitions]
    for log_id in logs:
        host = cluster.elect(log_id)
    client = Client(cluster, host)
    for number in range(MESSAGES):
        for log_id in logs:
            assert client.stored(log_id, batch(b"%d" % number)) == number
        cluster.tick()
    cluster.tick(25)
    return cluster, host, logs


def calls_of_start(cluster, host, logs, monkeypatch, owner, method):
    calls = []
    real = getattr(owner, method)
    with monkeypatch.context() as patch:
        patch.setattr(owner, method, lambda *given: calls.append(1) or real(*given))
        host.start()
        host.alive.turn(cluster.now_ms)
    for log_id in logs:
        assert cluster.elect(log_id).partition(log_id).high_watermark == MESSAGES
    return len(calls)


@pytest.mark.parametrize("in_memory", [False, True])
def test_a_crash_leaves_no_more_than_the_budget(monkeypatch, in_memory):
    cluster, host, logs = written(in_memory=in_memory)
    budget = host.alive.replay.frames
    cluster.power_off(host, random.Random(1))
    applied = calls_of_start(cluster, host, logs, monkeypatch, Applier, "apply")
    assert 0 < applied <= budget < PARTITIONS * MESSAGES / 4


@pytest.mark.parametrize(("owner", "method"), [(Applier, "apply"), (FrameScanner, "next")])
def test_an_orderly_stop_leaves_little_to_apply_and_to_scan(monkeypatch, owner, method):
    cluster, host, logs = written()
    budget = host.alive.replay.frames
    cluster.until(lambda: not host.alive.prepare_stop(maintains=False), "the snapshots")
    cluster.kill(host)
    calls = calls_of_start(cluster, host, logs, monkeypatch, owner, method)
    assert calls <= budget // replay_budget.STOP_SHARE + 2 * PARTITIONS


def test_a_shard_within_its_budget_makes_no_snapshot(monkeypatch):
    monkeypatch.setattr(replay_budget, "SHARD_FRAMES", 10_000)
    _, host, logs = written()
    assert not host.alive.prepare_stop(maintains=True)
    assert not any(host.partition(log_id).snapshot.index for log_id in logs)
