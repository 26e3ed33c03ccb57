"""An idle log becomes quiet only once each member has answered its probe."""

from __future__ import annotations

import pytest

from aegis_cluster.raft.config import RaftConfig
from tests.raft.harness import Cluster, member


@pytest.mark.parametrize("node", [2, 4], ids=["voter", "learner"])
def test_a_member_whose_probe_is_lost_counts_as_caught_up_without_a_write(node) -> None:
    cluster = Cluster(1, 2, 3, learners=(4,), config=RaftConfig(quiet_ticks=5, resend_ticks=10))
    leader = cluster.elect(1)
    cluster.tick(20)
    cluster.cut(node)
    leader.link_lost(member(node))
    leader.link_up(member(node))
    cluster.settle()
    cluster.heal()
    cluster.tick(40)
    assert leader.quiet
    assert leader.is_caught_up(member(node))
