"""Many partitions are opened, elected and removed over several turns; idle ones cost no ticks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.reconcile.replicas import OPENED_AT_ONCE
from aegis_cluster.broker.replica.campaigns import CAMPAIGNS_PER_TICK
from aegis_cluster.broker.replica.replicas import LOOK_AT_ALL_TICKS
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, Host

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

MANY = 2 * OPENED_AT_ONCE + 10


def awake(host: Host) -> int:
    return len(host.alive.manager._awake)


def all_led(cluster: Cluster, log_ids: Sequence[int]) -> bool:
    return all(cluster.leader(log_id) is not None for log_id in log_ids)


@pytest.mark.slow
def test_many_partitions_are_opened_elected_silenced_and_removed() -> None:
    assert MANY > CAMPAIGNS_PER_TICK
    cluster = Cluster()
    log_ids = [placed.log_id for placed in cluster.topic("many", partitions=MANY).partitions]
    cluster.until(lambda: all_led(cluster, log_ids), "every partition has a leader")
    hosts = cluster.alive
    cluster.tick(2 * LOOK_AT_ALL_TICKS)
    cluster.until(lambda: max(map(awake, hosts)) < 10, "idle replicas fall silent")
    lost = cluster.elect(log_ids[0])
    cluster.kill(lost)
    cluster.until(lambda: all_led(cluster, log_ids), "others lead what it led", 60)
    lost.start()
    client = Client(cluster, cluster.elect())
    assert client.ask(Api.DELETE_TOPIC, ["many"]).code == 0
    cluster.until(
        lambda: all(len(host.alive.manager.partitions) == 1 for host in hosts),
        "all replicas are gone",
    )


def test_a_topic_deleted_while_it_is_opened_leaves_no_replica(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster()
    cluster.registered()
    controller = cluster.elect()
    slow = next(host for host in cluster.alive if host is not controller)
    assert slow.transport is not None
    held: list[tuple[Callable[[], Any], Callable[[Any], None]]] = []
    monkeypatch.setattr(slow.transport, "run_in_thread", lambda job, done: held.append((job, done)))
    cluster.topic("short", partitions=3)
    assert Client(cluster, controller).ask(Api.DELETE_TOPIC, ["short"]).code == 0
    cluster.tick(5)
    assert held
    assert len(slow.alive.manager.partitions) == 1, "its helper thread has not finished"
    monkeypatch.undo()
    for job, done in held:
        done(job())
    cluster.tick(5)
    assert all(len(host.alive.manager.partitions) == 1 for host in cluster.alive)
