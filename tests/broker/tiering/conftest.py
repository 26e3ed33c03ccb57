"""`cluster` is three simulated nodes with remote storage, whose objects are tiny."""

import pytest

from aegis_cluster.testing import simulated
from aegis_cluster.testing.knobs import patched
from chaos.tiering import TINY_OBJECTS
from tests.broker.tiering.tiered_cluster import TieredCluster


@pytest.fixture
def cluster():
    with patched(TINY_OBJECTS), simulated() as world:
        yield TieredCluster(world)
