"""The doors of real nodes, each in its own process."""

from __future__ import annotations

import json
import ssl
import sys
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient, SchemaRegistryError

from aegis_cluster.http import __main__ as door
from aegis_cluster.network.gateway_arguments import HTTP_LIBRARIES
from aegis_cluster.node.supervision import EXIT_CONFIG
from tests.gateway_nodes import TLS, GatewayNodes, certify, gateway_nodes
from tests.http.test_schema_registry import FLIGHT
from tests.waiting import wait_until

pytestmark = pytest.mark.processes

HTTP = 'http = "{address}"\n'
SCHEMAS = {
    "AVRO": (json.dumps(FLIGHT), '"string"'),
    "JSON": ('{"type":"object"}', '{"type":"string"}'),
    "PROTOBUF": (
        'syntax = "proto3"; message Flight { int32 delay = 1; }',
        'syntax = "proto3"; message Flight { string delay = 1; }',
    ),
}
"""A schema of each type, and one that cannot follow it."""


def get(url: str, context: ssl.SSLContext | None = None) -> tuple[int, str]:
    try:
        answer = urlopen(url, timeout=60, context=context)
    except HTTPError as error:
        answer = error
    with answer:
        return answer.status, answer.read().decode()


@pytest.mark.base
def test_all_doors_have_the_same_schemas_and_tell_when_the_majority_is_lost(tmp_path):
    with gateway_nodes(tmp_path, HTTP, nodes=3) as cluster:
        urls = [f"http://{address}" for address in cluster.addresses]
        ids = {}
        with (
            SchemaRegistryClient({"url": urls[0]}) as first,
            SchemaRegistryClient({"url": urls[1]}) as second,
        ):
            for kind, (text, other) in SCHEMAS.items():
                ids[kind] = first.register_schema(kind, Schema(text, kind))
                with pytest.raises(SchemaRegistryError) as refused:
                    second.register_schema(kind, Schema(other, kind))
                assert refused.value.http_status_code == 409
        assert sorted(ids.values()) == [1, 2, 3]
        for url in urls:
            wait_until(lambda url=url: "\nkafka_brokers 3\n" in get(f"{url}/metrics")[1], "3 nodes")
            wait_until(lambda url=url: get(f"{url}/ready")[0] == 200, "the node is ready")

        cluster.run("cluster", "kill", "node-1")
        with SchemaRegistryClient({"url": urls[2]}) as third:
            assert {kind: third.get_latest_version(kind).schema_id for kind in SCHEMAS} == ids
            assert third.register_schema("more", Schema('"long"', "AVRO")) == 4

        cluster.run("cluster", "kill", "node-2")
        wait_until(lambda: "no majority" in get(f"{urls[2]}/ready")[1], "the reason is known")
        assert get(f"{urls[2]}/ready")[0] == 503
        wait_until(lambda: get(f"{urls[2]}/health")[0] == 200, "the node is healthy all the same")


def test_a_door_with_a_certificate_speaks_tls(tmp_path):
    trusting = ssl.create_default_context(cafile=certify(tmp_path))
    with gateway_nodes(tmp_path, HTTP + TLS) as node:
        status, text = get(f"https://{node.addresses[0]}/subjects", trusting)
        assert (status, text) == (200, "[]")


def test_a_missing_certificate_ends_the_start_with_a_sentence(tmp_path):
    node = GatewayNodes(tmp_path, HTTP + TLS, 1)
    try:
        said = node.up(code=1)
    finally:
        node.down()
    assert "of `[node.tls]` cannot be used: No such file" in said
    assert "Traceback" not in said


@pytest.mark.parametrize("library", HTTP_LIBRARIES)
def test_a_missing_library_is_one_sentence(library, monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, library, None)
    monkeypatch.setattr(door, "gateway_start", lambda _: None)
    assert door.main("") == EXIT_CONFIG
    (sentence,) = caplog.messages
    assert "pip install 'aegis-cluster[http]'" in sentence
