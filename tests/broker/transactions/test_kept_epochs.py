"""A producer that keeps its epoch, as Kafka's do, has the same promises as any other."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.broker.transactions.admission import TransactionVerifier
from aegis_cluster.broker.transactions.commands import CODEC, BeginWithSameEpoch
from aegis_cluster.broker.transactions.table import TransactionTable
from aegis_cluster.errors import AegisError, NoOpenTransaction, NotReady, ProducerFenced
from aegis_cluster.storage.files.checked_file import pack_body, unpack_body
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.markers import Marker, decode_marker, encode_marker
from aegis_cluster.wire.messages.transactions import Phase
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, Host
from tests.broker.transactions.test_failover import (
    NAME,
    TICK_MS,
    TIMEOUT_MS,
    Producer,
    ready,
    visible,
)


class Keeping(Producer):
    def begin(self, token="first", known=None):
        answer = self.ask(Api.TRANSACTION_INIT, TIMEOUT_MS, "here", token, known, True)
        if isinstance(answer, AegisError):
            return answer
        self.identity, self.sequences, self.serial = tuple(answer), {}, 0
        return None

    def open(self, *partitions):
        assert self.join(*(["t", number] for number in partitions)) is None
        self.serial += 1

    def end(self, *, committed=True, serial=None):
        answer = self.ask(Api.TRANSACTION_END, *self.identity, committed, serial or self.serial)
        return answer if isinstance(answer, AegisError) else answer[0]


@pytest.fixture
def cluster():
    return ready(Cluster(3))


@pytest.fixture
def logs(cluster):
    return [partition.log_id for partition in cluster.elect().alive.table.topics["t"].partitions]


@pytest.fixture
def producer(cluster):
    found = Keeping(cluster)
    found.begin()
    return found


def transact(producer, log, value, *, committed=True):
    producer.open(0)
    assert not isinstance(producer.write(log, value), AegisError)
    assert producer.end(committed=committed) is committed


def test_one_epoch_has_many_transactions(cluster, logs, producer):
    for value in (b"a", b"no", b"b", b"no", b"no", b"c"):
        transact(producer, logs[0], value, committed=value != b"no")
    assert producer.identity[1] == 0
    assert visible(cluster, logs[0]) == [b"a", b"b", b"c"]


def test_a_late_marker_does_not_end_the_next_transaction(cluster, logs, producer):
    transact(producer, logs[0], b"a")
    producer.open(0)
    producer.write(logs[0], b"no")
    partition = cluster.elect(logs[0]).partition(logs[0])
    first = Marker(*producer.identity, True, 1, serial=1)
    assert decode_marker(encode_marker(first, 0)) == first
    assert partition.state.producers.decide_marker(first) is not None
    assert partition.state.producers.decide_marker(first._replace(serial=2)) is None
    assert producer.end(committed=False) is False
    assert visible(cluster, logs[0]) == [b"a"]


def test_a_late_commit_does_not_end_the_next_transaction(logs, producer):
    assert isinstance(producer.end(), NoOpenTransaction)
    transact(producer, logs[0], b"a")
    assert producer.end(committed=False) is True
    producer.open(0)
    assert isinstance(producer.end(serial=1), NoOpenTransaction)
    assert producer.phase is Phase.OPEN


def test_a_batch_after_the_end_opens_nothing(cluster, logs, producer):
    transact(producer, logs[0], b"a")
    assert isinstance(producer.write(logs[0], b"late"), NoOpenTransaction)
    assert not cluster.elect(logs[0]).partition(logs[0]).state.producers.open_transactions


def test_a_marker_that_overtakes_the_consent_excludes_the_batch(cluster, logs, producer):
    producer.open(0)
    shard = cluster.elect(logs[0]).alive
    held = []

    class Slow:
        table = shard.env.metadata

        def __getattr__(self, name):
            return getattr(shard.env, name)

        def call(self, key, request, done, *, wait_ms):
            shard.env.call(key, request, lambda reply: held.append((done, reply)), wait_ms=wait_ms)

    reported = []
    batch = batch_header(producer.batch(logs[0], b"late"))
    TransactionVerifier(Slow()).admit(
        shard.env.replica(logs[0]), batch, NAME, reported.append, False
    )
    cluster.until(lambda: bool(held), "the coordinator's consent")
    assert producer.end(committed=False) is False
    ((done, reply),) = held
    assert reply.code == 0
    done(reply)
    assert [type(error) for error in reported] == [NotReady]


def test_each_transaction_has_its_own_time(cluster, logs, producer):
    for _ in range(3):
        producer.open(0)
        for _ in range(TIMEOUT_MS // TICK_MS // 2):
            cluster.tick()
        assert producer.end() is True


def test_a_time_out_fences_the_producer_until_it_asks_for_an_epoch(cluster, logs, producer):
    transact(producer, logs[0], b"a")
    producer.open(0)
    producer.write(logs[0], b"no")
    for _ in range(TIMEOUT_MS // TICK_MS + 20):
        cluster.tick()
    assert isinstance(producer.write(logs[0], b"no"), ProducerFenced)
    assert isinstance(producer.join(["t", 0]), ProducerFenced)
    assert isinstance(producer.end(), ProducerFenced)
    assert producer.begin("again", known=producer.identity) is None
    transact(producer, logs[0], b"b")
    assert visible(cluster, logs[0]) == [b"a", b"b"]


@pytest.mark.parametrize("is_open", [False, True])
def test_a_producer_that_was_replaced_cannot_come_back(cluster, logs, producer, is_open):
    transact(producer, logs[0], b"a")
    if is_open:
        producer.open(0)
        producer.write(logs[0], b"no")
    successor = Keeping(cluster)
    successor.begin("second")
    assert isinstance(producer.write(logs[0], b"no"), ProducerFenced)
    assert isinstance(producer.end(), ProducerFenced)
    assert isinstance(producer.begin("again", known=producer.identity), ProducerFenced)
    transact(successor, logs[0], b"b")
    assert visible(cluster, logs[0]) == [b"a", b"b"]


def test_a_transaction_outlives_an_embedded_node(monkeypatch):
    """Its producer is another program, which has not ended with the node."""
    context = Host.context
    monkeypatch.setattr(Host, "context", lambda host: replace(context(host), embedded=True))
    producer = Keeping(ready(Cluster(1)))
    producer.begin()
    producer.open(0)
    host = producer.coordinator
    producer.cluster.kill(host)
    host.start()
    producer.cluster.tick(TIMEOUT_MS // TICK_MS // 2)
    assert producer.end() is True


def test_the_stored_formats_never_change():
    command = bytes.fromhex("9801ad626567696e2d6b656570696e67a1780703cdea60a163a174")
    assert CODEC.decode(command) == BeginWithSameEpoch("x", 7, 3, 60_000, "c", "t")
    markers = [encode_marker(Marker(7, 3, True, 1, serial), 0) for serial in (0, 5)]
    assert [batch_header(marker).base_sequence for marker in markers] == [-1, 5]


def test_snapshots_hold_the_serials(cluster, logs, producer):
    transact(producer, logs[0], b"a")
    producers, names = ProducerTable(), TransactionTable()
    for chunk in cluster.elect(logs[0]).partition(logs[0]).state.producers.slices():
        producers.add(unpack_body(pack_body(chunk)))
    for chunk in producer.coordinator.partition(producer.log).state.state_machine.slices():
        names.add(unpack_body(pack_body(chunk)))
    assert [producers.has_ended(*producer.identity, serial) for serial in (1, 2)] == [True, False]
    assert names.get(NAME).serial == 1


@pytest.mark.parametrize("seed", range(3))
def test_transactions_stay_whole_while_nodes_die(cluster, logs, producer, seed):
    chance, expected = random.Random(seed), []

    def restart_one():
        host = cluster.elect(chance.choice([producer.log, *logs]))
        cluster.kill(host)
        cluster.tick(chance.randrange(20))
        host.start()

    for number in range(8):
        value, committed = b"%d" % number, chance.random() < 0.6
        producer.open(0, 1)
        for log in logs:
            batch = producer.batch(log, value)
            while isinstance(error := producer.produce(log, batch), AegisError):
                assert error.retriable
                cluster.tick()
        client = Client(cluster, producer.coordinator, Listener.CONTROL)
        client.send(Api.TRANSACTION_END, [NAME, *producer.identity, committed, producer.serial])
        cluster.settle(turns=chance.randrange(1, 12))
        restart_one()
        assert producer.end(committed=committed) is committed
        expected += [value] * committed
    cluster.until(lambda: producer.phase is Phase.IDLE, "the last markers")
    assert [visible(cluster, log) for log in logs] == [expected, expected]
