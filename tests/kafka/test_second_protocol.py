"""Kafka's second transaction protocol, where the simulator's conversation does not reach."""

from __future__ import annotations

import pytest

from aegis_cluster import versions
from aegis_cluster.broker.transactions import decisions
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from tests.kafka.test_transactions import Client, visible
from tests.kafka.wire import await_coordinators


class Second(Client):
    produce_version, end_version = 12, 5


@pytest.fixture
def client(broker, wire):
    await_coordinators(broker.bootstrap_servers, broker.wire)
    broker.engine.create_topic("t", partitions=2)
    broker.engine.offsets("t")  # which waits for the leaders
    client = Second(wire, "t")
    assert client.init() == 0
    return client


def levels(answer):
    return {feature.name: feature.max_version_level for feature in answer.finalized_features}


def test_the_first_answer_of_a_gateway_has_the_features(wire):
    answer = wire.ask(ApiVersionsRequest())
    assert levels(answer) == {"group.version": 1, "share.version": 1, "transaction.version": 2}
    assert answer.finalized_features_epoch == versions.NEWEST
    assert {feature.name: feature.max_version for feature in answer.supported_features} == levels(
        answer
    )
    older = wire.ask(ApiVersionsRequest(), 3)
    assert (levels(older), older.supported_features) == (levels(answer), ())


def test_the_last_epoch_is_followed_by_a_new_producer_id(broker, client, monkeypatch):
    monkeypatch.setattr(decisions, "LAST_EPOCH", 2)
    identities = []
    for committed in (True, False, True, True):
        ended = client.identity
        assert (client.write(), client.end(committed)) == (0, 0)
        identities.append(client.identity)
        client.identity = ended
        assert (client.end(committed), client.identity) == (0, identities[-1])
    first, last = identities[0][0], identities[-1][0]
    assert identities == [(first, 1), (first, 2), (last, 0), (last, 1)]
    assert first != last
    assert visible(broker.engine, "t") == [0, 4, 6]
    client.identity = first, 2
    assert client.end() == ErrorCode.INVALID_PRODUCER_ID_MAPPING
    assert client.write() == ErrorCode.INVALID_PRODUCER_EPOCH


def test_a_running_producer_changes_its_protocol_as_javas_does(broker, client):
    client.produce_version = 11
    assert client.write() == ErrorCode.TRANSACTION_ABORTABLE
    assert (client.add(0), client.write(), client.end(version=4)) == ([0], 0, 0)
    assert client.init(client.identity) == 0
    client.produce_version = 12
    assert (client.write(), client.end()) == (0, 0)
    assert visible(broker.engine, "t") == [0, 2]


def test_another_process_commits_or_repeats_a_commit_in_the_first_protocol(broker, client):
    """Flink does so after a failure."""
    saved = client.identity
    assert (client.write(), client.end()) == (0, 0)
    client.identity = saved
    assert client.end(version=4) == 0
    assert client.end(committed=False, version=4) == ErrorCode.PRODUCER_FENCED
    assert (client.init(), client.write(), client.end(version=4)) == (0, 0, 0)
    assert visible(broker.engine, "t") == [0, 2]


def test_a_producer_that_has_missed_its_end_goes_on_with_a_new_epoch(client):
    known = client.identity
    assert (client.write(), client.end(), client.init(known)) == (0, 0, 0)
    assert (client.write(), client.end()) == (0, 0)
    assert client.init(known) == ErrorCode.PRODUCER_FENCED


def test_a_transaction_begins_with_sequence_0_and_a_known_producer(client):
    client.sequence = 1
    assert client.write() == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    client.identity, client.sequence = (123_456, 0), 0
    assert client.write() == client.end() == ErrorCode.INVALID_PRODUCER_ID_MAPPING
