"""Leadership returns to the preferred replicas once they have kept up for a while."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster.broker.context import ShardContext
from aegis_cluster.broker.maintenance.leadership import STEADY_MS
from aegis_cluster.limits import RAFT_TICK_MS
from tests.broker.harness import Cluster

if TYPE_CHECKING:
    from collections.abc import Sequence


def leaders(cluster: Cluster, log_ids: Sequence[int]) -> list[int]:
    found = [cluster.leader(log_id) for log_id in log_ids]
    return [0 if host is None else host.key.node for host in found]


@pytest.mark.parametrize("return_ms", [None, 4 * STEADY_MS])
def test_a_restarted_node_leads_its_preferred_partitions_again(return_ms, monkeypatch) -> None:
    cluster = Cluster(3)
    info = cluster.topic("orders", partitions=6)
    log_ids = [placed.log_id for placed in info.partitions]
    preferred = [placed.replicas[0].node for placed in info.partitions]
    cluster.until(lambda: leaders(cluster, log_ids) == preferred, "every preferred replica leads")
    away = cluster.host(2)
    cluster.kill(away)
    monkeypatch.setattr(
        ShardContext, "leader_return_ms", property(lambda _: return_ms, lambda *_: None)
    )
    cluster.until(lambda: all(leaders(cluster, log_ids)), "others lead what it led")
    assert 2 not in leaders(cluster, log_ids)
    away.start()
    steady = (return_ms or STEADY_MS) // RAFT_TICK_MS
    cluster.tick(steady // 2)
    assert 2 not in leaders(cluster, log_ids)
    cluster.until(lambda: leaders(cluster, log_ids) == preferred, "it leads again", 4 * steady)
