"""Apache Kafka, with confluent-kafka, whose work is done in C.

Each node is a broker and a controller, with the JVM's settings of `kafka-server-start.sh`.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import signal
import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import confluent_kafka
import msgspec
from confluent_kafka.admin import (  # type: ignore[attr-defined]
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    OffsetSpec,
)

from aegis_cluster.errors import Unavailable
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from tools.benchmarks import install, servers
from tools.benchmarks.certificates import certify
from tools.benchmarks.system import LINGER_MS, NODES, SUMMED

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
    from pathlib import Path

    from tools.benchmarks.orders import Form
    from tools.benchmarks.servers import Commands, Servers
    from tools.benchmarks.system import Load, Record, Writer

VERSION: Final = "4.4.0"
START_S: Final = 180.0
_QUEUED: Final = 200_000
"""The client's queue in records. More would only wait longer."""
_POLL_S: Final = 0.05
_JAVA: Final = (
    "java", "-Xms1G", "-Xmx1G", "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35", "-XX:+ExplicitGCInvokesConcurrent",
)  # fmt: skip
JAVA_CLIENT: Final = ("java", "-Xms1G", "-Xmx2G", "-XX:+UseParallelGC")
"""For Kafka Streams and Connect: the collector with the highest throughput."""
_SYNC_AFTER: Final = "log.flush.interval.messages"
_NEVER: Final = 2**63 - 1
"""Kafka's default for it."""

PRODUCER: Final = {
    "enable.idempotence": True,  # implies acks=all
    "linger.ms": LINGER_MS,  # it spins while a batch is due and an earlier one is in flight
    "queue.buffering.max.messages": 10 * _QUEUED,
    "delivery.report.only.error": True,  # a call into Python for each record would cost more
}
SINGLE_PRODUCER: Final = {"enable.idempotence": True, "linger.ms": 0, "socket.nagle.disable": True}
CONSUMER: Final = {
    "group.id": "bench",
    "enable.auto.commit": False,
    "queued.min.messages": 1_000_000,
    "fetch.queue.backoff.ms": 10,  # by default it pauses for a second when its queue is full
}
MEMBER: Final = {"enable.auto.commit": True, "auto.offset.reset": "earliest"}


def prepare() -> str:
    """Install the servers, and return the versions. Raises `ConfigError` if that is impossible."""
    install.require("java")
    libraries()
    return f"Kafka {VERSION}, confluent-kafka {confluent_kafka.version()}"


def libraries() -> Path:
    """The directory with the jars of the server and its tools."""
    names = ("kafka_2.13", "kafka-tools")
    return install.jars(
        f"kafka-{VERSION}", *(f"org.apache.kafka:{name}:{VERSION}" for name in names)
    )


