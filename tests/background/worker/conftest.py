from __future__ import annotations

import pytest

from aegis_cluster.testing import simulated


@pytest.fixture
def world():
    with simulated(nodes=1) as world:
        yield world


@pytest.fixture
def three_nodes():
    with simulated() as world:
        yield world
