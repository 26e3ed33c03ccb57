"""The doors of a simulated cluster, when several write, and when a node is alone."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.gateways import HTTP_PORT
from chaos.gateways.schemas import http_client
from chaos.gateways.schemas.model import Shape

pytestmark = pytest.mark.usefixtures("quiet")


@pytest.mark.parametrize("writers", [1, 3])
def test_schemas_are_registered_on_slow_disks(writers):
    async def register(host, count):
        for number in range(count):
            body = {"schema": Shape("a", remark=f"{host} {number}").text}
            await http_client.ask(host, "POST", f"/subjects/{host}/versions", body)

    async def main():
        await register("node-1", 1)
        for node in world.nodes:
            node.traits.sync_us = 60_000
        await asyncio.gather(*(register(node.name, 4) for node in world.nodes[:writers]))
        return await http_client.ask("node-2", "GET", "/subjects/node-1/versions")

    with simulated(1) as world:
        assert world.run(main()) == [1, 2, 3, 4]


async def get(path, host="node-1"):
    reader, writer = await asyncio.open_connection(host, HTTP_PORT)
    with closing(writer):
        writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
        text = (await reader.read()).decode()
    return int(text.split()[1]), text


def test_the_first_node_after_an_outage_is_healthy_and_not_ready():
    async def main():
        await http_client.ask("node-1", "GET", "/subjects")
        for node in world.nodes:
            node.kill("an outage")
        await asyncio.sleep(2)
        world.nodes[0].start()
        await asyncio.sleep(5)
        return [(await get(path))[0] for path in ("/health", "/metrics/node", "/ready")]

    with simulated(1) as world:
        assert world.run(main()) == [200, 200, 503]


def test_nodes_whose_disks_are_all_full_show_it_and_can_stay_behind_a_load_balancer():
    async def main():
        await http_client.ask("node-1", "GET", "/subjects")
        assert 'aegis_disk_full{node="2"} 0.0' in (await get("/metrics"))[1]
        for node in world.nodes:
            node.disk.capacity = node.disk.used()
        await asyncio.sleep(30)
        assert 'aegis_disk_full{node="2"} 1.0' in (await get("/metrics"))[1]
        return [(await get(path))[0] for path in ("/ready", "/ready?exclude=disk")]

    with simulated(1) as world:
        assert world.run(main()) == [503, 200]


def test_the_figures_of_a_group_that_cannot_be_asked_go_away():
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("orders")
            await engine.publish_many("orders", [b"a", b"b"])
            options = {"start": "earliest", "group": "billing", "ack_mode": "manual"}
            async with engine.subscribe("orders", **options) as reader:
                await (await anext(reader)).ack()
        assert 'lag_seconds{consumergroup="billing"' in (await get("/metrics"))[1]
        for node in world.nodes[1:]:
            node.kill("the majority is lost")
        await asyncio.sleep(11)
        status, text = await get("/metrics")
        names = {line.partition("{")[0] for line in text.splitlines() if "billing" in line}
        unknown = {
            f"aegis_consumer{suffix}" for suffix in ("group_lag_unknown", "_lag_unknown", "_state")
        }
        assert (status, names) == (200, unknown)

    with simulated(1) as world:
        world.run(main())