@contextlib.asynccontextmanager
async def running(
    place: Path, *, synced: bool, encrypted: bool = False, password: str | None = None
) -> AsyncIterator[Kafka]:
    """Run a cluster in a directory. synced: each write is synced before it is acknowledged.
    encrypted: all links use TLS. password: with TLS, that of the users `admin` and `shop`, and
    ACLs are on."""
    of_servers, of_clients = _tls(place) if encrypted else ({}, {})
    if password is not None:
        of_servers |= _sasl(password)
        of_clients |= {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN"}
        of_clients |= {"sasl.username": "admin", "sasl.password": password}
    protocol = of_clients.get("security.protocol", "PLAINTEXT")
    base = free_base_port(NODES)
    nodes = range(1, NODES + 1)
    controllers = {node: f"127.0.0.1:{base + 10 * node}" for node in nodes}
    brokers = {node: f"127.0.0.1:{base + 10 * node + 1}" for node in nodes}
    files = {}
    for node in nodes:
        settings = {
            "node.id": node,
            "process.roles": "broker,controller",
            "listeners": f"BROKER://{brokers[node]},CONTROLLER://{controllers[node]}",
            "listener.security.protocol.map": f"BROKER:{protocol},CONTROLLER:{protocol}",
            "inter.broker.listener.name": "BROKER",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.bootstrap.servers": ",".join(controllers.values()),
            "log.dirs": place / f"kafka-{node}",
            "min.insync.replicas": 2,
            "offsets.topic.num.partitions": 1,  # 50 would be made during the measurement
            "transaction.state.log.num.partitions": 1,
            "group.initial.rebalance.delay.ms": 0,
            "log.segment.delete.delay.ms": 1_000,  # not a minute later, in another row's turn
            _SYNC_AFTER: 1 if synced else _NEVER,
            **of_servers,
        }
        files[node] = properties(place / f"kafka-{node}", settings)
    java = [*_JAVA, "-cp", f"{libraries()}/*"]
    voters = ",".join(f"{node}@{controllers[node]}:{_id(node)}" for node in nodes)
    tool = [
        *java,
        "-XX:TieredStopAtLevel=1",
        "kafka.tools.StorageTool",
        "format",
        "--cluster-id",
        _id(0),
    ]
    for file in files.values():
        await asyncio.to_thread(
            install.run, *tool, "--initial-controllers", voters, "--config", file
        )
    commands: Commands = {f"kafka-{node}": [*java, "kafka.Kafka", files[node]] for node in nodes}
    bootstrap = ",".join(brokers.values())
    with servers.running(place, commands) as found:
        system = Kafka(found, bootstrap, of_clients, synced)
        await system.started()
        yield system


def properties(name: Path, settings: Mapping[str, object]) -> Path:
    """Write settings for a Java program, and return their file."""
    file = name.with_suffix(".properties")
    file.write_text("".join(f"{key}={value}\n" for key, value in settings.items()), "utf-8")
    return file


def _tls(place: Path) -> tuple[dict[str, str], dict[str, str]]:
    """Write a certificate; return the settings of servers and of clients that use it."""
    certificate, key = certify(place)
    (both := place / "both.pem").write_bytes(key.read_bytes() + certificate.read_bytes())
    of_servers = {
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": str(both),
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(certificate),
        "ssl.cipher.suites": "TLS_AES_128_GCM_SHA256",  # the quickest one
    }
    return of_servers, tls_of_clients(certificate)


def _sasl(password: str) -> dict[str, str]:
    module = "org.apache.kafka.common.security.plain.PlainLoginModule required"
    users = f'user_admin="{password}" user_shop="{password}"'
    login = f'{module} username="admin" password="{password}" {users};'
    return {
        "sasl.enabled.mechanisms": "PLAIN",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "sasl.mechanism.controller.protocol": "PLAIN",
        "listener.name.broker.plain.sasl.jaas.config": login,
        "listener.name.controller.plain.sasl.jaas.config": login,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:admin",
        "log.cleaner.backoff.ms": "500",
    }


def tls_of_clients(certificate: Path) -> dict[str, str]:
    return {"security.protocol": "SSL", "ssl.ca.location": str(certificate)}


def _id(number: int) -> str:
    """An id in Kafka's form: 16 bytes in base 64."""
    return base64.urlsafe_b64encode(f"peers-{number:010}".encode()).decode().rstrip("=")


class KafkaClient:
    """The client of any cluster that speaks Kafka's protocol."""

    stop_signal = signal.SIGTERM
    records_to_read = 2_000_000

    def __init__(self, bootstrap: str, **settings: str) -> None:
        # Lost connections are expected, so they are not logged.
        self.at: dict[str, Any] = {"bootstrap.servers": bootstrap, "log_level": 2, **settings}
        self.at["allow.auto.create.topics"] = False  # a deleted topic stays deleted
        self._producer = confluent_kafka.Producer({**self.at, **PRODUCER})
        self._lz4 = confluent_kafka.Producer({**self.at, **PRODUCER, "compression.type": "lz4"})
        self._single = confluent_kafka.Producer({**self.at, **SINGLE_PRODUCER})
        self.writers: Mapping[str, Writer] = {
            "batches": self._write_batch,
            "calls": partial(self._write_each, self._producer),
            "lz4": partial(self._write_each, self._lz4),
            "dicts": partial(self._write_encoded, msgspec.json.Encoder().encode),
        }

    # Writing

    async def _write_batch(self, topic: str, load: Load) -> None:
        await self._wait_for_capacity(self._producer)
        messages: list[dict[str, Any]] = [
            {"value": value} if key is None else {"value": value, "key": key}
            for key, value, _ in load.records
        ]
        self._producer.produce_batch(topic, messages)

    async def _write_each(self, producer: Any, topic: str, load: Load) -> None:
        await self._wait_for_capacity(producer)
        produce = producer.produce
        for key, value, headers in load.records:
            if headers is None:
                produce(topic, value, key)  # a keyword would take longer
            else:
                produce(topic, value, key, headers=headers)

    async def write_orders(self, topic: str, load: Load, form: Form) -> None:
        await self._write_encoded(form.encode, topic, load)

    async def _write_encoded(self, encode: Callable[[Any], bytes], topic: str, load: Load) -> None:
        await self._wait_for_capacity(self._producer)
        produce: Any = self._producer.produce
        for key, value, headers in load.records:
            if headers is None:
                produce(topic, encode(value), key)
            else:
                produce(topic, encode(value), key, headers=headers)

    async def _wait_for_capacity(self, producer: Any) -> None:
        while len(producer) > _QUEUED:
            producer.poll(_POLL_S)
            await asyncio.sleep(0)

    async def flush(self) -> None:
        for producer in (self._producer, self._lz4):
            while producer.flush(_POLL_S):  # noqa: ASYNC110 - it waits in C
                await asyncio.sleep(0)

    async def write_keyed(self, topic: str, keys: Sequence[str], values: Sequence[Any]) -> None:
        for key, value in zip(keys, values, strict=True):
            encoded = value if isinstance(value, bytes) else msgspec.json.encode(value)
            self._producer.produce(topic, encoded, key)
        await self.flush()

    async def write_one(self, topic: str, record: Record) -> None:
        key, value, headers = record
        reported: list[object] = []
        produce: Any = self._single.produce
        produce(
            topic, value, key, headers=headers, on_delivery=lambda error, _: reported.append(error)
        )
        while not reported:
            if not self._single.poll(_POLL_S):
                await asyncio.sleep(0)
        if reported[0] is not None:
            raise Unavailable(f"Kafka did not store a record: {reported[0]}")

    # Reading

    def _consumer(self, topic: str, group: str | None) -> Any:
        settings = {**self.at, **CONSUMER}
        if group is not None:
            settings |= {**MEMBER, "group.id": group}
        consumer = confluent_kafka.Consumer(settings)
        if group is None:
            consumer.assign(self._partitions(topic))
        else:
            consumer.subscribe([topic])
        return consumer

    async def read(self, topic: str, count: int, group: str | None = None) -> AsyncGenerator[int]:
        with contextlib.closing(self._consumer(topic, group)) as consumer:
            while count > 0:
                messages = consumer.consume(min(count, 10_000), 1.0)
                size = 0
                for message in messages:
                    size += len(message.value() or b"")
                count -= len(messages)
                yield size
                await asyncio.sleep(0)

    async def read_dicts(self, topic: str, count: int, group: str) -> AsyncGenerator[int]:
        decode = msgspec.json.Decoder().decode
        with contextlib.closing(self._consumer(topic, group)) as consumer:
            while count > 0:
                messages = consumer.consume(min(count, 10_000), 1.0)
                total = 0
                for message in messages:
                    total += decode(message.value())[SUMMED]
                count -= len(messages)
                yield total
                await asyncio.sleep(0)

    async def read_orders(self, topic: str, count: int, form: Form) -> AsyncGenerator[int]:
        decode = form.decode
        points = form.points
        with contextlib.closing(self._consumer(topic, None)) as consumer:
            while count > 0:
                messages = consumer.consume(min(count, 10_000), 1.0)
                total = 0
                for message in messages:
                    total += points(decode(message.value()))
                count -= len(messages)
                yield total
                await asyncio.sleep(0)

    async def committed(self, topic: str) -> AsyncIterator[tuple[str, Any, Any]]:
        """Yield the key, value and headers of each record."""
        settings = {**self.at, **CONSUMER, "enable.partition.eof": True}
        with contextlib.closing(confluent_kafka.Consumer(settings)) as consumer:
            consumer.assign(partitions := self._partitions(topic))
            unread = {partition.partition for partition in partitions}
            # The last second is for a commit whose markers are still being written.
            while messages := consumer.consume(10_000, 0) or consumer.consume(
                1, 30 if unread else 1
            ):
                for message in messages:
                    if message.error():
                        unread.discard(message.partition())
                    else:
                        unread.add(message.partition())
                        yield (message.key() or b"").decode(), message.value(), message.headers()

    def _partitions(self, topic: str) -> list[Any]:
        numbers = self._producer.list_topics(topic, START_S).topics[topic].partitions
        first = confluent_kafka.OFFSET_BEGINNING
        return [confluent_kafka.TopicPartition(topic, number, first) for number in numbers]


class Kafka(KafkaClient):
    """A cluster of Apache Kafka, and its client."""

    def __init__(
        self, found: Servers, bootstrap: str, settings: dict[str, str], synced: bool
    ) -> None:
        super().__init__(bootstrap, **settings)
        self._servers = found
        self._admin = AdminClient(self.at)
        self._synced = synced
        self._topics: dict[str, list[Any]] = {}

    async def started(self) -> None:
        await self._until(lambda: len(self._admin.list_topics(timeout=1).brokers) == NODES)

    async def sync(self, synced: bool) -> None:
        """Switch the syncs of all logs on or off, also those of offsets and transactions."""
        value = str(1 if synced else _NEVER)
        entry = ConfigEntry(_SYNC_AFTER, value, incremental_operation=AlterConfigOpType.SET)

        def has_it(broker: Any) -> bool:
            settings = self._admin.describe_configs([broker])[broker].result()
            return bool(settings[_SYNC_AFTER].value == value)

        for node in range(1, NODES + 1) if synced != self._synced else ():
            broker = ConfigResource("broker", str(node), incremental_configs=[entry])
            self._admin.incremental_alter_configs([broker])[broker].result()
            await self._until(partial(has_it, broker))
        self._synced = synced

    async def create(self, topic: str, partitions: int) -> None:
        self._admin.create_topics([NewTopic(topic, partitions, NODES)])[topic].result()
        self._topics[topic] = [confluent_kafka.TopicPartition(topic, n) for n in range(partitions)]
        await self.leader(topic)
        await self._until(lambda: self._end(topic) == 0)

    async def delete(self, topic: str) -> None:
        self._admin.delete_topics([topic])[topic].result()

    async def stored(self, topic: str) -> int:
        return self._end(topic)

    def _end(self, topic: str) -> int:
        latest: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]
        ends = self._admin.list_offsets(dict.fromkeys(self._topics[topic], latest))
        return sum(end.result().offset for end in ends.values())

    async def _until(self, condition: Any) -> None:
        """Wait until the cluster answers, and the condition is true."""
        deadline = time.monotonic() + START_S
        while True:
            self._servers.check()
            with contextlib.suppress(confluent_kafka.KafkaException):
                if condition():
                    return
            if time.monotonic() > deadline:
                raise Unavailable(f"Kafka is not ready after {START_S:g} s.")
            await asyncio.sleep(0.1)

    async def leader(self, topic: str) -> int:
        leader = 0

        def is_whole() -> bool:
            nonlocal leader
            topics = self._admin.list_topics(timeout=1).topics
            if topic not in topics:
                return False  # this broker does not know it yet
            leader = topics[topic].partitions[0].leader
            partitions = [
                partition for each in topics.values() for partition in each.partitions.values()
            ]
            return all(
                len(partition.isrs) == NODES and partition.leader > 0 for partition in partitions
            )

        await self._until(is_whole)
        return self._servers.pid(f"kafka-{leader}")

    async def restart(self) -> None:
        self._servers.start()
