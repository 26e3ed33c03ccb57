"""Other clients work unchanged. confluent-kafka reads their records, and writes some for them."""

from __future__ import annotations

import asyncio
import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka import Consumer, Producer, TopicPartition
from kafka.net.inet import KafkaNetSocket

from aegis_cluster.kafka.messages.records import FetchPartition, FetchRequest, FetchTopic
from tests.kafka.clients.programs import (
    CODECS,
    PARTITIONS,
    FranzGo,
    Java,
    KafkaJs,
    KafkaPython,
    Kcat,
    Record,
)
from tests.kafka.compacted import compacted_topic
from tests.kafka.wire import Wire
from tests.waiting import wait_until

pytestmark = pytest.mark.processes

BEGUN_MS = time.time_ns() // 1_000_000
_numbers = itertools.count()


@pytest.fixture(autouse=True)
def _kafka_python_leaves_no_socket(monkeypatch):
    """If it is closed while it connects, it leaves that socket to the garbage collector, whose
    warning would fail a later test."""
    sockets, make = [], KafkaNetSocket.socket

    def noted(*arguments):
        sockets.append(make(*arguments))
        return sockets[-1]

    monkeypatch.setattr(KafkaNetSocket, "socket", noted)
    yield
    for opened in sockets:
        opened.close()


def each(*programs):
    return [pytest.param(program, marks=program.needs) for program in programs]


@pytest.fixture(params=each(KafkaPython, Kcat, KafkaJs, FranzGo, Java))
def client(request, kafka_module):
    return request.param(kafka_module.bootstrap_servers)


only_java = pytest.mark.parametrize("client", each(Java), indirect=True)


@pytest.fixture
def name():
    """A new name, which tests use for a topic and for their group."""
    return f"flights-{next(_numbers)}"


@pytest.fixture
def topic(name, kafka_module):
    kafka_module.engine.create_topic(name, partitions=PARTITIONS)
    return name


def flights(origin: str, count: int = 20) -> list[Record]:
    """Records that are worth compressing, with keys that repeat, and times in the past."""
    return [
        Record(f"LH{n % 10}", f"{origin} {n} {'late' * 100}", origin, BEGUN_MS - 60_000 + n)
        for n in range(count)
    ]


def send(producer: Producer, topic: str, records: list[Record]) -> None:
    """Write records to all partitions in turn."""
    for number, (key, value, origin, at) in enumerate(records):
        headers = {"origin": origin}
        producer.produce(topic, value, key, number % PARTITIONS, timestamp=at, headers=headers)
    assert producer.flush(100) == 0


def write(address: str, topic: str, records: list[Record], codec: str = "none") -> None:
    send(Producer({"bootstrap.servers": address, "compression.type": codec}), topic, records)


def read_all(address: str, topic: str) -> list:
    """Return the committed messages of all partitions."""
    settings = {"bootstrap.servers": address, "group.id": "witness", "enable.partition.eof": True}
    found, ended = [], set()
    with closing(Consumer({**settings, "enable.auto.commit": False})) as consumer:
        partitions = consumer.list_topics(topic, 100).topics[topic].partitions
        consumer.assign([TopicPartition(topic, number, 0) for number in partitions])
        while len(ended) < len(partitions):
            message = consumer.poll(100)
            if message.error() is None:
                found.append(message)
            else:
                assert message.error().name() == "_PARTITION_EOF"
                ended.add(message.partition())
    return found


def stored_codecs(address: str, topic: str) -> set[str]:
    """Return the codecs of the stored batches. Clients send plain ones without a word if they
    believe that a broker is too old."""
    partitions = [
        FetchPartition(partition=number, partition_max_bytes=2**20) for number in range(PARTITIONS)
    ]
    with Wire(address) as wire:
        answer = wire.ask(FetchRequest(topics=[FetchTopic(topic, partitions)]))
    found = set()
    for partition in answer.responses[0].partitions:
        batches = bytes(partition.records or b"")
        while batches:
            found.add(CODECS[batches[22] & 7])
            batches = batches[12 + int.from_bytes(batches[8:12]) :]
    return found


def test_it_creates_a_topic_and_writes_with_each_codec(client, name):
    client.create(name)
    assert name in client.topics()
    written = []
    for codec in client.codecs:
        client.write(name, flights(codec), codec)
        written += flights(codec)

    found = read_all(client.address, name)
    assert len(found) == len(written)
    for key in {record.key for record in written}:
        of_key = [record for record in found if record.key() == key.encode()]
        wanted = [record for record in written if record.key == key]
        assert len({record.partition() for record in of_key}) == 1
        assert [(record.value(), record.headers()) for record in of_key] == [
            (record.value.encode(), [("origin", record.origin.encode())]) for record in wanted
        ]
        times = [record.timestamp()[1] for record in of_key]
        if client.sets_times:
            assert times == [record.time for record in wanted]
        else:
            assert min(times) >= BEGUN_MS
    assert stored_codecs(client.address, name) == set(client.codecs)


def test_it_reads_each_codec_and_continues_at_the_committed_offsets(client, topic):
    written = []
    for codec in client.codecs:
        write(client.address, topic, flights(codec), codec)
        written += flights(codec)
    assert sorted(client.read(topic, topic, len(written))) == sorted(written)

    write(client.address, topic, flights("later"))
    assert sorted(client.read(topic, topic, 20)) == sorted(flights("later"))


