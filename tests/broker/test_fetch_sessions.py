"""A shard's fetch sessions, request by request."""

from __future__ import annotations

import pytest

from aegis_cluster import limits
from aegis_cluster.broker.records.sessions import IDLE_MS, OWN_ITEMS
from aegis_cluster.errors import NotReady, PeerViolation
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, batch


class Session:
    def __init__(self, client, number=1):
        self.client, self.number, self.epoch = client, number, 0

    def fields(self, offsets=(), *, wait_ms=0, forgotten=(), bytes_max=limits.MIB):
        self.epoch += 1
        items = [[log, offset, 1_000] for log, offset in dict(offsets).items()]
        return [wait_ms, items, 1, [self.number, self.epoch - 1, list(forgotten), bytes_max]]

    def ask(self, offsets=(), **options):
        return reported(self.client.ask(Api.FETCH, self.fields(offsets, **options)))

    def is_lost(self):
        number = self.client.send(Api.FETCH, self.fields())
        self.client.cluster.settle()
        return bool(self.client.reply(number).code)


def reported(reply):
    """The partitions that have left the session, and the others that have a result."""
    logs = reply.fields[1]
    return logs[: len(reply.parts)], logs[len(reply.parts) :]


@pytest.fixture
def cluster():
    return Cluster(nodes=1)


@pytest.fixture
def logs(cluster):
    logs = [partition.log_id for partition in cluster.topic(partitions=3, replicas=1).partitions]
    for log in logs:
        cluster.elect(log)
    return logs


@pytest.fixture
def client(cluster, logs):
    return Client(cluster, cluster.elect(logs[0]))


def write(client, *logs):
    for log in logs:
        client.produce(log, batch(b"1"))
    client.cluster.settle()


def test_a_partition_stays_until_it_has_records_or_an_error(client, logs):
    session = Session(client)
    assert session.ask(dict.fromkeys(logs, 0)) == ([], logs)
    assert session.ask() == ([], [])
    write(client, logs[1], logs[2])
    assert session.ask({999: 0}, forgotten=[logs[2]]) == ([logs[1], 999], [])
    write(client, logs[1], logs[2])
    assert session.ask() == ([], [])


def test_a_request_takes_over_from_the_one_that_waits(cluster, client, logs):
    session = Session(client)
    first = client.send(Api.FETCH, session.fields({logs[0]: 0}, wait_ms=5_000))
    second = client.send(Api.FETCH, session.fields({logs[1]: 0}, wait_ms=5_000))
    cluster.settle()
    assert reported(client.reply(first)) == ([], [])
    write(client, logs[0])
    assert reported(client.reply(second)) == ([logs[0]], [logs[1]])


def test_partitions_beyond_the_limit_come_first_next_time(client, logs):
    write(client, *logs)
    session = Session(client)
    assert session.ask(dict.fromkeys(logs, 0), bytes_max=1) == (logs[:1], logs[1:])
    assert session.ask({logs[0]: 0}, bytes_max=1) == (logs[1:2], logs[:1])
    assert session.ask({logs[1]: 0}, bytes_max=1) == (logs[2:], logs[1:2])


def test_a_new_start_of_the_log_is_reported(client, logs):
    write(client, logs[0])
    session = Session(client)
    session.ask({logs[0]: 1})
    client.ask(Api.DELETE_RECORDS, [logs[0], 1])
    assert client.ask(Api.FETCH, session.fields()).fields[0][0][:3] == [0, 1, 1]


@pytest.mark.parametrize("epoch", [0, 2])
def test_a_request_out_of_turn_changes_nothing(client, logs, epoch):
    session, wrong = Session(client), Session(client)
    session.ask({logs[0]: 0})
    wrong.epoch = epoch
    refusal = client.refusal(Api.FETCH, wrong.fields(forgotten=logs))
    assert isinstance(refusal, NotReady)
    assert "session" in refusal.details
    write(client, logs[0])
    assert session.ask() == (logs[:1], [])


def test_the_oldest_sessions_make_space_and_idle_ones_end(cluster, client, logs, monkeypatch):
    monkeypatch.setattr(limits, "FETCH_ITEMS_IDLE_MAX", 2 * (OWN_ITEMS + 1))
    sessions = [Session(client, number) for number in range(3)]
    for session in sessions:
        session.ask({logs[0]: 0})
    assert [session.is_lost() for session in sessions] == [True, False, False]
    cluster.tick(IDLE_MS // limits.RAFT_TICK_MS + 5)
    assert all(session.is_lost() for session in sessions)


def test_a_session_cannot_grow_beyond_one_reply(cluster, client, logs, monkeypatch):
    monkeypatch.setattr(limits, "REQUEST_PARTS_MAX", 2)
    session = Session(client)
    session.ask(dict.fromkeys(logs[:2], 0))
    assert session.ask({logs[2]: 0}, forgotten=logs[:1]) == ([], logs[2:])
    assert isinstance(client.refusal(Api.FETCH, session.fields({logs[0]: 0})), PeerViolation)
