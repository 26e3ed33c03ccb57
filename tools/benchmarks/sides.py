"""The systems that are compared, each with its build and its client."""

from __future__ import annotations

from typing import Final, NamedTuple

PURE, COMPILED = "pure", "compiled"
RELEASED: Final = "0.4.0"
LAST_RELEASED: Final = "0.7.0"


class Side(NamedTuple):
    """module: has `prepare`, which installs the system, and `running`. build: of this project;
    empty for a peer. unsynced_of: the side whose servers it uses, with their syncs switched off."""

    title: str
    module: str
    build: str = ""
    is_encrypted: bool = False
    unsynced_of: str = ""


OURS, GATEWAY, KEYS, RELEASE = "ours", "gateway", "keys", "release"
KAFKA, UNSYNCED, TLS, NATS = "kafka", "kafka-unsynced", "kafka-tls", "nats"
DIRECTORY, TLS_GATEWAY = "directory", "tls-gateway"
PREVIOUS, PREVIOUS_KEYS = "previous", "previous-keys"
SIDES: Final = {
    OURS: Side("Aegis Cluster", OURS, PURE),
    "compiled": Side("Aegis Cluster, compiled", OURS, COMPILED),
    GATEWAY: Side("Aegis Cluster with confluent-kafka", GATEWAY, PURE),
    "compiled-gateway": Side("Aegis Cluster with confluent-kafka, compiled", GATEWAY, COMPILED),
    KAFKA: Side("Kafka", KAFKA),
    UNSYNCED: Side("Kafka without fsync", KAFKA, unsynced_of=KAFKA),
    NATS: Side("NATS JetStream", NATS),
    KEYS: Side("Aegis Cluster with keys", OURS, PURE, is_encrypted=True),
    "compiled-keys": Side("Aegis Cluster with keys, compiled", OURS, COMPILED, is_encrypted=True),
    TLS_GATEWAY: Side("Aegis Cluster with confluent-kafka and TLS", GATEWAY, PURE, True),
    "compiled-tls-gateway": Side(
        "Aegis Cluster with confluent-kafka and TLS, compiled", GATEWAY, COMPILED, True
    ),
    TLS: Side("Kafka with TLS", KAFKA, is_encrypted=True),
    RELEASE: Side("Release 0.4", OURS, RELEASED),
    "release-gateway": Side("Release 0.4 with confluent-kafka", GATEWAY, RELEASED),
    PREVIOUS: Side("Release 0.7", OURS, LAST_RELEASED),
    PREVIOUS_KEYS: Side("Release 0.7 with keys", OURS, LAST_RELEASED, is_encrypted=True),
    "postgres": Side("PostgreSQL with standbys", "events"),
    "celery": Side("Celery on Redis", "jobs.redis"),
    DIRECTORY: Side("Celery on a directory", "jobs.directory", PURE),
    "compiled-directory": Side("Celery on a directory, compiled", "jobs.directory", COMPILED),
    "celery-synced": Side("Celery on Redis with fsync", "jobs.synced_redis"),
}
BUILDS: Final = {
    OURS: (OURS, "compiled"),
    GATEWAY: (GATEWAY, "compiled-gateway"),
    KEYS: (KEYS, "compiled-keys"),
    TLS_GATEWAY: (TLS_GATEWAY, "compiled-tls-gateway"),
    DIRECTORY: (DIRECTORY, "compiled-directory"),
}
"""The pure and the compiled side of each way to use this project."""


def host_of(name: str) -> str:
    """The side whose process runs this one."""
    return SIDES[name].unsynced_of or name
