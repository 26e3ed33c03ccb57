"""The gateway runs on a simulated cluster, with its faults."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from aegis_cluster import limits
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.ids import NodeId
from aegis_cluster.kafka import server
from aegis_cluster.kafka.brokers import Broker, Brokers
from aegis_cluster.kafka.gateway import Gateway
from aegis_cluster.kafka.handlers import HANDLERS
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from aegis_cluster.kafka.messages.transactions import InitProducerIdRequest
from aegis_cluster.testing import simulated
from tests.kafka.requests import batch, fetch, fetched, metadata, produce, produced, values_in
from tests.kafka.wire import framed, response_in

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]

COUNT = 40
FAULTS = ("kill", "power", "power_all", "pause", "cut_node", "cut_leader", "reset")


async def serve(bootstrap: str) -> None:
    """Run the only gateway, which stands in for all nodes."""
    nodes = bootstrap.split(",")
    cluster = ClusterClient(nodes)
    brokers = Brokers(Broker(NodeId(1), {"": ("gateway", 9092)}), cluster, nodes[0])
    serving = server.Server(Gateway(cluster, NodeId(1), brokers), HANDLERS, users=False)
    await asyncio.get_running_loop().create_server(serving.accept, port=9092)
    await asyncio.Event().wait()


async def connect():
    while True:
        with suppress(OSError):
            return await asyncio.open_connection("gateway", 9092)
        await asyncio.sleep(0.1)


async def ask(request, is_good):
    """Send a request until its response is good."""
    while True:
        reader, writer = await connect()
        with suppress(OSError, EOFError):
            writer.write(framed(request))
            size = int.from_bytes(await reader.readexactly(4), "big")
            response = response_in(await reader.readexactly(size), request)
            if is_good(response):
                writer.close()
                return response
        writer.close()
        await asyncio.sleep(0.1)


async def write_and_read(world) -> list[bytes]:
    await ask(metadata("numbers", creates=True), lambda r: not r.topics[0].error_code)
    named = await ask(InitProducerIdRequest(None), lambda r: not r.error_code)
    for number in range(COUNT):
        producer = {"producer_id": named.producer_id, "producer_epoch": 0, "base_sequence": number}
        records = batch(b"%d" % number, **producer)
        await ask(produce("numbers", records), lambda r: not produced(r).error_code)
        await asyncio.sleep(0.3)
    world.heal()
    found, end = [], 1
    while len(found) < end:
        (partition,) = fetched(
            await ask(fetch("numbers", len(found)), lambda r: not fetched(r)[0].error_code)
        )
        found += values_in(partition.records)
        end = partition.high_watermark
    return found


def run(seed):
    with simulated(seed, faults=dict.fromkeys(FAULTS, 1)) as world:
        for node in world.nodes:
            node.listeners = ()
        world.start(serve(world.bootstrap), "gateway")
        return world.run(write_and_read(world), timeout=3_000), world.trace


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
def test_an_idempotent_producer_stores_each_record_once_under_faults(seed):
    assert run(seed)[0] == [b"%d" % number for number in range(COUNT)]


@pytest.mark.release
def test_the_same_seed_gives_the_same_run():
    assert run(1) == run(1)


def test_silent_connections_are_closed_and_so_is_the_one_that_holds_most(monkeypatch):
    monkeypatch.setattr(limits, "READ_AHEAD_BYTES_TOTAL_MAX", 50_000)

    async def closed_after(*, sent: bytes) -> int:
        loop = asyncio.get_running_loop()
        reader, writer = await connect()
        begun = loop.time()
        writer.write(sent)
        with suppress(OSError):
            await reader.read()
        writer.close()
        return round(loop.time() - begun)

    async def main():
        unfinished = (1_000_000).to_bytes(4, "big")
        return await asyncio.gather(
            closed_after(sent=b""),
            closed_after(sent=unfinished + bytes(20_000)),
            closed_after(sent=unfinished + bytes(40_000)),
            closed_after(sent=framed(ApiVersionsRequest())),
        )

    with simulated(1, nodes=1) as world:
        world.start(serve(world.bootstrap), "gateway")
        silent, small, large, idle = world.run(main(), timeout=1_000)
    assert large == 0
    for seconds in silent, small, idle:
        assert server.IDLE_S <= seconds <= server.IDLE_S + server.GREETING_S
