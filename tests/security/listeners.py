"""Tries each listener of a running cluster that has the topic `payroll`, as several users."""

from __future__ import annotations

import asyncio
import base64
import json
import subprocess
import urllib.error
import urllib.request
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, NewTopic

from aegis_cluster import StreamingEngine
from aegis_cluster.config import SecuritySettings, StreamingConfig
from aegis_cluster.errors import AegisError, Forbidden, TopicNotFound
from aegis_cluster.node.local_cluster.kafka_probe import brokers_at
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from aegis_cluster.node_config import NodeConfig
    from tests.cluster_directory import Directory

TOPIC = "payroll"
SALARY = "ann earns 100"
PASSWORD = "a password"
READS = (
    "/subjects",
    "/metrics",
    "/openapi.json",
    f"/topics/{TOPIC}/messages?from=earliest",
    "/ui/api/cluster",
    "/ui/api/topics",
    f"/ui/api/topics/{TOPIC}/search",
)
CHANGES = (
    ("POST", "/sql", {"query": f"SELECT * FROM {TOPIC}"}),
    ("POST", f"/topics/{TOPIC}/messages", {"payload": "forged"}),
    ("POST", "/subjects/s/versions", {"schema": '"int"'}),
    ("POST", "/ui/api/topics", {"name": "mine"}),
    ("DELETE", f"/ui/api/topics/{TOPIC}", None),
)


def http(address, path, method="GET", body=None, user=None) -> tuple[int, str]:
    """Return the status and the text of an answer."""
    headers = {"content-type": "application/json"}
    if user is not None:
        login = base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()
        headers["authorization"] = f"Basic {login}"
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{address}{path}", data, headers, method=method)
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with direct.open(request, timeout=WAIT_MAX_S) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as refusal:
        with refusal:
            return refusal.code, refusal.read().decode()


def kafka(address, user=None) -> AdminClient:
    login = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": user,
        "sasl.password": PASSWORD,
    }
    return AdminClient({"bootstrap.servers": str(address), **(login if user else {})})


@dataclass
class Secured:
    """A running cluster.

    options: make a command act as its administrator.
    """

    directory: Directory
    nodes: list[NodeConfig]
    options: tuple[str, ...] = ()

    def aegis(self, line: str, stdin: str = "") -> str:
        with self.directory.start(*line.split(), *self.options, stdin=subprocess.PIPE) as process:
            out, error = process.communicate(stdin.encode(), WAIT_MAX_S)
        assert process.returncode == 0, f"{line}: {error.decode()}"
        return out.decode()

    def fill(self) -> None:
        self.aegis(f"topic create {TOPIC}")
        self.aegis(f"publish {TOPIC}", f"{SALARY}\n")

    def assert_closed(self) -> None:
        """Nobody but the user `reader`, whom this adds, can read or change anything."""
        credential = self.aegis("keys issue nobody").strip()
        self.aegis("user add nobody --replace", PASSWORD)
        self.aegis(f"user add reader --replace --viewer --topic {TOPIC}", PASSWORD)
        for node in self.nodes:
            assert node.data.stat().st_mode & 0o077 == 0
            asyncio.run(_assert_native_closed(node, credential))
            _assert_kafka_closed(node.kafka)
            _assert_http_closed(node.http)
            if node.http_metrics is not None:
                assert TOPIC not in http(node.http_metrics, "/metrics")[1]
                assert http(node.http_metrics, READS[3])[0] == 404
        assert {*json.loads(self.aegis("topic list --json"))} - {"__audit", "_schemas"} == {TOPIC}
        assert self.aegis(f"consume {TOPIC} --from earliest --to-end").count("\n") == 1


async def _assert_native_closed(node: NodeConfig, credential: str) -> None:
    with pytest.raises(AegisError, match="keys"):
        async with StreamingEngine.connect(node.endpoint, config=StreamingConfig()):
            pass
    config = StreamingConfig(security=SecuritySettings(credential=credential))
    async with StreamingEngine.connect(node.endpoint, config=config) as engine:
        assert await engine.list_topics() == []
        for call in (
            lambda: engine.history(TOPIC, 1),
            lambda: engine.publish(TOPIC, "forged"),
            lambda: engine.create_topic("mine"),
            lambda: engine.delete_topic(TOPIC),
            lambda: engine.cluster.users(None, engine.deadline(None)),
        ):
            with pytest.raises((Forbidden, TopicNotFound)):
                await call()


def _assert_kafka_closed(address) -> None:
    with pytest.raises(ConnectionError):
        brokers_at(address, WAIT_MAX_S)
    assert TOPIC in kafka(address, "reader").list_topics(timeout=WAIT_MAX_S).topics
    nobody = kafka(address, "nobody")
    assert nobody.list_topics(timeout=WAIT_MAX_S).topics == {}
    for futures in (nobody.create_topics([NewTopic("mine")]), nobody.delete_topics([TOPIC])):
        (future,) = futures.values()
        with pytest.raises(KafkaException, match="AUTHORIZATION_FAILED"):
            future.result(WAIT_MAX_S)


def _assert_http_closed(address) -> None:
    assert SALARY in http(address, READS[-1], user="reader")[1]
    for path in READS:
        assert http(address, path)[0] == 401, path
        status, text = http(address, path, user="nobody")
        assert status == 403 or (TOPIC not in text and SALARY not in text), path
    for method, path, body in CHANGES:
        assert http(address, path, method, body)[0] == 401, path
        status, text = http(address, path, method, body, "nobody")
        assert status in (400, 403, 404), (path, text)
        assert SALARY not in text
