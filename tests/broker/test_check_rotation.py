"""Regular checks see every replica soon, and few of them each time."""

from types import SimpleNamespace

import pytest

from aegis_cluster.broker.replica.check_rotation import (
    CHECKS_MAX,
    REPLICAS_PER_CHECK,
    StaggeredCheck,
)


def rotation_of(count):
    return StaggeredCheck({log_id: SimpleNamespace(log_id=log_id) for log_id in range(count)})


def due(patrol, **options):
    return [partition.log_id for partition in patrol.due(**options)]


def test_a_check_sees_all_of_a_few_replicas():
    patrol = rotation_of(REPLICAS_PER_CHECK - 1)
    assert due(patrol) == due(patrol) == list(range(REPLICAS_PER_CHECK - 1))


@pytest.mark.parametrize("count", [REPLICAS_PER_CHECK, 1_000, 10_000])
def test_many_replicas_take_turns(count):
    patrol = rotation_of(count)
    checks = [due(patrol) for _ in range(CHECKS_MAX)]
    assert {log_id for check in checks for log_id in check} == set(range(count))
    assert max(map(len, checks)) <= max(REPLICAS_PER_CHECK, count // CHECKS_MAX)


def test_replicas_that_cannot_wait_are_always_seen():
    patrol = rotation_of(1_000)
    assert all({7, 8} <= set(due(patrol, also={7, 8})) for _ in range(CHECKS_MAX))
    assert len(due(patrol, everyone=True)) == 1_000