def test_it_writes_in_transactions(client, topic):
    client.write_committed(topic, flights("FRA"))
    wait_until(lambda: len(read_all(client.address, topic)) >= 20, "the commit is applied")
    found = [record.value().decode() for record in read_all(client.address, topic)]
    assert sorted(found) == sorted(record.value for record in flights("FRA"))


def test_it_reads_only_what_is_committed(client, topic):
    producer = Producer({"bootstrap.servers": client.address, "transactional.id": topic})
    producer.init_transactions(100)
    for origin in ("aborted", "FRA", "aborted", "JFK"):
        producer.begin_transaction()
        send(producer, topic, flights(origin))
        (producer.abort_transaction if origin == "aborted" else producer.commit_transaction)(100)
    assert sorted(client.read(topic, topic, 40)) == sorted(flights("FRA") + flights("JFK"))


@pytest.fixture(scope="module")
def table(kafka_module):
    """The rows of the topic `table`, which confluent-kafka has read all through its compaction."""
    return sorted(compacted_topic(kafka_module.bootstrap_servers, "table").items())


@pytest.mark.release
def test_it_reads_a_compacted_topic_to_its_end(client, topic, table):
    assert sorted(record[:2] for record in client.read("table", topic, len(table))) == table


@pytest.mark.release
@pytest.mark.clients
def test_aiokafka_reads_a_compacted_topic_to_its_end(kafka_module, table):
    async def read():
        options = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
        address = kafka_module.bootstrap_servers
        async with AIOKafkaConsumer("table", bootstrap_servers=address, **options) as consumer:
            return [await consumer.getone() for _ in table]

    assert (
        sorted((record.key.decode(), record.value.decode()) for record in asyncio.run(read()))
        == table
    )


@pytest.mark.parametrize("client", each(KafkaPython, Kcat, FranzGo, Java), indirect=True)
def test_it_takes_half_of_the_partitions_from_a_member_of_its_group(client, topic):
    records = flights("FRA")
    write(client.address, topic, records)
    settings = {"bootstrap.servers": client.address, "group.id": topic}
    shares = []
    with closing(Consumer({**settings, "heartbeat.interval.ms": 100})) as member:
        # It starts at the end, so it reads and commits nothing.
        member.subscribe(
            [topic], lambda _, got: shares.append({assigned.partition for assigned in got})
        )
        wait_until(lambda: member.poll(0.05) or shares, "the first member has all partitions")
        with ThreadPoolExecutor(1) as pool:
            reading = pool.submit(client.read, topic, topic, len(records) // 2)
            while not reading.done():
                member.poll(0.05)
    assert [len(share) for share in shares[:2]] == [4, 2]
    given_up = [
        record for number, record in enumerate(records) if number % PARTITIONS not in shares[1]
    ]
    assert sorted(reading.result()) == sorted(given_up)


@pytest.mark.parametrize("client", each(KafkaJs), indirect=True)
def test_two_members_of_kafkajs_share_the_partitions(client, topic):
    """No other client has an assignor of the same name."""
    alone, first, second = client.call("rebalance", topic, topic)
    assert sorted(alone) == sorted(first + second) == [0, 1, 2, 3]
    assert len(first) == 2


@pytest.mark.release
@only_java
def test_java_reads_by_the_new_group_protocol_and_its_tool_resets_the_group(client, topic):
    write(client.address, topic, flights("FRA"))
    new = "--command-property=group.protocol=consumer"
    assert sorted(client.read(topic, topic, 20, new)) == sorted(flights("FRA"))
    tool = ("consumer.group.ConsumerGroupCommand", "--group", topic)
    client.run(*tool, "--reset-offsets", "--topic", topic, "--shift-by", "-2", "--execute")
    rows = [line.split() for line in client.run(*tool, "--describe").splitlines()]
    assert sorted(row[2:6] for row in rows if row[:1] == [topic]) == [
        [str(number), "3", "5", "2"] for number in range(PARTITIONS)
    ]


@pytest.mark.parametrize("client", each(FranzGo, Java), indirect=True)
def test_it_speaks_the_second_transaction_protocol(client, topic, kafka_module):
    client.write_committed(topic, flights("FRA"))
    outcomes = kafka_module.engine.describe_transaction(topic).outcomes
    assert [outcome.epoch for outcome in outcomes] == list(range(max(2, len(outcomes))))


@only_java
def test_javas_tool_describes_the_features(client):
    rows = [line.split() for line in client.run("FeatureCommand", "describe").splitlines()]
    levels = {"group.version": "1", "share.version": "1", "transaction.version": "2"}
    assert {row[1]: row[7] for row in rows} == levels


@pytest.mark.release
@only_java
def test_javas_tools_change_and_describe_a_topic(client, topic):
    change = ("--alter", "--topic", topic, "--add-config", "retention.ms=3600000")
    client.run("ConfigCommand", *change)
    described = client.run("TopicCommand", "--describe", "--topic", topic)
    assert "retention.ms=3600000" in described
    assert described.count("Leader: 1") == PARTITIONS
