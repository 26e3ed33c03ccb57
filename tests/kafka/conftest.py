"""`broker` is a simulated node with its gateway, and `wire` a connection to it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aegis_cluster.limits import MIB
from aegis_cluster.testing import simulated
from tests.kafka.guarded import GuardedBroker
from tests.kafka.simulated_broker import SimulatedBroker


@pytest.fixture
def broker():
    with simulated(nodes=1) as world:
        (node,) = world.nodes
        node.kill()  # a fetch reads from one segment, so these must not be tiny
        node.limits = replace(node.limits, segment_bytes=16 * MIB, journal_bytes=MIB)
        node.start()
        yield SimulatedBroker(world)
        assert [failure for gateway in node.gateways for failure in gateway.failures] == []


@pytest.fixture
def wire(broker):
    with broker.wire() as wire:
        yield wire


@pytest.fixture
def guarded():
    with simulated(nodes=1) as world:
        yield GuardedBroker(world)
        assert [
            failure for gateway in world.nodes[0].gateways for failure in gateway.failures
        ] == []
