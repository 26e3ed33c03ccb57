"""This project's cluster with the client of Apache Kafka, which has the same settings as there."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

import confluent_kafka

from tools.benchmarks.certificates import certify
from tools.benchmarks.kafka import KafkaClient, tls_of_clients
from tools.benchmarks.ours import OurNodes, nodes_in

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from aegis_cluster.bench.stage import Stage


def prepare() -> str:
    """Return the version."""
    return f"confluent-kafka {confluent_kafka.version()}"


@contextlib.asynccontextmanager
async def running(place: Path, *, synced: bool, encrypted: bool = False) -> AsyncIterator[Gateways]:
    """Run a cluster in a directory. synced: each write is synced before it is acknowledged.
    encrypted: the client uses TLS, and all other links have keys."""
    options: dict[str, Any] = {}
    if encrypted:
        options = {"secure": True, "tls": certify(place), "kafka_login": False}
    settings = tls_of_clients(options["tls"][0]) if encrypted else {}
    async with nodes_in(place, synced=synced, kafka=True, **options) as stage:
        yield Gateways(stage, settings)


class Gateways(KafkaClient, OurNodes):
    """A cluster and its client."""

    def __init__(self, stage: Stage, settings: dict[str, str]) -> None:
        addresses = (str(node.config.kafka_reached_at) for node in stage.nodes)
        KafkaClient.__init__(self, ",".join(addresses), **settings)
        OurNodes.__init__(self, stage)
