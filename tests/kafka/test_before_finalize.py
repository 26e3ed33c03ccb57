"""What release 0.2 cannot read or do is offered only once the cluster is finalized."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from aegis_cluster import versions
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import groups as m
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest, FindCoordinatorRequest
from aegis_cluster.testing import simulated
from tests.kafka.groups.members import Member
from tests.kafka.simulated_broker import SimulatedBroker
from tests.kafka.test_second_protocol import levels
from tests.kafka.test_transactions import Client
from tests.kafka.wire import ask_until, await_coordinators

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]

LONG = "x" * 256


def offered(broker, wire):
    def join(group, data):
        request = FindCoordinatorRequest(coordinator_keys=[group])
        found = ask_until(wire, request, lambda found: not found.coordinators[0].error_code)
        address, protocols = (
            f"{found.coordinators[0].host}:9092",
            [m.JoinGroupRequestProtocol("p", data)],
        )
        with Member(address, group, 3, broker.wire, protocols=protocols) as member:
            return member.join().error_code

    client, features = Client(wire, "t"), wire.ask(ApiVersionsRequest())
    assert (client.init(), client.add_offsets()) == (0, 0)
    epoch = client.identity[1]
    assert client.end(version=5) == 0
    return {
        "epoch of the features": features.finalized_features_epoch,
        "transaction.version": levels(features).get("transaction.version", 0),
        "epochs of a transaction": client.identity[1] - epoch,
        "long transactional id": client.init(name=LONG),
        "long group": join(LONG, b""),
        "large group": join("g", Random(1).randbytes(1_100_000)),
    }


def test_long_names_large_groups_and_the_second_protocol_begin_with_finalize():
    with simulated(1, finalized=2) as world:
        broker = SimulatedBroker(world)
        await_coordinators("node-1:9092", broker.wire)
        with broker.wire("node-1:9092") as wire:
            unsupported, too_large = ErrorCode.UNSUPPORTED_VERSION, ErrorCode.GROUP_MAX_SIZE_REACHED
            assert [*offered(broker, wire).values()] == [
                2,
                0,
                0,
                unsupported,
                unsupported,
                too_large,
            ]
            engine = broker.engine._inner
            broker.call(lambda: engine.cluster.finalize("", engine.deadline(10)))
            broker.call(asyncio.sleep, 2)
            assert [*offered(broker, wire).values()] == [versions.NEWEST, 2, 1, 0, 0, 0]
