"""One broker of Apache Kafka, with the defaults of our gateway and without its long pauses."""

from __future__ import annotations

import contextlib
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.config import HostPort
from aegis_cluster.errors import Unavailable
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.kafka_probe import brokers_at
from tools.benchmarks import install, kafka, servers

if TYPE_CHECKING:
    from collections.abc import Iterator

START_S: Final = 180.0
_JAVA: Final = ("java", "-Xmx512M", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
"""It starts quickly this way, and its speed does not matter here."""
SETTINGS: Final = {
    "node.id": 1,
    "process.roles": "broker,controller",
    "controller.listener.names": "CONTROLLER",
    "num.partitions": 4,
    "offsets.topic.num.partitions": 1,
    "offsets.topic.replication.factor": 1,
    "transaction.state.log.num.partitions": 1,
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "share.coordinator.state.topic.num.partitions": 1,
    "share.coordinator.state.topic.replication.factor": 1,
    "share.coordinator.state.topic.min.isr": 1,
    "group.share.assignment.interval.ms": 0,
    "group.initial.rebalance.delay.ms": 0,
    "group.consumer.assignment.interval.ms": 0,
    "log.cleaner.backoff.ms": 200,
    "log.cleaner.dedupe.buffer.size": 4 << 20,
    "log.initial.task.delay.ms": 0,
    "log.retention.check.interval.ms": 200,
}
_GUARDED: Final = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "listener.security.protocol.map": (
        "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT"
    ),
    "sasl.enabled.mechanisms": "SCRAM-SHA-256",
    "listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config": (
        "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    ),
}


@contextlib.contextmanager
def apache_kafka(admin: tuple[str, str] | None = None) -> Iterator[str]:
    """Run the broker, and give its address. Raises `ConfigError` without Java and Maven.

    admin: the name and password of its first user. Clients then log in, and ACLs are enforced.
    """
    kafka.prepare()
    base = free_base_port(1)
    address, controller = HostPort("127.0.0.1", base + 100), HostPort("127.0.0.1", base + 101)
    with tempfile.TemporaryDirectory(prefix="apache-kafka-") as directory:
        settings = SETTINGS | {
            "listeners": f"PLAINTEXT://{address},CONTROLLER://{controller}",
            "controller.quorum.bootstrap.servers": controller,
            "log.dirs": Path(directory, "data"),
        }
        guarded, users = HostPort("127.0.0.1", base + 102), []
        if admin is not None:
            name, password = admin
            users = ["--add-scram", f"SCRAM-SHA-256=[name={name},password={password}]"]
            settings |= _GUARDED | {
                "listeners": f"{settings['listeners']},SASL_PLAINTEXT://{guarded}",
                "super.users": f"User:ANONYMOUS;User:{name}",
            }
        file = Path(directory, "kafka.properties")
        file.write_text("".join(f"{name}={value}\n" for name, value in settings.items()), "utf-8")
        java = [*_JAVA, "-cp", f"{kafka.libraries()}/*"]
        tool = ("kafka.tools.StorageTool", "format", "--standalone", "--cluster-id", "judge")
        install.run(*java, *tool, "--config", file, *users)
        with servers.running(Path(directory), {"kafka": [*java, "kafka.Kafka", file]}) as running:
            _wait_until_served(address, running)
            yield str(address if admin is None else guarded)


def _wait_until_served(address: HostPort, running: servers.Servers) -> None:
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        running.check()
        with contextlib.suppress(OSError):
            if brokers_at(address, START_S):
                return
        time.sleep(0.1)
    raise Unavailable(f"Apache Kafka did not serve at {address} within {START_S:.0f} s.")
