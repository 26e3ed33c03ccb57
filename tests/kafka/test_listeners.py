"""A client is told the addresses of the listener through which it has come."""

from __future__ import annotations

import socket

import pytest

from aegis_cluster.config import HostPort
from aegis_cluster.errors import ConfigError
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import (
    DescribeClusterRequest,
    FindCoordinatorRequest,
    MetadataRequest,
)
from aegis_cluster.network.gateway_arguments import GatewayArguments
from aegis_cluster.node.gateways import Gateway, GatewayProcess
from aegis_cluster.node_config import load_node_config
from tests.gateway_nodes import GatewayNodes
from tests.kafka.requests import create
from tests.kafka.wire import Wire, ask_until

KAFKA = 'kafka = "127.0.0.1:9092"\n'


def loaded(tmp_path, lines, host="127.0.0.1"):
    peer = HostPort(host, 7100)
    head = (
        f'[node]\nname = "a"\nbase_port = 7100\ndata = "d"\nhost = "{host}"\npeers = ["{peer}"]\n'
    )
    (file := tmp_path / "node.toml").write_text(head + lines)
    return load_node_config(file)


def test_listeners_advertise_their_own_addresses_unless_they_say_others(tmp_path):
    lines = """insecure = true
        [[node.kafka_listeners]]
        name = "all"
        address = "0.0.0.0:1"
        [[node.kafka_listeners]]
        name = "mapped"
        address = "0.0.0.0:2"
        advertised = "localhost:3"
    """
    reported = loaded(tmp_path, KAFKA + lines, "10.0.0.5").advertised_listeners
    assert reported == {"all": ("10.0.0.5", 1), "mapped": ("127.0.0.1", 3)}


def test_a_listener_of_ipv4_is_not_advertised_at_an_address_of_ipv6(tmp_path):
    config = loaded(tmp_path, 'insecure = true\nkafka = "0.0.0.0:9092"\n', "::1")
    assert config.kafka_reached_at == ("127.0.0.1", 9092)


@pytest.mark.parametrize(
    ("listeners", "says"),
    [
        ('"127.0.0.1:1"', "listeners with different names"),
        ('["127.0.0.1:1"]', "listeners with different names"),
        ('[{name = "a"}]', "listeners with different names"),
        ('[{name = "a", address = "127.0.0.1:1", tls = true}]', "listeners with different names"),
        ('[{name = "", address = "127.0.0.1:1"}]', "listeners with different names"),
        ('[{name = "a", address = "[::1]:1"}, {name = "a", address = "[::1]:2"}]', "different"),
        ('[{name = "a", address = "[::1]:1", advertised = "0.0.0.0:1"}]', "`advertised`"),
        ('[{name = "a", address = "0.0.0.0:1"}]', "let clients authenticate over TLS"),
    ],
)
def test_wrong_listeners_are_refused(tmp_path, listeners, says):
    with pytest.raises(ConfigError, match=f"`node.kafka_listeners` .*{says}"):
        loaded(tmp_path, f"{KAFKA}kafka_listeners = {listeners}\n")


def test_listeners_need_the_first_one(tmp_path):
    with pytest.raises(ConfigError, match=r"`node.kafka` is missing"):
        loaded(tmp_path, 'kafka_listeners = [{name = "a", address = "127.0.0.1:1"}]\n')


def test_a_taken_port_of_a_listener_is_named_and_leaves_no_other_open(monkeypatch):
    monkeypatch.setattr("aegis_cluster.node.gateways.BIND_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = HostPort(*other.getsockname())
        gateway = Gateway("kafka", "", HostPort("127.0.0.1", 0), others=(("host", taken, taken),))
        with pytest.raises(ConfigError, match=f"{taken} of `host` cannot be used"):
            GatewayProcess(gateway, GatewayArguments(node=1, nodes=()), notify=print)


@pytest.mark.processes
@pytest.mark.slow
def test_each_listener_has_its_own_brokers_leaders_and_coordinators(tmp_path):
    """Nothing listens at the advertised addresses, as behind a port mapping. Node 3 lacks one."""
    nodes = GatewayNodes(tmp_path, 'kafka = "{address}"\n', 3)
    inner = f"127.0.0.1:{nodes.base_port + 198}"
    for node in (1, 2, 3):
        address = f"127.0.0.1:{nodes.base_port + 100 * node + 98}"
        listener = f'{{name = "inner", address = "{address}", advertised = "127.0.0.9:{node}"}}'
        with (tmp_path / "nodes" / f"node-{node}.toml").open("a") as file:
            file.write(f'kafka_advertised = "127.0.0.8:{node}"\n')
            file.write(f"kafka_listeners = [{listener if node < 3 else ''}]\n")
    try:
        nodes.up()
        with Wire(nodes.addresses[0]) as first, Wire(inner) as second:
            first.ask(create("orders", partitions=6))
            for wire, host, count in ((first, "127.0.0.8", 3), (second, "127.0.0.9", 2)):
                check_advertised(wire, {node: (host, node) for node in range(1, count + 1)})
    finally:
        nodes.down()


def check_advertised(wire, addresses):
    def leaders(answer):
        (topic,) = (topic for topic in answer.topics if topic.name == "orders")
        return {(partition.error_code, partition.leader_id) for partition in topic.partitions}

    hidden = {(ErrorCode.LISTENER_NOT_FOUND, -1)} if len(addresses) < 3 else set()
    expected = {(ErrorCode.NONE, node) for node in addresses} | hidden
    metadata = ask_until(wire, MetadataRequest(None), lambda answer: leaders(answer) == expected)
    assert {broker.node_id: (broker.host, broker.port) for broker in metadata.brokers} == addresses
    described = wire.ask(DescribeClusterRequest())
    assert {
        broker.broker_id: (broker.host, broker.port) for broker in described.brokers
    } == addresses
    assert {metadata.controller_id, described.controller_id} <= addresses.keys()

    def coordinators(answer):
        return {
            coordinator.node_id: (coordinator.host, coordinator.port)
            for coordinator in answer.coordinators
            if not coordinator.error_code
        }

    request = FindCoordinatorRequest(coordinator_keys=[f"group-{n}" for n in range(50)])
    ask_until(wire, request, lambda answer: coordinators(answer) == addresses)
