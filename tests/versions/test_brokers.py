"""Kafka's clients find all brokers at each step of a rolling upgrade, and after it."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine, versions
from aegis_cluster.kafka.messages.cluster import MetadataRequest
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import (
    ClusterOptions,
    bootstrap_of,
    load_nodes,
    write_nodes,
)
from aegis_cluster.wire.descriptions import Listener, NodeInfo, node_to_fields
from chaos.rolling.cluster import RollingCluster
from chaos.rolling.programs import PREVIOUS, TODAY
from chaos.rolling.release_loader import load
from tests.kafka.wire import Wire, ask_until
from tests.tiers import does_not_apply
from tests.waiting import wait_until


@pytest.mark.simulation
def test_the_clients_of_a_release_pass_over_the_listeners_of_a_node(old) -> None:
    info = NodeInfo(1, "new", "node-1", "host", 7100, 1, "boot", (Listener("", "host", 9092),))
    module = "cluster.metadata" if versions.release_of(old.version) < 3 else "wire.descriptions"
    theirs = load(old.version, module).node_from_fields(node_to_fields(info))
    assert (theirs.host, theirs.base_port, theirs.boot_id) == ("host", 7100, "boot")


@pytest.mark.versions
@pytest.mark.timeout(900)
def test_all_gateways_name_all_brokers_while_the_cluster_is_upgraded(old, tmp_path) -> None:
    if old.version != PREVIOUS:
        does_not_apply("this release does not run beside ours")
    base = free_base_port(3)
    ports = {node: base + 9 + node for node in (1, 2, 3)}

    def check_brokers() -> None:
        for port in ports.values():
            with Wire(f"127.0.0.1:{port}") as wire:
                ask_until(
                    wire,
                    MetadataRequest([]),
                    lambda reported: {row.node_id: row.port for row in reported.brokers} == ports,
                )

    async def registered() -> list[tuple[Listener, ...] | None]:
        async with StreamingEngine.connect(bootstrap_of(load_nodes(tmp_path))) as engine:
            return [info.listeners for info in engine.cluster.metadata.nodes.values()]

    try:
        write_nodes(tmp_path, ClusterOptions(3, base_port=base, kafka=True, kafka_port=ports[1]))
        old.aegis(tmp_path, "cluster", "up")
        cluster = RollingCluster(tmp_path)
        for name in cluster.nodes:
            cluster.restart(name, TODAY)
            check_brokers()
        TODAY.aegis(tmp_path, "cluster", "finalize")
        expected = [(Listener("", "127.0.0.1", port),) for port in ports.values()]
        wait_until(lambda: asyncio.run(registered()) == expected, "all addresses are registered")
        check_brokers()
    finally:
        TODAY.aegis(tmp_path, "cluster", "down")
