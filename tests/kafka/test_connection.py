"""A connection turns bytes into requests in order, and refuses what is none."""

from __future__ import annotations

import struct
from contextlib import suppress
from random import Random

import pytest

from aegis_cluster import limits
from aegis_cluster.errors import PeerViolation
from aegis_cluster.kafka.connection import KafkaConnection
from aegis_cluster.kafka.gateway import Peer
from aegis_cluster.kafka.handlers import HANDLERS
from aegis_cluster.kafka.messages.cluster import (
    ApiVersionsRequest,
    MetadataRequest,
    MetadataRequestTopic,
    MetadataResponse,
)
from aegis_cluster.kafka.messages.records import ProduceRequest, ProduceResponse
from chaos.age.memory import held_bytes
from chaos.decoders.kafka_messages import REQUESTS, random_message
from tests.kafka.wire import framed

OFFERED = {
    0: (0, 12), 1: (4, 13), 2: (1, 9), 3: (0, 12), 8: (2, 9), 9: (1, 9), 10: (0, 4), 11: (0, 9),
    12: (0, 4), 13: (0, 5), 14: (0, 5), 15: (0, 5), 16: (0, 5), 17: (0, 1), 18: (0, 4), 19: (2, 7),
    20: (1, 6), 21: (0, 2), 22: (0, 5), 23: (2, 4), 24: (0, 3), 25: (0, 4), 26: (0, 5), 28: (0, 5),
    29: (1, 3), 30: (1, 3), 31: (1, 3), 32: (1, 4), 33: (0, 2), 35: (1, 4), 36: (0, 2), 37: (0, 3),
    42: (0, 2), 43: (0, 2), 44: (0, 1), 45: (0, 1), 46: (0, 0), 47: (0, 0), 48: (0, 1), 49: (0, 1),
    50: (0, 0), 51: (0, 0), 60: (0, 1), 61: (0, 0), 65: (0, 0),
    66: (0, 1), 68: (0, 1), 69: (0, 1), 76: (1, 1), 77: (1, 1), 78: (1, 2), 79: (1, 2), 90: (0, 1),
    91: (0, 0), 92: (0, 0),
}  # fmt: skip
"""Clients switch whole features off if one old version is missing from this list."""


def fed(*requests: bytes, user: str | None = "") -> KafkaConnection:
    connection = KafkaConnection(HANDLERS, Peer(user=user))
    connection.receive(b"".join(requests))
    return connection


def calls(connection):
    return list(iter(connection.next_call, None))


def bodies(connection) -> list[bytes]:
    data, found = connection.take_output(), []
    while data:
        end = 4 + int.from_bytes(data[:4], "big")
        found.append(data[4:end])
        data = data[end:]
    return found


def correlations(connection) -> list[int]:
    return [int.from_bytes(body[:4], "big") for body in bodies(connection)]


@pytest.mark.parametrize("version", range(5))
def test_all_apis_are_offered_in_the_versions_that_clients_need(wire, version):
    answer = wire.ask(ApiVersionsRequest(), version)
    assert {api.api_key: (api.min_version, api.max_version) for api in answer.api_keys} == OFFERED


def test_a_client_that_is_too_new_gets_the_versions_in_the_oldest_encoding(wire):
    header = struct.pack(">hhih", 18, 99, 7, -1) + b"anything"
    wire.write(struct.pack(">i", len(header)) + header)
    answer = wire.receive(ApiVersionsRequest(), 0)
    assert answer.error_code == 35
    assert answer.api_keys


@pytest.mark.parametrize("seed", range(5))
def test_requests_are_the_same_however_their_bytes_are_cut(seed):
    rng = Random(seed)
    kinds = [
        kind for kind in REQUESTS if kind in (*HANDLERS, ProduceRequest) and kind.api.key != 17
    ]
    sent = [(kind, rng.choice(kind.api.versions)) for kind in rng.choices(kinds, k=30)]
    requests = [random_message(kind, version, rng) for kind, version in sent]
    data = b"".join(
        framed(request, version) for request, (_, version) in zip(requests, sent, strict=True)
    )
    connection, found = fed(), []
    while data:
        size = rng.choice((1, 3, 50, 5_000))
        connection.receive(data[:size])
        data = data[size:]
        while (call := connection.next_call()) is not None:
            found.append(call.request)
            connection.answer(call, None)
            connection.take_output()
    assert found == requests
    assert connection.unread == 0


def test_only_writes_overlap_and_responses_keep_their_order():
    requests = (ProduceRequest(), ProduceRequest(), MetadataRequest(), ProduceRequest())
    connection = fed(*(framed(request, correlation=n) for n, request in enumerate(requests)))
    first, second = calls(connection)
    assert connection.is_ahead
    connection.answer(second, ProduceResponse())
    assert (correlations(connection), calls(connection)) == ([], [])
    connection.answer(first, ProduceResponse())
    assert correlations(connection) == [0, 1]
    (third,) = calls(connection)
    connection.answer(third, MetadataResponse())
    assert correlations(connection) == [2]
    assert [call.correlation for call in calls(connection)] == [3]


def test_the_writes_under_way_are_limited():
    connection = fed(*[framed(ProduceRequest())] * 100)
    assert len(calls(connection)) == limits.KAFKA_WRITES_IN_FLIGHT_MAX


def test_an_announced_size_takes_no_memory():
    connection = fed(struct.pack(">i", limits.KAFKA_REQUEST_BYTES_MAX) + bytes(100))
    assert calls(connection) == []
    assert (connection.unread, connection.lacking) == (104, limits.KAFKA_REQUEST_BYTES_MAX - 100)
    assert held_bytes(connection) < 100_000


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        struct.pack(">i", -1),
        struct.pack(">i", 0),
        struct.pack(">ihhih", 10, 999, 0, 0, 0),
        struct.pack(">ihhih", 10, 3, 99, 0, 0),
        struct.pack(">ihhih", 10, 3, 1, 0, 500),
        struct.pack(">ihhihi", 14, 3, 1, 0, 0, 2**31 - 1),
    ],
    ids=["http", "negative", "empty", "api", "version", "client id", "array"],
)
def test_what_is_no_request_is_refused(data):
    with pytest.raises(PeerViolation):
        fed(data).next_call()


@pytest.mark.slow
def test_a_request_of_too_many_tiny_items_is_refused():
    topics = [MetadataRequestTopic(name="")] * (limits.KAFKA_REQUEST_ITEMS_MAX + 1)
    with pytest.raises(PeerViolation, match="items"):
        fed(framed(MetadataRequest(topics), 1)).next_call()


@pytest.mark.parametrize("seed", range(5))
def test_damaged_requests_raise_nothing_but_one_error(seed):
    rng = Random(seed)
    for kind in REQUESTS:
        version = rng.choice(kind.api.versions)
        data = bytearray(framed(random_message(kind, version, rng), version))
        for _ in range(3):
            data[rng.randrange(len(data))] = rng.randrange(256)
        with suppress(PeerViolation):
            calls(fed(bytes(data)))


def test_before_its_login_a_client_can_only_ask_for_versions():
    assert len(calls(fed(framed(ApiVersionsRequest()), user=None))) == 1
    with pytest.raises(PeerViolation, match="had authenticated"):
        fed(framed(MetadataRequest()), user=None).next_call()
    with pytest.raises(PeerViolation, match="at most"):
        fed(struct.pack(">i", limits.KAFKA_LOGIN_BYTES_MAX + 1), user=None).next_call()
