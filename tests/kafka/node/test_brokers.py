"""Clients of Kafka always hear of a broker for what a node leads."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from aegis_cluster.errors import NotReady
from aegis_cluster.ids import NodeId
from aegis_cluster.kafka.brokers import FRESH_S, Broker, Brokers
from aegis_cluster.wire.messages.records import View
from tests.places import run_simulated


class FakeCluster:
    """Answers with its `view`, or fails without one."""

    def __init__(self) -> None:
        self.view: dict[str, Any] | None = None
        self.time = 0.0
        self.asked = 0

    def now(self) -> float:
        return self.time

    async def ask(self, endpoint: str, _request: object, _deadline: float) -> View:
        self.asked += 1
        await asyncio.sleep(0)
        if self.view is None:
            raise NotReady(f"{endpoint} has no view yet.")
        return View(self.view)


def node(number: int, *, up: bool = True, kafka: bool = True) -> dict[str, Any]:
    address = ["127.0.0.1", 9090 + number] if kafka else None
    return {"node": number, "up": up, "kafka": address}


def view(*nodes: dict[str, Any], state: str = "up") -> dict[str, Any]:
    return {"state": state, "nodes": list(nodes)}


def brokers(cluster: Any, own: int = 1) -> Brokers:
    return Brokers(Broker(NodeId(own), "127.0.0.1", 9090 + own), cluster, "tcp://127.0.0.1:7101")


def leaders(found: Brokers, *nodes: int) -> list[int]:
    return [found.of(NodeId(number)).node for number in nodes]


def test_before_the_view_is_up_the_own_gateway_serves_everything() -> None:
    cluster = FakeCluster()
    found = brokers(cluster)
    asyncio.run(found.renew())
    assert found.all() == [Broker(NodeId(1), "127.0.0.1", 9091)]
    assert leaders(found, 1, 2, 3) == [1, 1, 1]


def test_each_node_with_a_gateway_is_the_broker_of_what_it_leads() -> None:
    found = brokers(FakeCluster())
    found.take(view(node(1), node(2), node(3)))
    assert [str(one.port) for one in found.all()] == ["9091", "9092", "9093"]
    assert leaders(found, 1, 2, 3) == [1, 2, 3]


def test_all_gateways_name_the_same_stand_in_for_a_node_without_one() -> None:
    announced = view(node(1), node(2), node(3, kafka=False), node(4, up=False))
    named = []
    for own in (1, 2):
        found = brokers(FakeCluster(), own)
        found.take(announced)
        assert [one.node for one in found.all()] == [1, 2]
        named.append(leaders(found, 3, 4))
    assert named[0] == named[1]


def test_the_last_known_brokers_stay_while_the_view_is_down() -> None:
    found = brokers(FakeCluster())
    found.take(view(node(1), node(2)))
    found.take(view(state="down"))
    assert leaders(found, 2) == [2]


def test_the_node_is_asked_once_for_many_clients_and_again_after_a_while() -> None:
    cluster = FakeCluster()
    cluster.view = view(node(1), node(2))
    found = brokers(cluster)

    async def renew_all() -> None:
        await asyncio.gather(*(found.renew() for _ in range(5)))

    asyncio.run(renew_all())
    asyncio.run(renew_all())
    assert cluster.asked == 1
    cluster.time += FRESH_S
    asyncio.run(renew_all())
    assert cluster.asked == 2
    assert leaders(found, 2) == [2]


@pytest.mark.parametrize(("ready_s", "named"), [(0, [1, 2]), (1, [1, 2]), (60, [1])])
def test_a_node_without_a_view_takes_that_of_another_and_waits_a_little(ready_s, named) -> None:
    class Starting:
        def now(self) -> float:
            return asyncio.get_running_loop().time()

        async def ask(self, endpoint: str, _request: object, _deadline: float) -> View:
            is_up = endpoint == "other" and self.now() >= began + ready_s
            return View(view(node(1), node(2)) if is_up else view(state="down"))

    async def main() -> list[int]:
        nonlocal began
        began = asyncio.get_running_loop().time()
        found = Brokers(Broker(NodeId(1), "127.0.0.1", 9091), Starting(), "own", ["other"])
        await found.renew()
        return [one.node for one in found.all()]

    began = 0.0
    assert run_simulated(main()) == named
