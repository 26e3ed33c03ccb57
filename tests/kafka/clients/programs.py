"""Clients of Kafka in several languages, each behind the same few calls.

`./tools/test clients --install` installs them. Each has:

- `create(topic)`: a topic of 4 partitions. `topics()`: the names of all.
- `write(topic, records, codec)`, and `write_committed(topic, records)` in a transaction.
- `read(topic, group, count)`: so many committed records, as a member of a group that then commits.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import kafka
import pytest

from tests.needs import needs

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
"""In the order of their numbers in a batch."""
PARTITIONS = 4


class Record(NamedTuple):
    """origin: the value of the header of this name. time: in milliseconds."""

    key: str
    value: str
    origin: str
    time: int


def run(*command: str | Path, given: str = "", **options) -> str:
    """Return the output of a program, which must succeed."""
    done = subprocess.run(
        command, input=given, capture_output=True, text=True, timeout=200, check=False, **options
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Program:
    codecs = CODECS
    sets_times = True
    needs = pytest.mark.clients

    def __init__(self, address: str) -> None:
        self.address = address


class KafkaPython(Program):
    def create(self, topic):
        with kafka.KafkaAdminClient(bootstrap_servers=self.address) as admin:
            admin.create_topics({topic: {"num_partitions": PARTITIONS, "replication_factor": 1}})

    def topics(self):
        with kafka.KafkaAdminClient(bootstrap_servers=self.address) as admin:
            return admin.list_topics()

    def write(self, topic, records, codec):
        codec = None if codec == "none" else codec
        with self._producer(compression_type=codec, linger_ms=10_000) as producer:
            self._send(producer, topic, records)

    def write_committed(self, topic, records):
        with self._producer(transactional_id=topic) as producer:
            producer.init_transactions()
            producer.begin_transaction()
            self._send(producer, topic, [record._replace(value="aborted") for record in records])
            producer.abort_transaction()
            producer.begin_transaction()
            self._send(producer, topic, records)
            producer.commit_transaction()

    def _producer(self, **options):
        return kafka.KafkaProducer(bootstrap_servers=self.address, **options)

    def _send(self, producer, topic, records):
        sent = [
            producer.send(
                topic, value.encode(), key.encode(), [("origin", origin.encode())], None, time
            )
            for key, value, origin, time in records
        ]
        producer.flush()
        for future in sent:
            future.get()

    def read(self, topic, group, count):
        with kafka.KafkaConsumer(
            topic,
            bootstrap_servers=self.address,
            group_id=group,
            auto_offset_reset="earliest",
            isolation_level="read_committed",
            enable_auto_commit=False,
            consumer_timeout_ms=100_000,
        ) as consumer:
            found = [next(consumer) for _ in range(count)]
            consumer.commit()
        return [
            Record(
                record.key.decode(),
                record.value.decode(),
                record.headers[0][1].decode(),
                record.timestamp,
            )
            for record in found
        ]


class Kcat(Program):
    sets_times = False
    needs = needs("clients", "kcat", lambda: shutil.which("kcat"))

    def run(self, *arguments, given=""):
        return run("kcat", "-b", self.address, *arguments, given=given)

    def create(self, topic):
        self.run("-L", "-t", topic, "-X", "allow.auto.create.topics=true")

    def topics(self):
        return [topic["topic"] for topic in json.loads(self.run("-L", "-J"))["topics"]]

    def write(self, topic, records, codec, *more):
        lines = "".join(f"{record.key}:{record.value}\n" for record in records)
        options = ("-H", f"origin={records[0].origin}", "-X", f"compression.codec={codec}")
        self.run("-P", "-t", topic, "-K:", *options, *more, given=lines)

    def write_committed(self, topic, records):
        self.write(topic, records, "none", "-X", f"transactional.id={topic}")

    def read(self, topic, group, count):
        options = ("-X", "auto.offset.reset=earliest", "-X", "isolation.level=read_committed")
        lines = self.run("-G", group, "-J", "-c", str(count), *options, topic).splitlines()
        return [
            Record(record["key"], record["payload"], record["headers"][1], record["ts"])
            for record in map(json.loads, lines)
        ]


class KafkaJs(Program):
    MODULES = Path(sys.prefix, "kafkajs", "node_modules")
    codecs = ("none", "gzip", "snappy")  # the others need modules that are compiled
    needs = needs("clients", "KafkaJS", lambda: shutil.which("node") and KafkaJs.MODULES.is_dir())

    def call(self, name, *arguments):
        command = ("node", Path(__file__).with_name("kafkajs.js"), self.address, name)
        path = str(Path(shutil.which("node")).parent)
        environment = {"NODE_PATH": str(self.MODULES), "PATH": path}
        return json.loads(run(*command, given=json.dumps(arguments), env=environment))

    def create(self, topic):
        self.call("create", topic, PARTITIONS)

    def topics(self):
        return self.call("topics")

    def write(self, topic, records, codec):
        self.call("write", topic, records, CODECS.index(codec))

    def write_committed(self, topic, records):
        self.call("writeCommitted", topic, records)

    def read(self, topic, group, count):
        return [Record(*record) for record in self.call("read", topic, group, count)]


class FranzGo(Program):
    PROGRAM = Path(sys.prefix, "franz", "franz")
    needs = needs("clients", "franz-go", PROGRAM.exists)

    def call(self, name, records=(), **arguments):
        given = json.dumps({"records": [record._asdict() for record in records], **arguments})
        return json.loads(run(self.PROGRAM, self.address, name, given=given))

    def create(self, topic):
        self.call("create", topic=topic, count=PARTITIONS)

    def topics(self):
        return self.call("topics")

    def write(self, topic, records, codec):
        self.call("write", records, topic=topic, codec=codec)

    def write_committed(self, topic, records):
        self.call("writeCommitted", records, topic=topic)

    def read(self, topic, group, count):
        return [
            Record(**record) for record in self.call("read", topic=topic, group=group, count=count)
        ]


class Java(Program):
    """The console tools of Apache Kafka."""

    JARS = max(Path(sys.prefix, "peers").glob("kafka-*"), default=None)
    sets_times = False
    needs = needs("clients", "Kafka's tools", lambda: shutil.which("java") and Java.JARS)

    def run(self, tool, *arguments, given="", address="--bootstrap-server"):
        quick = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m")
        command = ("java", *quick, "-cp", f"{self.JARS}/*", f"org.apache.kafka.tools.{tool}")
        return run(*command, address, self.address, *arguments, given=given)

    def create(self, topic):
        self.run("TopicCommand", "--create", "--topic", topic, "--partitions", str(PARTITIONS))

    def topics(self):
        return self.run("TopicCommand", "--list").split()

    def write(self, topic, records, codec):
        self.run(
            "ConsoleProducer",
            *("--topic", topic, "--compression-codec", codec),
            *("--reader-property", "parse.key=true", "--reader-property", "parse.headers=true"),
            given="".join(
                f"origin:{record.origin}\t{record.key}\t{record.value}\n" for record in records
            ),
        )

    def write_committed(self, topic, records):
        """Copy the records from another topic, in transactions of which some are aborted."""
        source = f"{topic}-source"
        with kafka.KafkaProducer(bootstrap_servers=self.address) as producer:
            for record in records:
                producer.send(source, record.value.encode(), record.key.encode(), partition=0)
        self.run(
            "TransactionalMessageCopier",
            *("--input-topic", source, "--input-partition", "0", "--output-topic", topic),
            *("--transactional-id", topic, "--consumer-group", source),
            *("--transaction-size", "5", "--enable-random-aborts"),
            address="--broker-list",
        )

    def read(self, topic, group, count, *more):
        shown = (
            f"--formatter-property=print.{field}=true" for field in ("timestamp", "headers", "key")
        )
        lines = self.run(
            "consumer.ConsoleConsumer",
            *("--topic", topic, "--group", group, "--from-beginning", *shown),
            *("--max-messages", str(count), "--isolation-level", "read_committed", *more),
        ).splitlines()
        return [
            Record(key, value, header.removeprefix("origin:"), int(time.partition(":")[2]))
            for time, header, key, value in (line.split("\t") for line in lines if "\t" in line)
        ]
