"""When a gateway closes a connection, what it logs, and what it does beyond its limits."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from aegis_cluster import limits
from aegis_cluster.kafka import memory_pool, server
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.gateway import Settings
from aegis_cluster.kafka.handlers import HANDLERS
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest, MetadataRequest
from aegis_cluster.kafka.messages.security import SaslAuthenticateRequest, SaslHandshakeRequest
from aegis_cluster.kafka.messages.share import ShareGroupHeartbeatRequest
from aegis_cluster.kafka.records import produce as writing
from tests.kafka.requests import batch, create, fetch, fetched, produce
from tests.kafka.share.members import Member, prepare
from tests.places import run_simulated


def is_open(wire):
    try:
        return not wire.ask(ApiVersionsRequest()).error_code
    except ConnectionError:
        return False


def test_a_request_that_waits_is_no_silence(broker, wire, monkeypatch):
    wire.ask(create("t"))
    monkeypatch.setattr(server, "GREETING_S", 1.0)
    monkeypatch.setattr(server, "IDLE_S", 2.0)
    silent, idle, waiting = (broker.wire() for _ in range(3))
    assert is_open(idle)
    assert fetched(waiting.ask(fetch("t", 0, min_bytes=1, max_wait_ms=4_000)))
    broker.call(asyncio.sleep, 1.5)
    assert list(map(is_open, (silent, idle, waiting))) == [False, False, True]


def test_a_login_that_is_late_or_out_of_order_ends_its_connection(guarded, monkeypatch, caplog):
    monkeypatch.setattr(server, "GREETING_S", 1.0)
    for requests, words in (
        ([SaslHandshakeRequest("PLAIN")], "not authenticated within 1 s"),
        ([SaslHandshakeRequest("PLAIN")] * 2, "second authentication"),
        ([SaslHandshakeRequest("GSSAPI")], "not offered"),
        ([SaslAuthenticateRequest()], "must begin with SaslHandshake"),
    ):
        wire = guarded.wire()
        for request in requests:
            wire.send(request)
        guarded.sleep(2.5)
        assert words in caplog.messages[-1]


def test_connections_beyond_the_limit_are_closed_without_flooding_the_log(
    broker, wire, monkeypatch, caplog
):
    monkeypatch.setattr(server, "limits", Mock(CONNECTIONS_MAX=2, READ_AHEAD_BYTES_TOTAL_MAX=10**6))
    assert [is_open(broker.wire()) for _ in range(4)] == [True, False, False, False]
    for _ in range(2):
        broker.call(asyncio.sleep, 1)
        assert not is_open(broker.wire())
    full = "The connection from test is closed. There are 2 connections already."
    more = "More connections were closed since the last such line: 2."
    assert caplog.messages == [full, more, full, full]
    wire.close()
    broker.call(asyncio.sleep, 0.1)
    assert is_open(broker.wire())


@pytest.mark.parametrize("broken", ["check", "_results", None])
def test_an_unforeseen_error_is_logged_and_ends_only_its_connection(
    broker, wire, monkeypatch, caplog, broken
):
    wire.ask(create("t"))
    failing = Mock(side_effect=ZeroDivisionError)
    monkeypatch.setitem(HANDLERS, MetadataRequest, failing)
    if broken:
        monkeypatch.setattr(writing, broken, failing)
    with pytest.raises(ConnectionError):
        broker.wire().ask(produce("t", batch(b"a")) if broken else MetadataRequest())
    assert is_open(wire)
    assert "ZeroDivisionError" in caplog.text
    broker.world.nodes[0].gateways[0].failures.clear()


def test_a_gateway_serves_nothing_before_it_knows_the_rules(broker, caplog):
    (node,) = broker.world.nodes
    node.pause()
    for request in (fetch("t", 0), produce("t", batch(b"a"))):
        wire = broker.wire()
        node.gateways[0].resume()
        with pytest.raises(ConnectionError):
            wire.ask(request)
    assert caplog.text.count("ACLs are not known") == 2


def test_a_server_that_ends_closes_all_connections(broker, monkeypatch):
    servers = set()
    monkeypatch.setattr(server.Server, "check_memory", lambda self: servers.add(self))
    wires = [broker.wire(), broker.wire()]
    assert all(map(is_open, wires))
    broker.call(servers.pop().close)
    assert not any(map(is_open, wires))


def test_groups_members_sessions_and_their_partitions_are_limited(broker, wire, monkeypatch):
    def join(group):
        return wire.ask(ShareGroupHeartbeatRequest(group, "c", 0, None, ["t"])).error_code

    prepare(wire, 2)
    monkeypatch.setattr("aegis_cluster.kafka.groups.host.KAFKA_GROUPS_MAX", 1)
    monkeypatch.setattr("aegis_cluster.kafka.groups.protocol.GROUP_MEMBERS_MAX", 2)
    monkeypatch.setattr("aegis_cluster.kafka.share.sessions.KAFKA_SHARE_SESSIONS_MAX", 1)
    monkeypatch.setattr(limits, "KAFKA_SHARE_PARTITIONS_MAX", 2)
    a, b = Member(broker, "a"), Member(broker, "b")
    assert join("g") == ErrorCode.GROUP_MAX_SIZE_REACHED
    assert join("h") == ErrorCode.COORDINATOR_NOT_AVAILABLE
    assert not a.fetch().error_code
    began = broker.world.now
    assert b.fetch(max_wait_ms=500).error_code == ErrorCode.SHARE_SESSION_LIMIT_REACHED
    assert broker.world.now - began == pytest.approx(0.5, abs=0.1)
    assert a.fetch({(bytes(16), 0): {}}).error_code == ErrorCode.INVALID_REQUEST


@pytest.mark.parametrize(
    "progress", [0, memory_pool.PROGRESS_BYTES_MIN - 1, memory_pool.PROGRESS_BYTES_MIN]
)
def test_while_memory_is_short_a_slow_request_loses_its_turn(progress):
    async def test():
        shared, eighth = (
            memory_pool.MemoryPool(Mock(settings=Settings())),
            limits.READ_AHEAD_BYTES_TOTAL_MAX // 8,
        )
        assert shared.available_for_fetches() == eighth
        assert (shared.may_gather(2 * eighth), shared.may_gather(2 * eighth + 1)) == (True, False)
        shared.count(5 * eighth, 4 * eighth)
        assert (shared.is_short, shared.available_for_fetches()) == (False, 0)
        shared.count(1, 0)
        first, second, third = Mock(), Mock(), Mock()
        assert shared.may_read(first, 2 * eighth - 2)
        assert shared.may_read(second, 1)
        assert shared.may_read(second, 0)
        assert not shared.may_read(third, eighth)
        assert shared.may_read(first, 2 * eighth - 2 - progress)
        await asyncio.sleep(1.1 * memory_pool.PROGRESS_S)
        assert third.go_on.called == (progress < memory_pool.PROGRESS_BYTES_MIN)
        shared.forget(first)
        await asyncio.sleep(0)
        assert third.go_on.call_count == 1

    run_simulated(test())
