"""A request that has waited in a paused gateway undoes nothing that its client did later."""

from __future__ import annotations

import asyncio
import socket

import pytest

from aegis_cluster.host import system
from aegis_cluster.kafka.messages import groups, topics
from aegis_cluster.kafka.messages import transactions as messages
from aegis_cluster.kafka.transactions import steps
from tests.kafka.requests import batch, produce
from tests.kafka.test_transactions import client as client
from tests.kafka.test_transactions import engine as engine
from tests.kafka.test_transactions import opened, visible
from tests.waiting import wait_until


def abandon(broker, *requests):
    """Send requests and close the connection, both while the gateways are paused."""
    wire = broker.wire()
    gateways = broker.world.nodes[0].gateways
    for gateway in gateways:
        gateway.pause()
    for request, version in requests:
        wire.send(request, version)
    wire.close()
    broker.call(asyncio.sleep, 0.1)
    for gateway in gateways:
        gateway.resume()
    broker.call(asyncio.sleep, 1)


def end_of(client, *, committed):
    return messages.EndTxnRequest(client.name, *client.identity, committed), client.end_version


@pytest.mark.parametrize("committed", [True, False])
def test_an_end_does_not_end_the_next_transaction(broker, client, engine, committed):
    opened(client)
    assert (client.end(committed), client.add(0), client.write(b"2")) == (0, [0], 0)
    abandon(broker, end_of(client, committed=committed))
    assert client.end(not committed) == 0
    assert visible(engine, "t") == [0 if committed else 2]


def test_an_end_that_was_begun_in_time_does_not_end_it_either(broker, client, engine, monkeypatch):
    read_state, resumed = steps._state, asyncio.Event()

    async def held_up(*arguments):
        monkeypatch.setattr(steps, "_state", read_state)
        await resumed.wait()
        return await read_state(*arguments)

    opened(client)
    monkeypatch.setattr(steps, "_state", held_up)
    with broker.wire() as given_up:
        given_up.send(*end_of(client, committed=True))
        broker.wait_until(lambda: steps._state is read_state, "the gateway has begun")
    assert (client.end(), client.add(0), client.write(b"2")) == (0, [0], 0)
    broker.call(resumed.set)
    broker.call(asyncio.sleep, 1)
    assert (client.end(False), visible(engine, "t")) == (0, [0])


def test_a_start_does_not_fence_its_own_producer(broker, client):
    opened(client)
    abandon(broker, (messages.InitProducerIdRequest(client.name, 60_000), None))
    assert client.end() == 0


def test_a_commit_does_not_replace_a_later_one(broker, wire, client, engine):
    def commit(offset):
        topic = groups.OffsetCommitRequestTopic(
            "t", [groups.OffsetCommitRequestPartition(0, offset)]
        )
        return groups.OffsetCommitRequest(group_id="g", topics=[topic])

    assert wire.ask(commit(20), 8).topics[0].partitions[0].error_code == 0
    abandon(broker, (commit(10), 8))
    (topic,) = wire.ask(groups.OffsetFetchRequest("g", None), 4).topics
    assert topic.partitions[0].committed_offset == 20


def test_a_deletion_is_dropped_and_a_write_behind_it_is_stored(broker, client, engine, monkeypatch):
    # Only a real socket shows its end while the gateway does not read from it.
    monkeypatch.setattr(system, "has_ended", lambda *_: True)
    deletion = topics.DeleteTopicsRequest(topic_names=["t"], timeout_ms=5_000)
    abandon(broker, (deletion, 4), (produce("t", batch(b"1"), acks=0), None))
    assert len(engine.history("t", 9)) == 1


def test_the_end_of_a_connection_shows_behind_unread_bytes():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as there,
        listener.accept()[0] as here,
    ):
        there.sendall(b"request")
        wait_until(lambda: system.is_readable(here), "the bytes have arrived")
        assert not system.has_hung_up(here)
        there.close()
        wait_until(lambda: system.has_hung_up(here), "the end has arrived")
        assert here.recv(99) == b"request"
