"""A Kafka broker for one test.

The idea: it runs in a process of its own (`broker_process`), as one in a container would. So it
notices nothing of the clocks, sockets and files that a test patches.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import engine, sync
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.connection.metadata import OneNodeRoutes
from aegis_cluster.config import HostPort, StreamingConfig
from aegis_cluster.errors import Misuse
from aegis_cluster.network.gateway_arguments import require_http_libraries
from aegis_cluster.node.embedded_gateways import EmbeddedGateways
from aegis_cluster.node.gateways import HTTP_MODULE, Gateway
from aegis_cluster.node.local_cluster.kafka_probe import brokers_at
from aegis_cluster.testing.kafka_options import KafkaOptions
from aegis_cluster.testing.served_directory import served

if TYPE_CHECKING:
    from pathlib import Path

START_S: Final = 60.0
_MODULE: Final = "aegis_cluster.testing.broker_process"


@dataclass(frozen=True, slots=True)
class KafkaBroker:
    """A running broker.

    bootstrap_servers: its address for Kafka clients.
    bootstrap: its address for `connect()` and `AEGIS_BOOTSTRAP`.
    engine: a blocking engine with the same topics.
    """

    bootstrap_servers: str
    engine: sync.StreamingEngine
    _http: str = ""
    bootstrap: str = ""

    @property
    def producer_config(self) -> dict[str, str]:
        """Settings for a producer of confluent-kafka, which then chooses the same partition for a
        key as all other clients do."""
        return {"bootstrap.servers": self.bootstrap_servers, "partitioner": "murmur2_random"}

    @property
    def schema_registry_url(self) -> str:
        """The address of the schema registry. Raises `Misuse` without the option `http`."""
        if not self._http:
            raise Misuse("This broker has no schema registry; give it the option `http=True`.")
        return self._http


class _OnlyEngine(engine.StreamingEngine):
    """The engine of the broker's node. It acts as one on a shared directory."""

    def __init__(self, routes: OneNodeRoutes, control: str, address: HostPort) -> None:
        super().__init__(bootstrap=[control], config=StreamingConfig(), kafka=address, shared=True)
        self._routes = routes

    def _client(self) -> ClusterClient:
        return ClusterClient(self._bootstrap, routes=self._routes)

    @property
    def is_embedded(self) -> bool:
        return True


@contextmanager
def kafka_broker(*, directory: Path | None = None, **keywords: Any) -> Iterator[KafkaBroker]:
    """Run an empty broker on 127.0.0.1, and remove its data afterwards.

    keywords: those of `KafkaOptions`.
    directory: where it keeps its files meanwhile; None: the system's place for temporary files.
    """
    options = KafkaOptions.of(keywords)
    with (
        tempfile.TemporaryDirectory(prefix="aegis-kafka-", dir=directory) as data,
        closing(EmbeddedGateways(options.settings)) as gateways,
    ):
        kafka = Gateway("kafka", _MODULE, HostPort("127.0.0.1", options.port or 0))
        address = gateways.start(kafka, directory=data)
        http = None
        if options.http:
            require_http_libraries()
            http = gateways.start(Gateway("http", HTTP_MODULE, HostPort("127.0.0.1", 0)))
        gateways.wait()
        brokers_at(address, START_S)
        control = gateways.endpoints.control
        only = _OnlyEngine(OneNodeRoutes(*gateways.endpoints), control, address)
        with served(data, gateways.endpoints), sync.StreamingEngine(only) as blocking:
            options.create_in(blocking)
            yield KafkaBroker(
                str(address), blocking, f"http://{http}" if http else "", os.path.abspath(data)
            )
