"""Tests what a shard says just after its start."""

from __future__ import annotations

from dataclasses import replace

from aegis_cluster.config import NodeAddress
from aegis_cluster.wire.descriptions import node_from_fields
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, Host


def ports_for_clients(cluster, host):
    nodes = Client(cluster, host).ask(Api.METADATA, [0, [], True]).fields[3]
    return [node_from_fields(fields).base_port for fields in nodes]


def test_clients_learn_no_address_that_a_cluster_had_before_it_was_copied(monkeypatch):
    cluster = Cluster()
    cluster.registered()
    context = Host.context
    peers = tuple(NodeAddress("127.0.0.1", port) for port in (8100, 8200, 8300))

    def copied(host):  # the files have other addresses than the metadata
        return replace(context(host), peers=peers, address=peers[host.key.node - 1])

    monkeypatch.setattr(Host, "context", copied)
    for host in list(cluster.alive):
        cluster.kill(host)
    cluster.host(1).start()
    cluster.host(2).start()
    first = cluster.host(1)
    cluster.until(lambda: first.alive.metadata.is_fresh, "it has caught up")
    assert ports_for_clients(cluster, first) == [8100, 8200, 8300]

    elsewhere = NodeAddress("127.0.0.1", 9300)
    monkeypatch.setattr(Host, "context", lambda self: replace(context(self), address=elsewhere))
    cluster.host(3).start()
    cluster.until(lambda: ports_for_clients(cluster, first)[2] == 9300, "its new address counts")


def test_a_slow_start_is_not_taken_for_a_node_that_cannot_join(caplog):
    cluster = Cluster(1)
    cluster.registered()
    (host,) = cluster.alive
    cluster.kill(host)
    host.start()
    cluster.now_ms += 60_000
    cluster.registered()
    cluster.tick(20)
    assert "waits to join" not in caplog.text
