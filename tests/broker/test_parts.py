"""Tests what a part registers is handled, run and reported."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from aegis_cluster.broker.parts import HandlerRegistry
from aegis_cluster.errors import InvariantBroken, PeerViolation
from aegis_cluster.wire.messages.peers import ShardState
from aegis_cluster.wire.messages.records import AskStatus
from aegis_cluster.wire.protocol import Api


def test_jobs_run_at_their_intervals_in_the_order_of_their_parts():
    parts, ran = HandlerRegistry(1_000), []
    parts.register(tick=lambda: ran.append("a"), jobs=[(100, lambda: ran.append("slow"))])
    parts.register(tick=lambda: ran.append("b"))
    for now_ms in (1_050, 1_100, 1_150):
        parts.tick(now_ms, now_ms)
    assert ran == ["a", "b", "a", "slow", "b", "a", "b"]


def test_followers_run_after_each_commit_and_otherwise_seldom():
    parts, ran = HandlerRegistry(1_000), []
    parts.register(follow=lambda: ran.append(now_ms))
    for now_ms in range(1_050, 1_500, 50):
        parts.tick(now_ms, active_ms=1_060 if now_ms > 1_060 else 0)
    assert ran == [1_050, 1_100, 1_250, 1_400]


def test_a_handler_gets_its_request_decoded_unless_it_names_only_the_api():
    parts, got = HandlerRegistry(0), []
    parts.register(peer_handlers={Api.STATUS: got.append})
    parts.register(peer_handlers={ShardState: lambda _, request: got.append(request)})
    exchange = SimpleNamespace(request=SimpleNamespace(fields=[True, 7]))
    parts.peer_handlers[Api.STATUS](exchange)
    parts.peer_handlers[ShardState.api](exchange)
    assert got == [exchange, ShardState(True, 7)]
    assert ShardState.api not in parts.handlers, "clients cannot send what is for peers"
    with pytest.raises(PeerViolation):
        parts.peer_handlers[ShardState.api](
            SimpleNamespace(request=SimpleNamespace(fields=["full"]))
        )


def test_two_parts_cannot_handle_one_request():
    parts = HandlerRegistry(0)
    parts.register(handlers={AskStatus: print})
    with pytest.raises(InvariantBroken):
        parts.register(handlers={AskStatus: print})


def test_the_problems_of_all_parts_are_reported():
    parts = HandlerRegistry(0)
    parts.register(report=lambda: [{"why": "replica"}])
    parts.register(report=lambda: [{"why": "disk"}])
    assert parts.report() == [{"why": "disk"}, {"why": "replica"}]
