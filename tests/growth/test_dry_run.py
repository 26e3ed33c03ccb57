"""A dry run of `aegis topic alter` refuses what the change would."""

import pytest

from aegis_cluster.errors import ConfigError, InvalidTopic
from chaos.life.cluster import TieredCluster

REFUSED = ("--partitions 1", "--partitions 10001", "--local-retention 30d", "--cleanup compact")


def test_it_gives_the_same_error():
    cluster = TieredCluster()
    with cluster.running(0, 1):
        cluster.aegis("topic create orders --partitions 2 --local-retention 1d")
        for options in REFUSED:
            errors = []
            for more in ("", "--dry-run"):
                with pytest.raises((ConfigError, InvalidTopic)) as refused:
                    cluster.aegis(f"topic alter orders {options} {more}")
                errors.append(refused.value.message)
            assert errors[0] == errors[1]
