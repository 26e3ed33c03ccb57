"""Idempotent and transactional producers, request by request."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import records
from aegis_cluster.kafka.messages import transactions as messages
from aegis_cluster.kafka.transactions import producers
from aegis_cluster.kafka.transactions.first_batches import FirstBatches
from aegis_cluster.limits import TRANSACTION_TIMEOUT_MS_MAX
from aegis_cluster.wire.batch import batch_header, encode_batch
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from tests.kafka.wire import await_coordinators


def batch(identity, sequence, value=b"1", *, attributes=0, count=1):
    return encode_batch(
        [(1_000, b"key", value, [])] * count,
        producer_id=identity[0],
        producer_epoch=identity[1],
        base_sequence=sequence,
        attributes=attributes,
    )


class Client:
    """Sends requests about one topic and a transactional id of the same name, in the first
    transaction protocol."""

    produce_version, end_version = 10, 4

    def __init__(self, wire, name):
        self.wire, self.name = wire, name
        self.identity, self.sequence = (-1, -1), 0

    def init(self, known=(-1, -1), *, version=None, timeout_ms=60_000, name=...):
        name = self.name if name is ... else name
        found = self.wire.ask(messages.InitProducerIdRequest(name, timeout_ms, *known), version)
        if not found.error_code:
            self.identity, self.sequence = (found.producer_id, found.producer_epoch), 0
        return found.error_code

    def add(self, *partitions, version=None):
        topics = [messages.AddPartitionsToTxnTopic(self.name, partitions)]
        request = messages.AddPartitionsToTxnRequest(self.name, *self.identity, topics)
        (topic,) = self.wire.ask(request, version).results_by_topic
        return [result.partition_error_code for result in topic.results_by_partition]

    def add_offsets(self, version=None):
        request = messages.AddOffsetsToTxnRequest(self.name, *self.identity, "group")
        return self.wire.ask(request, version).error_code

    def request(self, data):
        topic = records.TopicProduceData(self.name, [records.PartitionProduceData(0, data)])
        return records.ProduceRequest(self.name, -1, 30_000, [topic])

    def produce(self, data):
        self.wire.send(self.request(data), self.produce_version)
        return self.produced()

    def produced(self):
        (result,) = self.wire.receive(self.request(b"")).responses[0].partition_responses
        return result.error_code, result.base_offset

    def write(self, value=b"1"):
        data = batch(self.identity, self.sequence, value, attributes=TRANSACTIONAL_BIT)
        code, _ = self.produce(data)
        self.sequence += not code
        return code

    def end(self, committed=True, version=None):
        request = messages.EndTxnRequest(self.name, *self.identity, committed)
        found = self.wire.ask(request, self.end_version if version is None else version)
        if found.producer_id >= 0:
            self.identity, self.sequence = (found.producer_id, found.producer_epoch), 0
        return found.error_code

    def describe(self):
        return self.wire.ask(messages.DescribeTransactionsRequest([self.name])).transaction_states[
            0
        ]

    def delete(self, offset, partition=0):
        topic = records.DeleteRecordsTopic(
            self.name, [records.DeleteRecordsPartition(partition, offset)]
        )
        (result,) = (
            self.wire.ask(records.DeleteRecordsRequest([topic], 30_000)).topics[0].partitions
        )
        return result.error_code, result.low_watermark


@pytest.fixture
def engine(broker):
    await_coordinators(broker.bootstrap_servers, broker.wire)
    return broker.engine


@pytest.fixture
def client(wire, engine):
    name = "t"
    engine.create_topic(name, partitions=2)
    engine.offsets(name)  # which waits for the leaders
    return Client(wire, name)


def opened(client):
    assert (client.init(), client.add(0), client.write()) == (0, [0], 0)


def visible(engine, topic):
    return [message.offset for message in engine.history(topic, 100)]


def test_five_batches_in_flight_are_stored_once(client):
    assert client.init(name=None) == 0
    for _ in range(2):
        for sequence in range(5):
            client.wire.send(client.request(batch(client.identity, sequence)))
        assert [client.produced() for _ in range(5)] == [(0, offset) for offset in range(5)]
    assert client.produce(batch(client.identity, 6))[0] == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert client.produce(batch((client.identity[0], 1), 0)) == (0, 5)
    assert client.produce(batch(client.identity, 5))[0] == ErrorCode.INVALID_PRODUCER_EPOCH


def test_a_new_producer_may_retry_if_another_request_overtook_its_own(client, monkeypatch):
    ask = producers.ask_coordinator

    async def lose_the_first_reply(cluster, request, deadline):
        await ask(cluster, request, deadline)
        await ask(cluster, replace(request, token="late, from another gateway"), deadline)
        return await ask(cluster, request, deadline)

    with monkeypatch.context() as patch:
        patch.setattr(producers, "ask_coordinator", lose_the_first_reply)
        assert client.init() == ErrorCode.CONCURRENT_TRANSACTIONS
    opened(client)
    assert client.end() == 0


def test_an_unknown_producer_begins_with_any_sequence(client):
    assert client.produce(batch((987_654, 0), 2**31 - 1, count=2)) == (0, 0)
    assert client.produce(batch((987_654, 0), 1)) == (0, 2)


def test_no_batch_overtakes_a_first_one_that_was_refused(client):
    client.init(name=None)
    damaged = batch(client.identity, 0)[:-1] + b"\xff"
    assert client.produce(damaged)[0] == ErrorCode.CORRUPT_MESSAGE
    assert client.produce(batch(client.identity, 1))[0] == ErrorCode.NOT_LEADER_OR_FOLLOWER
    assert [client.produce(batch(client.identity, number)) for number in (0, 1)] == [(0, 0), (0, 1)]


def test_a_client_that_does_not_repeat_a_damaged_first_batch_goes_on(client):
    client.init(name=None)
    client.produce(batch(client.identity, 0)[:-1] + b"\xff")
    codes = [client.produce(batch(client.identity, number))[0] for number in (1, 2, 1, 2)]
    assert codes == [ErrorCode.NOT_LEADER_OR_FOLLOWER] * 2 + [0, 0]


def test_a_first_batch_is_awaited_only_until_one_is_stored():
    firsts = FirstBatches()
    first, second = (batch_header(batch((7, 0), sequence)) for sequence in (0, 1))
    here, there = ("orders", 0), ("orders", 1)
    assert [firsts.sending(here, first), firsts.sending(here, second)] == [None, first]
    assert not firsts.sending(there, second)
    assert not firsts.sending(here, first)
    firsts.settled(here, first)
    assert not firsts.sending(here, second)


@pytest.mark.parametrize("version", range(5))
def test_transactions_share_an_epoch_and_a_repeated_end_succeeds(client, engine, version):
    assert client.init(version=version) == 0
    assert client.end(version=version) == ErrorCode.INVALID_TXN_STATE
    for committed in (True, False, True):
        assert client.add(0, 1, version=min(version, 3)) == [0, 0]
        assert (client.add_offsets(version), client.write()) == (0, 0)
        assert [client.end(committed, version) for _ in range(2)] == [0, 0]
        assert client.end(not committed, version) == ErrorCode.INVALID_TXN_STATE
    assert visible(engine, client.name) == [0, 4]
    outcomes = engine.describe_transaction(client.name).outcomes
    assert [(outcome.epoch, outcome.committed) for outcome in outcomes] == [
        (0, True),
        (0, False),
        (0, True),
    ]


def test_another_process_commits_with_the_saved_identity(broker, client, engine):
    opened(client)
    client.wire.close()
    with broker.wire() as client.wire:
        assert client.end() == 0
    assert visible(engine, client.name) == [0]


def test_a_partition_must_be_added_first_and_must_exist(client):
    client.init()
    assert client.add(0, 2, -1) == [
        ErrorCode.OPERATION_NOT_ATTEMPTED,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ]
    assert client.write() == ErrorCode.INVALID_TXN_STATE
    assert client.describe().transaction_state == "Empty"


def test_a_replaced_producer_is_fenced_in_the_words_of_its_version(client, engine):
    opened(client)
    successor = Client(client.wire, client.name)
    opened(successor)
    for version, code in ((1, ErrorCode.INVALID_PRODUCER_EPOCH), (2, ErrorCode.PRODUCER_FENCED)):
        assert client.add(0, version=version) == [code]
        assert client.add_offsets(version) == client.end(version=version) == code
        assert client.init(client.identity, version=version + 2) == code
    assert client.write() == ErrorCode.INVALID_PRODUCER_EPOCH
    assert successor.end() == 0
    assert visible(engine, client.name) == [2]


def test_a_producer_raises_its_epoch_once_however_often_it_asks(client, engine):
    opened(client)
    producer, epoch = known = client.identity
    for _ in range(2):
        assert (client.init(known), client.identity) == (0, (producer, epoch + 1))
    assert (client.add(0), client.write(), client.end()) == ([0], 0, 0)
    assert visible(engine, client.name) == [2]


def test_an_operators_abort_fences_the_producer(client, engine):
    opened(client)
    assert [
        transaction.state
        for transaction in engine.list_transactions()
        if transaction.transactional_id == client.name
    ] == ["open"]
    engine.abort_transaction(client.name)
    assert client.end() == ErrorCode.PRODUCER_FENCED
    assert client.describe().transaction_state == "CompleteAbort"
    assert client.init(client.identity) == 0


def test_bad_requests_are_refused_with_their_codes(client):
    for timeout_ms in (0, TRANSACTION_TIMEOUT_MS_MAX + 1):
        assert client.init(timeout_ms=timeout_ms) == ErrorCode.INVALID_TRANSACTION_TIMEOUT
    assert client.init(name="") == client.init(name="x" * 2**15) == ErrorCode.INVALID_REQUEST
    assert client.init((5, -1)) == ErrorCode.INVALID_REQUEST
    assert client.describe().error_code == ErrorCode.TRANSACTIONAL_ID_NOT_FOUND
    for client.identity in ((-1, -1), (123_456, 0)):
        assert [client.end(), *client.add(0)] == [ErrorCode.INVALID_PRODUCER_ID_MAPPING] * 2
    client.name = "x" * 2**15
    assert client.produce(batch((1, 0), 0))[0] == ErrorCode.INVALID_REQUEST


def test_an_open_transaction_is_described_and_listed(client):
    def listed(*states):
        request = messages.ListTransactionsRequest(states, [client.identity[0]])
        found = client.wire.ask(request)
        rows = [
            (transaction.transactional_id, transaction.transaction_state)
            for transaction in found.transaction_states
        ]
        return rows, list(found.unknown_state_filters)

    def producers():
        request = messages.DescribeProducersRequest([messages.TopicRequest(client.name, [0, 9])])
        found, unknown = client.wire.ask(request).topics[0].partitions
        assert unknown.error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        return [
            (producer.producer_id, producer.last_sequence, producer.current_txn_start_offset)
            for producer in found.active_producers
        ]

    opened(client)
    found = client.describe()
    assert (found.transaction_state, found.transaction_timeout_ms) == ("Ongoing", 60_000)
    assert (found.producer_id, found.producer_epoch) == client.identity
    assert [(topic.topic, list(topic.partitions)) for topic in found.topics] == [(client.name, [0])]
    assert listed("Ongoing", "Odd") == ([(client.name, "Ongoing")], ["Odd"])
    assert producers() == [(client.identity[0], 0, 0)]
    client.end()
    assert listed("Ongoing") == ([], [])
    assert producers() == [(client.identity[0], 0, -1)]


def test_records_are_deleted_up_to_any_offset(client, engine):
    client.produce(batch((-1, -1), -1, count=5))
    assert [client.delete(2), client.delete(1)] == [(0, 2), (0, 2)]
    assert visible(engine, client.name) == [2, 3, 4]
    assert client.delete(6) == client.delete(-2) == (ErrorCode.OFFSET_OUT_OF_RANGE, -1)
    assert client.delete(0, partition=2) == (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1)
    assert client.delete(-1) == (0, 5)
    assert visible(engine, client.name) == []
    client.name += "-compacted"
    engine.create_topic(client.name, cleanup="compact")
    assert client.delete(0) == (ErrorCode.POLICY_VIOLATION, -1)
