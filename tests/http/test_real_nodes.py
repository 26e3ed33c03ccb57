"""The doors of real nodes, each in its own process."""

from __future__ import annotations

import asyncio
import json
import ssl
import sys
from contextlib import suppress
from functools import partial
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient, SchemaRegistryError

from aegis_cluster import ClientKeys, StreamingEngine
from aegis_cluster.http import __main__ as door
from aegis_cluster.logins.passwords import new_user
from aegis_cluster.network.gateway_arguments import HTTP_LIBRARIES
from aegis_cluster.node.supervision import EXIT_CONFIG
from tests.gateway_nodes import TLS, GatewayNodes, certify, gateway_nodes
from tests.http.route_table import check_every_route
from tests.http.users import EVERYTHING, GatewayCluster
from tests.schemas.test_schema_registry import FLIGHT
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


@pytest.mark.release
def test_all_doors_have_the_same_schemas_and_report_when_the_majority_is_lost(tmp_path):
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
            wait_until(
                lambda url=url: "\nkafka_brokers 3.0\n" in get(f"{url}/metrics")[1], "3 nodes"
            )
            wait_until(lambda url=url: get(f"{url}/ready")[0] == 200, "the node is ready")

        cluster.run("cluster", "kill", "node-1")
        with SchemaRegistryClient({"url": urls[2]}) as third:
            assert {kind: third.get_latest_version(kind).schema_id for kind in SCHEMAS} == ids
            assert third.register_schema("more", Schema('"long"', "AVRO")) == 4

        cluster.run("cluster", "kill", "node-2")
        wait_until(lambda: "no majority" in get(f"{urls[2]}/ready")[1], "the reason is known")
        assert get(f"{urls[2]}/ready")[0] == 503
        wait_until(lambda: get(f"{urls[2]}/health")[0] == 200, "the node is healthy all the same")


def test_a_door_with_logins_rules_a_renewed_certificate_and_an_address_for_metrics(tmp_path):
    authority = certify(tmp_path)
    node = GatewayNodes(tmp_path, HTTP + "http_users = true\n" + TLS, 1)
    url, metrics = f"https://{node.addresses[0]}", f"127.0.0.1:{node.base_port + 198}"
    file = tmp_path / "nodes" / "node-1.toml"
    file.write_text(
        file.read_text().replace("http_users", f'http_metrics = "{metrics}"\nhttp_users')
    )

    async def prepare():
        async with node.engine(60) as engine:
            site = GatewayCluster(engine, None)
            await engine.create_topic("secret")
            token = (await site.user("ann", "all subject own*")).login.split()[1]
            await site.cluster.set_user(new_user("ann", b"pass"), site.deadline, replace=True)
            await site.enforce()
            return token

    def registered(subject, **login):
        settings = {"url": url, "ssl.ca.location": authority, "timeout": 60, "max.retries": 20}
        settings |= {key.replace("_", "."): value for key, value in login.items()}
        with SchemaRegistryClient(settings) as client:
            try:
                return client.register_schema(subject, Schema('"long"', "AVRO"))
            except SchemaRegistryError as error:
                return error.http_status_code, error.error_code

    def is_renewed(address):
        with suppress(URLError):
            return get(f"https://{address}/health", ssl.create_default_context(cafile=authority))

    try:
        node.up()
        bearer = {"bearer_auth_token": asyncio.run(prepare())}
        bearer |= {"bearer_auth_credentials_source": "STATIC_TOKEN"}
        bearer |= {"bearer_auth_logical_cluster": "-", "bearer_auth_identity_pool_id": "-"}
        assert registered("own") == (401, 401)
        assert registered("own", basic_auth_user_info="ann:wrong") == (401, 401)
        assert registered("own", basic_auth_user_info="ann:pass") == 1
        assert registered("own-too", **bearer) == 1
        assert registered("other", **bearer) == (403, 40301)

        certify(tmp_path)
        for address in (node.addresses[0], metrics):
            wait_until(partial(is_renewed, address), "the new certificate is used")
        trusting = ssl.create_default_context(cafile=authority)
        scrape = partial(get, f"https://{metrics}/metrics", trusting)
        wait_until(lambda: "kafka_brokers" in scrape()[1], "there are metrics")
        assert "secret" not in scrape()[1]
        assert "\naegis_failed_backups 0.0" in scrape()[1]
        of_node = get(f"https://{metrics}/metrics/node", trusting)[1]
        assert "\naegis_node_certificate_expiry_timestamp_seconds " in of_node
        assert get(f"https://{metrics}/subjects", trusting)[0] == 404
        assert get(f"{url}/metrics", trusting)[0] == 401
    finally:
        node.down()


@pytest.mark.versions
def test_every_route_of_real_nodes_with_keys_is_refused_or_served_as_declared(tmp_path):
    async def check():
        keys = ClientKeys(tmp_path / "nodes/keys/client.key", servers=tmp_path / "nodes/keys/peers")
        async with StreamingEngine.connect(nodes.bootstrap, keys=keys) as engine:
            host, port = nodes.addresses[1].split(":")
            site = GatewayCluster(engine, (host, int(port)))
            await site.allow("client", *EVERYTHING)
            await check_every_route(site)

    nodes = GatewayNodes(tmp_path, HTTP + "http_users = true\nhttp_data = true\n", 3)
    try:
        nodes.run("cluster", "up", "--secure", "--timeout", "120s")
        asyncio.run(check())
    finally:
        nodes.down()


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
