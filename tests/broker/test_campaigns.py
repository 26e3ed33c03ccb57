"""Elections take turns if hundreds are due; if few are due, none of them waits."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

from aegis_cluster.broker.replica.campaigns import CAMPAIGNS_PER_TICK, Campaigns
from aegis_cluster.ids import LogId, NodeId

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from aegis_cluster.broker.replica.partition import Partition


class FakeReplica:
    """Counts its campaigns."""

    def __init__(self) -> None:
        self.campaigns = 0

    def campaign(self) -> None:
        self.campaigns += 1


def replicas(count: int) -> list[Partition]:
    return [
        cast(
            "Partition",
            SimpleNamespace(log_id=LogId(number), replica=FakeReplica(), is_internal=False),
        )
        for number in range(count)
    ]


def log_ids(partitions: Iterable[Partition]) -> list[int]:
    return sorted(campaigner.log_id for campaigner in partitions)


def begun(partitions: Sequence[Partition]) -> int:
    return sum(cast("FakeReplica", campaigner.replica).campaigns for campaigner in partitions)


def test_with_few_leaderless_replicas_all_of_them_tick() -> None:
    campaigns, waiting = Campaigns(NodeId(1)), replicas(CAMPAIGNS_PER_TICK)
    for _ in range(3):
        assert log_ids(campaigns.those_to_tick(waiting)) == log_ids(waiting)


def test_with_many_leaderless_replicas_each_gets_its_turn() -> None:
    campaigns, waiting = Campaigns(NodeId(1)), replicas(5 * CAMPAIGNS_PER_TICK)
    ticks = [list(campaigns.those_to_tick(waiting)) for _ in range(5)]
    assert {len(tick) for tick in ticks} == {CAMPAIGNS_PER_TICK}
    assert log_ids(campaigner for tick in ticks for campaigner in tick) == log_ids(waiting)


def test_the_clusters_own_logs_get_every_tick_among_thousands() -> None:
    campaigns, waiting = Campaigns(NodeId(1)), replicas(50 * CAMPAIGNS_PER_TICK)
    waiting[0].is_internal = True
    for _ in range(60):
        assert log_ids(campaigns.those_to_tick(waiting)).count(0) == 1


def test_each_node_begins_with_different_replicas() -> None:
    waiting = replicas(10 * CAMPAIGNS_PER_TICK)
    firsts = [set(log_ids(Campaigns(NodeId(node)).those_to_tick(waiting))) for node in (1, 2, 3)]
    assert not firsts[0] & firsts[1]
    assert not firsts[1] & firsts[2]
    assert not firsts[0] & firsts[2]


def test_wanted_campaigns_begin_at_once_up_to_the_limit_of_each_tick() -> None:
    campaigns, waiting = Campaigns(NodeId(1)), replicas(3 * CAMPAIGNS_PER_TICK)
    for campaigner in waiting:
        campaigns.want(campaigner)
    assert begun(waiting) == CAMPAIGNS_PER_TICK
    for tick in (2, 3):
        ticked = list(campaigns.those_to_tick(waiting))
        assert len(ticked) == CAMPAIGNS_PER_TICK, "wanted campaigns use up the limit"
        assert begun(waiting) == tick * CAMPAIGNS_PER_TICK
    list(campaigns.those_to_tick(waiting))
    assert begun(waiting) == 3 * CAMPAIGNS_PER_TICK


def test_a_replica_that_has_found_a_leader_does_not_campaign() -> None:
    campaigns, waiting = Campaigns(NodeId(1)), replicas(CAMPAIGNS_PER_TICK + 2)
    for campaigner in waiting:
        campaigns.want(campaigner)
    list(campaigns.those_to_tick(waiting[:-1]))
    assert [begun([log]) for log in waiting[-2:]] == [1, 0]
